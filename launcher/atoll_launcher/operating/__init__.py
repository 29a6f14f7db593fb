"""The commands that operate a running job: drain, restart, kill, stop, revoke, logs and top.

`commands.py` parses the arguments, and `orders.py` makes the calls to the coordinator.
"""
