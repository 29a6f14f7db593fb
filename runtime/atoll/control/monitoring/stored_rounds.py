"""Decides which checkpoints are healthy, which older ones to keep, and where a rollback goes. Pure.

A manifest records its writer's losses and the round in which they began to rise, if they have. A
rise shows only afterwards, so it also discredits the checkpoints just before it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from atoll.control.membership.steering import Orders
from atoll.control.monitoring.loss_curve import LossPoint, rise_of
from atoll.errors import MisuseError

LOSS, LOSSES, RISE = "loss", "losses", "rising_since"
LEARNING = "learning"
LAG_ROUNDS = 2
"""A bad outer step shows in the next round's loss, or one later if exchanges overlap."""
_MAX_ROUNDS = 40
"""A report names this many of the newest rounds, and as many healthy ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRounds:
    """The whole checkpoints that a job could go back to, oldest first.

    `generation` is the number of the job's last rollback, and `automatic` the setting `rollbacks`.
    """

    rounds: Sequence[int] = ()
    healthy: Sequence[int] = ()
    can_skip_data: bool = False
    generation: int = 0
    automatic: int = 0

    def to_json(self) -> str:
        newest = {"rounds": self.rounds[-_MAX_ROUNDS:], "healthy": self.healthy[-_MAX_ROUNDS:]}
        return json.dumps(asdict(self) | newest, separators=(",", ":"))

    @staticmethod
    def from_json(text: str) -> StoredRounds:
        """Raises ValueError, KeyError, TypeError or OverflowError if the text is malformed."""
        value = json.loads(text)
        return StoredRounds(
            rounds=[*map(int, value["rounds"])],
            healthy=[*map(int, value["healthy"])],
            can_skip_data=bool(value["can_skip_data"]),
            generation=int(value["generation"]),
            automatic=int(value["automatic"]),
        )


class Rollback(NamedTuple):
    """`number` is its Unix time, which orders rollbacks that were made at different sites."""

    number: int
    to: int
    skips_data: bool = False

    @property
    def mark(self) -> str:
        return f".rollback-{self.number}-to-{self.to}{'-skip' * self.skips_data}"


def ordered_in(orders: Orders) -> list[Rollback]:
    """Returns the rollbacks among the coordinator's orders."""
    return [
        Rollback(int(order.unix_s), order.values["to"], order.values["skip_data"])
        for order in orders.orders
        if order.kind == "rollback"
    ]


def next_number(last: int, unix_s: float) -> int:
    """Returns the number of a rollback that is made now."""
    return max(last + 1, math.ceil(unix_s))


def stored_rounds(values: Mapping[int, Mapping[str, Any]]) -> StoredRounds:
    """Describes checkpoints, given their manifests' values by round."""
    rises = [(own[RISE], round_) for round_, own in values.items() if RISE in own]
    bad = [range(began - LAG_ROUNDS, round_ + 1) for began, round_ in rises]
    newest = values[max(values)] if values else {}
    return StoredRounds(
        rounds=sorted(values),
        healthy=sorted(round_ for round_ in values if not any(round_ in span for span in bad)),
        can_skip_data="stream" in newest or bool(newest.get("ledger", {}).get("plan")),
    )


def merged(sites: Sequence[StoredRounds]) -> StoredRounds:
    """Combines the reports of several writers. A round is healthy unless one of them doubts it."""
    rounds = {round_ for site in sites for round_ in (*site.rounds, *site.healthy)}
    doubted = {round_ for site in sites for round_ in site.rounds if round_ not in site.healthy}
    return StoredRounds(
        rounds=sorted(rounds),
        healthy=sorted(rounds - doubted),
        can_skip_data=any(site.can_skip_data for site in sites),
        generation=max((site.generation for site in sites), default=0),
        automatic=max((site.automatic for site in sites), default=0),
    )


def target(stored: StoredRounds, to: int | None, skips: bool, rise: int | None = None) -> int:
    """Returns the round to go back to: `to`, or the last healthy one before the loss began to
    `rise`. Raises MisuseError."""
    known = ", ".join(map(str, stored.rounds))
    if skips and not stored.can_skip_data:
        raise MisuseError("--skip-data needs a job that reads its data through session.batches")
    if to is None:
        healthy = [
            round_ for round_ in stored.healthy if rise is None or round_ < rise - LAG_ROUNDS
        ]
        if not healthy:
            raise MisuseError(f"no checkpoint is known to be healthy; give --to one of: {known}")
        return healthy[-1]
    if to not in stored.rounds:
        raise MisuseError(f"round {to} is not stored; give --to one of: {known}")
    return to


def values_of(
    points: Sequence[LossPoint], learning: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Returns the manifest's values for these losses, oldest first, and for
    `DivergenceDetector.saved`."""
    learning = learning or {}
    since = [learning["ruin"][0]] if "ruin" in learning else []
    if not (points := [point for point in points if point.round >= learning.get("loss_from", 0)]):
        return {RISE: since[0]} if since else {}
    values = {LOSS: points[-1].loss, LOSSES: " ".join(f"{p.round}:{p.loss:.5g}" for p in points)}
    rise = rise_of(points, learning.get("may_rise", 0))
    if rise is not None and (rise.is_divergence or not (rise.has_settled or rise.is_excused)):
        since.append(rise.began.round)
    return values | ({RISE: min(since)} if since else {})


def points_in(values: Mapping[str, Any]) -> list[LossPoint]:
    """Returns the losses in a manifest's values."""
    pairs = (word.split(":") for word in values.get(LOSSES, "").split())
    return [LossPoint(int(round_), float(loss), 0.0) for round_, loss in pairs]


def thinned(old: Collection[int], *, kept_from: int, newest: int, count: int) -> list[int]:
    """Returns `count` of the `old` rounds, which precede `kept_from`, the denser the newer.

    It drops the round whose neighbours are the closest in age, on a square-root scale.
    """
    rounds = [0, *sorted(old), kept_from]

    def gap(at: int) -> float:
        older, newer = (max(0, newest - rounds[n]) for n in (at - 1, at + 1))
        return math.sqrt(older) - math.sqrt(newer)

    while len(rounds) - 2 > count:
        del rounds[min(range(1, len(rounds) - 1), key=gap)]
    return rounds[1:-1]
