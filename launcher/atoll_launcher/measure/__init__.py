"""`atoll bench`, which measures how fast islands exchange data.

Start at `bench.py`, which runs `bench_island.py` on each island. `commands.py` declares the
options.
"""
