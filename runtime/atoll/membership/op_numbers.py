"""Decides where the next view starts, from what members answered to a fence. docs/membership.md."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from atoll.membership.messages import ChangeKind, Fenced, PeerId, View

FirstOps = Mapping[int, int]
"""Maps a channel to its first op number. A channel that is not named starts at 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Issued:
    """A view that the coordinator has sent. `base`: the view whose op counts it carries on."""

    view: View
    kind: ChangeKind
    first_ops: FirstOps = field(default_factory=dict)
    """The same in all shard groups."""
    topologies: tuple[bytes, ...] = ()
    """Holds the known link figures of each shard group. None: nothing was started."""
    base: int = 0

    def topology(self, shard: int) -> bytes:
        return self.topologies[shard] if shard < len(self.topologies) else b""


def first_ops_after_drain(answers: Iterable[Fenced], newest: Issued) -> dict[int, int]:
    """Return, per channel, the largest *started*: everything before it runs in the old view.

    All processes run the same program, so a process that has started the last op before the cut has
    committed what came before, and so will all others.
    """
    first_ops = dict(newest.first_ops)
    for answer in answers:
        for channel, counters in answer.progress.items():
            first_ops[channel] = max(first_ops.get(channel, 0), counters.started)
    return first_ops


def behind(answer: Fenced, first_ops: FirstOps, before: FirstOps) -> bool:
    """Whether a member has not started everything before `first_ops`. `before`: where its shard group
    started in the view that it is in."""
    for channel, start in first_ops.items():
        counters = answer.progress.get(channel)
        started = counters.started if counters else before.get(channel, 0)
        if started < start:
            return True
    return False


def all_done(answers: Iterable[Fenced], first_ops: FirstOps) -> bool:
    """Whether every member held all results before `first_ops` when it answered."""
    return all(
        channel in answer.progress and answer.progress[channel].done == start
        for answer in answers
        for channel, start in first_ops.items()
        if start
    )


def first_ops_after_abort(
    answers: Mapping[PeerId, Fenced], issued: Sequence[Issued]
) -> tuple[int, dict[int, int]]:
    """Return the view that the survivors carry on, and per channel their smallest *done*.

    A process commits an op only when every process of every island holds its result, so the
    smallest *done* of those that are left is never before an op that anybody has committed.

    A survivor that has not reached the newest view which any survivor has installed counts with
    that view's start: what it was doing is void or settled. A survivor that is no member of that
    view (a joiner) does not count at all.
    """
    epoch = max((answer.epoch for answer in answers.values()), default=0)
    if epoch == 0:
        return 0, {}
    base = next(entry for entry in issued if entry.view.epoch == epoch)
    counting = [answers[peer] for peer in base.view.ids if peer in answers]
    reached = [answer for answer in counting if answer.epoch == epoch]
    found = {}
    for channel in sorted(set(base.first_ops).union(*(answer.progress for answer in reached))):
        start = base.first_ops.get(channel, 0)
        found[channel] = min(
            (
                answer.progress[channel].done
                if answer.epoch == epoch and channel in answer.progress
                else start
                for answer in counting
            ),
            default=start,
        )
    return epoch, found
