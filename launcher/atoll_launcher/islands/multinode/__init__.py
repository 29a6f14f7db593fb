"""Islands that span several machines. Start at `nodes.py`, the pure state machine."""
