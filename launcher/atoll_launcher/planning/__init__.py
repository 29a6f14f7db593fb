"""`atoll plan`, which predicts the speed, memory use and cost of a training run.

The models are in `atoll.planning`; this package parses their inputs and prints their results.
`plan.py`, `goodput.py` and `prices.py` implement the command's three modes.
"""
