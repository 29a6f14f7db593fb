"""What a run leaves behind, and how the next command goes on from it. Start at `runs.py`."""
