"""The law for the tokens that `Auto`'s islands need to reach a loss, over those of one site. Pure.

`SCALE` is fitted on the two largest runs in bench/results/studies.md. The small cells there give
its `ERROR`, and a test compares the constants with their results.
"""

from __future__ import annotations

import math

SCALE = 3.5
DECAY = 0.5
ERROR = 0.37
"""The law and a measured factor differ by a ratio of at most 1 + ERROR."""
MEASURED_ISLANDS, MEASURED_ROUNDS, MEASURED_PARAMS = (2, 4, 8), (24, 4800), 12_600_000
"""The jobs' numbers of islands, their fewest and most rounds, and their largest model."""


def token_factor(rounds: float, islands: int) -> float:
    """Returns the factor of a run with so many rounds.

    The extra tokens are taken to grow with the root of the islands less one, which is 1 for four.
    """
    return 1 + SCALE * (math.sqrt(islands) - 1) / math.pow(rounds, DECAY)
