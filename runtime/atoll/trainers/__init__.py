"""Callbacks for other libraries' training loops: each joins a job and steps an outer method.

`rounds` has the logic that they share. The other modules need their library (`pip install
'atoll[trainers]'`). See docs/trainers.md for usage.
"""
