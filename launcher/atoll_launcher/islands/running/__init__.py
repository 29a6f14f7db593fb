"""Connects the supervisor, the processes and the coordinator. Start at `job.py`."""
