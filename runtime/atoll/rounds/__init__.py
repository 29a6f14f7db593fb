"""The machinery that runs the rounds of every method in `atoll.methods` (docs/rounds.md).

A DiLoCo round happens in `Blocking.run` (timing/scheduling.py), which `Method.step()` reaches after
every inner step. After the round's last step it calls the engine, `Rounds` (engine.py):

    stage()          computes Delta
    launch()         starts `combine`: `AllReduce.run` averages, `Nesterov.take` updates theta
    absorb()         waits for the new theta and writes it to the model
    begin_round()    moves on to the island's next data share

The files, by topic:

    when           timing/, schedule, course/
    exchanges      ops, exchange, exchange_thread, outer_step, screening/
    shared state   job_state, shared, outer_state, parity, past_steps
    checkpoints    saved_state, saved, resuming, relayout, keeping/
    data           shares, block_shares, roll_call, work
    the model      layout, attached_model, frozen, projected, shared_bounds, vectors/, island/
    the script     inner_loop, oversight/

This package is private, except for the names that the API reference lists.
"""

import logging

# A level or a handler that a program sets for the methods covers their rounds, too.
logging.getLogger(__name__).parent = logging.getLogger("atoll.methods")
