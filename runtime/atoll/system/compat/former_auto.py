"""Takes a job that release 0.2 or 0.3 has stored to today's settings of `Auto`, gradually. Pure.

Release 0.3 cut Adam's learning rate where learning rate x width x outer gain exceeded 2. Its plans
name that gain, and not the cut, so the cut is computed here until it has faded out.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

Plan = Mapping[str, Any]

ROUNDS = 30
NOTE = (
    "this job was stored by an earlier release, whose rules for Auto differ. Its inner gain, outer "
    f"learning rate and outer momentum move to today's values over {ROUNDS} rounds, and a limit on "
    "its learning rate fades out; atoll status shows the applied values"
)
_MOVING = ("inner_gain", "outer_lr", "outer_momentum")
_OUTER_GAIN, _CUT = "outer_gain", "cut"


def blended(chosen: Plan, memory: dict[str, Any], round_: int) -> Plan:
    """Returns a round's plan on the way to the `chosen` one. `memory["former"]` has the stored
    job's last plan and the next round, until the end of that way."""
    former, first_round = memory["former"]
    if (new := (round_ + 1 - first_round) / ROUNDS) >= 1:
        del memory["former"]
        return chosen
    moved = {name: round(former[name] + new * (chosen[name] - former[name]), 4) for name in _MOVING}
    cut = {_OUTER_GAIN: former[_OUTER_GAIN], _CUT: 1 - new} if _OUTER_GAIN in former else {}
    return {**chosen, **moved, **cut}


def with_cut(plan: Plan, optimizer: str, group: Mapping[str, Any], rate: Any) -> Plan:
    """Returns a plan in today's terms, for one group of the optimizer with this class name."""
    outer_gain, gain, cut = plan[_OUTER_GAIN], plan["inner_gain"], 1.0
    if re.search("Adam", optimizer) and not re.search("Muon", optimizer):
        change = (
            float(rate) * _width_of(parameter.shape for parameter in group["params"]) * outer_gain
        )
        cut = max(2 / max(2, change), 1 / outer_gain)
    steady = {} if _CUT in plan else {"steady_gain": gain * outer_gain}
    return {**plan, **steady, "inner_gain": gain * cut ** plan.get(_CUT, 1)}


def _width_of(shapes: Iterable[Sequence[int]]) -> int:
    """Returns the median of the tensors' second longest sides, weighted by their numbers."""
    numbers: Counter[int] = Counter()
    for shape in shapes:
        numbers[sorted((1, 1, *shape))[-2]] += math.prod(shape)
    left = numbers.total() / 2
    for width in sorted(numbers):
        if (left := left - numbers[width]) <= 0:
            return width
    return 1
