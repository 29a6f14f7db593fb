"""Estimates a divisor of the whole step from the samples that one island has. Pure.

The island's earlier steps stand in for the other islands' samples, each in turn. A loss is
proportional to the divisor's inverse, so the estimate is the harmonic mean of those cases. Their
plain mean would slight a sample with few targets or small rewards, which alone counts for much
whenever its step has no larger ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from statistics import fmean

_REMEMBERED = 100
"""An estimate follows so many of the island's steps."""

Divisor = Callable[..., float]
"""Computes a divisor from a step's sums."""


class Estimate:
    """Remembers some sums of an island's steps, for each sample."""

    def __init__(self) -> None:
        self._means = deque[list[float]](maxlen=_REMEMBERED)

    def whole(
        self, own: Sequence[float], samples: float, whole: float, divisor: Divisor = float
    ) -> float:
        """Takes the sums of the island's `samples` in the next step, which has `whole` on all
        islands. If the data's order or the training's course makes successive steps alike, the
        others' samples are taken to be as much like the island's own."""
        self._means.append([total / samples for total in own])
        series, others = [*zip(*self._means, strict=True)], whole - samples
        like, width = max(map(_likeness, series)), max(1, round(others / samples))
        sums = (
            [
                total + others * (like * means[-1] + (1 - like) * mean)
                for mean in _runs(means[:-1] or means, width)
            ]
            for total, means in zip(own, series, strict=True)
        )
        inverses = [1 / value for value in map(divisor, *sums) if value > 0]
        return 1 / fmean(inverses) if inverses else 0.0


def _runs(values: Sequence[float], width: int) -> list[float]:
    """Returns the mean of so many successive values from each on. The first follows the last."""
    width = min(width, len(values))
    sums = [0.0, *accumulate([*values, *values[:width]])]
    return [(sums[at + width] - sums[at]) / width for at in range(len(values))]


def _likeness(values: Sequence[float]) -> float:
    """Returns the correlation of successive values, or 0 if that is negative."""
    mean = fmean(values)
    spread = sum((value - mean) ** 2 for value in values)
    steps = sum((after - before) ** 2 for before, after in pairwise(values))
    return max(0.0, 1 - steps * len(values) / (2 * spread * (len(values) - 1))) if steps else 0.0
