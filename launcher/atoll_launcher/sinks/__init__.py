"""Forwards a job's events to TensorBoard, W&B, a webhook or a shell command.

Start at `background.py`. For `--track`, `scalars.py` selects values and `trackers.py` writes
them. For `--notify`, `notices.py` selects events and `delivery.py` sends them.
"""
