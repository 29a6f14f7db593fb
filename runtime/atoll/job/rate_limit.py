"""Keeps an outer momentum from multiplying a rate that is high for the model's width. Pure.

Adam moves every number by about its rate. A layer adds up `width` of them, so a step changes its
output by up to rate * width. Data parallelism bears a high rate, because its next step corrects an
overshoot. An outer momentum multiplies the overshoot, and repeats it for several rounds.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

_MOST = 2.0
"""The most for rate * width * outer gain. See docs/results.md for models below and above it."""


def width_of(shapes: Iterable[Sequence[int]]) -> int:
    """Returns the second longest side of the tensors that hold most of the numbers, by the median.

    That is a transformer's width, a convolution's channels, an adapter's rank, and 1 for vectors.
    """
    numbers: Counter[int] = Counter()
    for shape in shapes:
        numbers[sorted((1, 1, *shape))[-2]] += math.prod(shape)
    left = numbers.total() / 2
    for width in sorted(numbers):
        if (left := left - numbers[width]) <= 0:
            return width
    return 1


def factor(rate: float, width: int, outer_gain: float) -> float:
    """Returns a factor on the inner rate. At most it takes back the outer gain."""
    change = rate * width * outer_gain
    return 1.0 if change <= _MOST else max(_MOST / change, 1 / outer_gain)
