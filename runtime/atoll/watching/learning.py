"""Collects the facts about how well a job learns: its losses, and the outliers that were left out.

Thread: the coordinator's loop.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from statistics import fmean, median
from typing import Any

from atoll.membership.events import JobEvent, JobStatus
from atoll.watching.facts import Incident, LearningFacts, LossApart
from atoll.watching.loss_curve import BLOCK, SPIKE_OF_RISE, Curve, rise_of, smallest_rise

_KEPT_OUTLIERS = 256


class Learning:
    """Follows the job's loss in every round, and each island's whenever `observe` is called."""

    def __init__(self, saved: Mapping[str, Any] | None = None) -> None:
        """`saved` is a result of `saved()`. Raises ValueError, KeyError or TypeError if
        malformed."""
        saved = saved or {"losses": (), "outliers": ()}
        self._job = Curve(saved["losses"])
        self._islands: dict[str, Curve] = {}
        self._outliers = [Incident(**incident) for incident in saved["outliers"]]

    def saved(self) -> dict[str, Any]:
        """Returns the state that outlives the coordinator, as JSON values."""
        losses = [[at, float(f"{loss:.5g}"), round(s)] for at, loss, s in self._job.points]
        return {"losses": losses, "outliers": [asdict(incident) for incident in self._outliers]}

    def record_event(self, event: JobEvent, unix_s: float) -> None:
        if event.kind == "round":
            self._job.add(event.round, event.loss, unix_s)
        elif event.kind == "steered" and event.message.startswith("rollback "):
            self._job.go_back(event.round)
        elif event.kind == "outlier":
            others = [incident for incident in self._outliers if incident.island != event.island]
            latest = Incident(at_s=unix_s, text=event.message, island=event.island)
            self._outliers = [*others, latest][-_KEPT_OUTLIERS:]

    def observe(self, status: JobStatus, unix_s: float) -> LearningFacts:
        """Records the members' losses, and returns the current facts."""
        members = set(status.members)
        reported: dict[str, list[tuple[int, float]]] = {}
        for peer in status.peers:
            if peer.info.id in members and (report := peer.report) is not None:
                known = [(report.round, report.loss)] if math.isfinite(report.loss) else []
                reported.setdefault(peer.info.island, []).extend(known)
        self._islands = {name: self._islands.get(name) or Curve() for name in reported}
        for name, pairs in reported.items():
            if pairs:
                self._islands[name].add(max(pairs)[0], fmean(loss for _, loss in pairs), unix_s)
        return LearningFacts(
            rise=rise_of(self._job.points),
            apart=tuple(self._apart()),
            outliers=tuple(self._outliers),
        )

    def _apart(self) -> Iterator[LossApart]:
        """Yields the islands whose last losses were all far above those of the median island."""
        curves = {name: c.points for name, c in self._islands.items() if len(c.points) >= BLOCK}
        if len(curves) < 2 or not self._job.points:
            return
        recent = {name: [p.loss for p in points[-BLOCK:]] for name, points in curves.items()}
        typical = sorted(recent.values(), key=median)[(len(recent) - 1) // 2]
        level = median(typical)
        gain = max(0.0, self._job.points[0].loss - level)
        limit = level + SPIKE_OF_RISE * smallest_rise(typical, gain)
        for name, losses in recent.items():
            if min(losses) > limit:
                points, loss = curves[name], median(losses)
                rise, first = rise_of(points), max(points[0].loss, self._job.points[0].loss)
                yield LossApart(
                    island=name,
                    loss=loss,
                    others=level,
                    since_s=points[-BLOCK].unix_s,
                    learns=rise is None and first - loss > gain / 4,
                )
