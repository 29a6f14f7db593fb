"""The machinery that runs the rounds of every method in `atoll.methods` (docs/rounds.md).

Begin at `Rounds.step` in engine.py, which `Method.step()` calls after every inner step. A round of
`Auto`, as of every method, reads from top to bottom there. docs/architecture.md follows it further.

The files, by topic:

    a round        engine, op_queue, books, memo, model_writer
    around it      entry (joins and outages), feed (data loaders), run_end
    when           timing/, schedule
    exchanges      ops, exchange, exchange_thread, outer_step, screening/
    shared state   shared, outer_state, state_buffer, parity, past_steps, joining/
    checkpoints    saved, relayout
    data           shares, roll_call
    the model      layout, attached_model, projected, shared_bounds, small_island
    devices        outer_device, device_room, device_mean, slabs/
    the script     inner_loop

It builds on `atoll.job` (the job's state and course), `atoll.island` (the processes of one island)
and `atoll.vectors` (vectors and their passes).

This package is private, except for the names that the API reference lists.
"""

import logging

# A level or a handler that a program sets for the methods covers their rounds, too.
logging.getLogger(__name__).parent = logging.getLogger("atoll.methods")
