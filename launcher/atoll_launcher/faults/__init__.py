"""`atoll chaos`, which injects faults into the user's own job. Start at `chaos.py`."""
