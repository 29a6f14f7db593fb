"""The law for the tokens that `Auto`'s islands need to reach a loss, over those of one site. Pure.

docs/evidence/results.md has the jobs that it is fitted on, and a test compares the constants with
their results.
"""

from __future__ import annotations

import math

SCALE = 0.5
DECAY = 0.05
ERROR = 0.24
"""No measured factor is more than 1 + ERROR times the law's, or so many times less."""
MEASURED_ISLANDS, MEASURED_ROUNDS, MEASURED_PARAMS = (2, 4, 8), (24, 4800), 459_392
"""The jobs' numbers of islands, their fewest and most rounds, and their largest model."""


def token_factor(rounds: float, islands: int) -> float:
    """Returns the factor of a run with so many rounds.

    The extra tokens are taken to grow with the root of the islands less one, which is 1 for four.
    """
    return 1 + SCALE * (math.sqrt(islands) - 1) / math.pow(rounds, DECAY)
