"""Transfers per-island state, such as learning-rate schedules, to joiners and checkpoints.

Start with `kept`, which captures and loads the objects that the user names in `keep=`. `kept_sync`
serves them to joiners, and `own_state` writes them to checkpoints. `loop_state` adds what the
script's loop holds in its variables, with the help of `found` and `loop_numbers`.
"""
