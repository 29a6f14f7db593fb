"""The pure rules for exchanges that skip late islands ("Decoupled DiLoCo", arXiv 2604.21428).

An island contributes to an exchange at the end of an inner step. Once `least` islands have
contributed there is a quorum, and the others contribute at the end of their current step. An island
that misses the grace period takes part with weight 0, and its work counts in full in the fragment's
next exchange. An island whose steps are so long that it would miss every exchange stages its
contribution one step earlier (`is_last_chance`).

The paper uses a central synchronizer. Here every island decides for itself, from the core's `Begun`
events, and an op commits when all members have taken part.

Op numbers refer to the method's channel. The caller passes in the time.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from dataclasses import dataclass, field
from itertools import pairwise

from atoll.errors import MisuseError

UNDER_WAY = 2
"""An island may have two ops in flight: one transferring, and one waiting for contributions."""

_REMEMBERED = 4
"""The number of recent exchanges from which timings are estimated."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Quorum:
    """Settings that decide when an exchange starts. Invalid values raise MisuseError.

    Attributes:
        least: The number of islands that must have contributed, or all if there are fewer.
        gamma: The fraction of the slack that late islands get as a grace period, in [0, 1].
        record: A file in which this island logs when it took part in each exchange. "{island}" in
            the path is replaced by the island's name.
        replay: A file written by `record`, which then decides instead of the clock.
    """

    least: int = 1
    gamma: float = 0.8
    record: str | None = None
    replay: str | None = None

    def __post_init__(self) -> None:
        if self.least < 1:
            raise MisuseError(f"a quorum has at least 1 island, not {self.least}")
        if not 0 <= self.gamma <= 1:
            raise MisuseError(f"gamma must be in [0, 1], not {self.gamma}")


def grace_s(
    gamma: float, *, delay_steps: int, step_s: float, to_quorum_s: float, exchange_s: float
) -> float:
    """Returns gamma * (tau * step time - time to quorum - exchange time), but at least 0.

    An exchange can wait this long for late islands and still finish before the first contributors
    need its result.
    """
    return max(0.0, gamma * (delay_steps * step_s - to_quorum_s - exchange_s))


def progress_weight(tokens: int, steps: int) -> float:
    """Returns tokens^2 / steps: the tokens trained on, times the tokens per step."""
    return tokens * tokens / steps if steps else 0.0


@dataclass(slots=True)
class _Heard:
    """The other islands that have begun one op, in the newest view."""

    epoch: int = 0
    weights: dict[bytes, float] = field(default_factory=dict)
    opened_s: float = math.inf
    """The time at which the first contribution was reported."""
    quorum_s: float = math.inf
    are_all_here: bool = False
    """Whether all other islands have begun the op, with or without a contribution."""


class Attendance:
    """Tracks which islands have begun the next op, and how fast they are.

    Thread: any, one at a time.
    """

    def __init__(self, rules: Quorum, *, delay_steps: int, steps_between: float, op: int) -> None:
        """Starts at op number `op`. `delay_steps` is tau, and `steps_between` is the number of
        inner steps between exchanges."""
        self._rules = rules
        self._delay_steps = delay_steps
        self._steps_between = steps_between
        self.op = op
        self._heard: dict[int, _Heard] = {}
        self._opened: deque[float] = deque(maxlen=_REMEMBERED + 1)
        self._took_s: deque[float] = deque(maxlen=_REMEMBERED)

    def begun(
        self, op: int, peer: bytes, weight: float, *, epoch: int, members: int, now_s: float
    ) -> None:
        """Records that `peer` has begun `op` in view `epoch`, which has `members` members."""
        if op < self.op:
            return
        heard = self._heard.setdefault(op, _Heard())
        if epoch < heard.epoch:
            return
        if epoch > heard.epoch:  # the op is retried without the lost members
            heard.epoch, heard.weights = epoch, {}
        heard.weights[peer] = weight
        if weight > 0:
            heard.opened_s = min(heard.opened_s, now_s)
        heard.are_all_here = len(heard.weights) >= members - 1
        if sum(each > 0 for each in heard.weights.values()) >= self._rules.least:
            heard.quorum_s = min(heard.quorum_s, now_s)

    @property
    def is_called(self) -> bool:
        """Whether to contribute after the current step, because the next op has a quorum or waits
        only for this island."""
        heard = self._heard.get(self.op)
        return heard is not None and (heard.quorum_s < math.inf or heard.are_all_here)

    def late_s(self, *, own_step_s: float) -> float:
        """Returns the time at which to enter the next op without contributing, or inf if unknown.

        This island's step time `own_step_s` is used until that of the others is known.
        """
        heard = self._heard.get(self.op)
        if heard is None or heard.quorum_s == math.inf:
            return math.inf
        to_quorum_s = heard.quorum_s - heard.opened_s
        return heard.quorum_s + self._grace_s(self.step_s or own_step_s, to_quorum_s)

    def is_last_chance(self, now_s: float, *, own_step_s: float) -> bool:
        """Returns whether one more step would probably make this island late for the next op."""
        is_known = self.step_s > 0
        return is_known and now_s + own_step_s > self.opens_s + self._grace_s(self.step_s, 0.0)

    @property
    def opens_s(self) -> float:
        """The time at which the others will probably begin the next op, or 0 if unknown."""
        # Use the median, because at the end of a pass some ops follow each other immediately.
        return self._opened[-1] + statistics.median_high(self._gaps_s) if self.step_s else 0.0

    def _grace_s(self, step_s: float, to_quorum_s: float) -> float:
        return grace_s(
            self._rules.gamma,
            delay_steps=self._delay_steps,
            step_s=step_s,
            to_quorum_s=to_quorum_s,
            exchange_s=min(self._took_s, default=0.0),
        )

    @property
    def step_s(self) -> float:
        """The step time of the fastest islands, or 0 if unknown. It is the minimum of recent
        values, so that a fault does not lengthen the grace period."""
        return min(self._gaps_s, default=0.0) / self._steps_between

    @property
    def _gaps_s(self) -> list[float]:
        return [after - before for before, after in pairwise(self._opened)]

    def took_part(self, now_s: float) -> None:
        """Records that this island has begun the next op, with or without a contribution."""
        heard = self._heard.pop(self.op, _Heard())
        self._opened.append(min(heard.opened_s, now_s))
        self.op += 1

    def skip_to(self, op: int) -> None:
        """Records that this island has taken part in all ops before `op`."""
        self.op = op
        self._heard = {number: heard for number, heard in self._heard.items() if number >= op}

    def over(self, seconds: float) -> None:
        """Records the time from launching an exchange to its commit."""
        self._took_s.append(seconds)
