"""Keeps a job's state beyond its processes, and hands its weights to other machines.

checkpoint/   writes, verifies and restores checkpoints
publisher/    offers each round's weights to followers
"""
