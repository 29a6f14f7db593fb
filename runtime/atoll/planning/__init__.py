"""The model behind `atoll plan`, which predicts how a job would run on a network. Pure functions.

Start at `predict`. It takes a `job` and a `network`, gets the cost of each exchange from `traffic`,
and runs the schedule in `simulate`. `goodput` adds island failures, and `fleet` prices.
docs/planning.md compares the predictions with measured and published figures.
"""
