"""Reads what app/train.py has printed."""

import re


def first_rounds(log: str) -> list[int]:
    return list(map(int, re.findall(r"begins at round (\d+)", log)))


def last_round(log: str, islands: int) -> int:
    """Returns the last round that this many islands have trained together, or 0."""
    return max(map(int, re.findall(rf"round (\d+) of {islands} islands", log)), default=0)


def final_rounds(log: str) -> list[int]:
    return list(map(int, re.findall(r"ends at round (\d+)", log)))
