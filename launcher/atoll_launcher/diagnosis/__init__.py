"""`atoll doctor`, which finds out why a machine cannot reach a job.

Start at `doctor.py`. It takes measurements with `probes.py` and `path_size.py`, and turns them into
findings with `rules.py`.
"""
