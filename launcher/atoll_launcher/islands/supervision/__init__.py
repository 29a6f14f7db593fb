"""Decides on every start, restart and stop of an island. Start at `supervisor.py`."""
