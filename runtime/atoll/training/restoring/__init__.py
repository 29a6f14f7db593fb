"""Sends a script's state to joiners (`kept_sync`) and to checkpoints (`own_state`).

`loop_state` adds what the script's loop holds in its variables to the objects of `keep=`.
"""
