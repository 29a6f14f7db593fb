"""The islands' processes: their start, output, saves and exits. Start at `children.py`."""
