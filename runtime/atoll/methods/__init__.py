"""Low-communication training methods: DiLoCo and its relatives.

Every island trains its own copy of the model for some inner steps. The islands then combine their
outer gradients, Delta = theta - model, and an outer step updates the shared parameters theta.

A DiLoCo round happens in `Blocking.run` (timing/scheduling.py), which `Method.step()` reaches after
every inner step. After the round's last step it calls the engine, `Rounds` (engine.py):

    stage()          computes Delta
    launch()         starts `combine`: `AllReduce.run` averages, `Nesterov.take` updates theta
    absorb()         waits for the new theta and writes it to the model
    begin_round()    moves on to the island's next data share

To add a method, copy local_sgd.py and replace the part that differs. The docstring of `Method` has
a complete example. The engine takes care of data, joiners, checkpoints and healing.

    part         base class                   implement              short example
    schedule     timing.scheduling.Schedule   run                    timing.scheduling.RoundLate
    exchange     exchange.Exchange            run, bytes_per_round   all_reduce.AllReduce
    outer step   outer.OuterStep              take                   noloco.Pull

The files, by topic:

    methods        diloco, streaming, local_sgd, sparse_loco, noloco, muloco, des_loc
    exchanges      all_reduce, gathered, pairs; exchange_thread runs them in the background
    formulas       outer, schedule, gossip, sparse, error_feedback, allocation, batch_size, traffic
    shared state   shared, outer_state, parity, past_steps, resuming, screening/, keeping/
    data           shares, block_shares, work
    the model      layout, attached_model, frozen, vectors/, island/
"""
