"""Follows and displays a job, for `atoll run`, `status`, `top` and `bench links`.

Start at `events.py`. `observer.py` turns the coordinator's replies into events, and `display.py`
shows them as log lines (`plain.py`) through `outlet.py`. `dashboard.py` and `live.py` serve `top`.
"""
