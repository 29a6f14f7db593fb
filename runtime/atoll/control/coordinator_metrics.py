"""The coordinator's Prometheus metrics. Each coordinator has a separate registry.

Thread: the coordinator's loop writes; the HTTP server's threads read.
"""

from __future__ import annotations

import math
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge

from atoll.membership.events import JobEvent, JobStatus
from atoll.membership.messages import NOTICES, Departure
from atoll.membership.view_change import CAUSES
from atoll.watching.verdict import KINDS, Verdict

REFUSALS = (
    *("silent", "plaintext", "old_tls", "tls", "timeout", "no_certificate", "authority", "expired"),
    *("job", "revoked", "name", "role", "token", "used", "request", "overload"),
)
"""docs/security.md explains these reasons."""


class CoordinatorMetrics:
    """Gauges mirror the machine's status; counters accumulate over the life of this process."""

    def __init__(self, job: str) -> None:
        self.registry = CollectorRegistry()
        self._job = job
        self._last_totals: dict[tuple[str, str], int] = {}
        self._leader = self._gauge("leader", "1: this coordinator leads the job; 0: it stands by.")
        self._leader_changes = self._counter(
            "leader_changes", "Times that this coordinator saw another one take the lead."
        )
        self._epoch = self._gauge("epoch", "Number of the newest view.")
        self._members = self._gauge("members", "Islands of the newest view.")
        self._peers = self._gauge("peers", "Registered peers.")
        self._connected = self._gauge("connected_peers", "Registered peers with a stream.")
        self._relayed = self._gauge(
            "relayed_pairs", "Pairs of peers that reach each other through a third one."
        )
        self._streams = self._gauge("streams", "Open streams, registered or not.")
        self._round = self._gauge("round", "The last round that was reported as over.")
        self._loss = self._gauge("loss", "Mean loss of the last round.")
        self._rounds = self._counter("rounds", "Rounds seen.")
        self._parity = self._counter("parity_failures", "Rounds after which members differed.")
        self._heals = self._counter("parity_heals", "States mended from the other members'.")
        self._lost_states = self._counter("state_losses", "Times that the shared state was lost.")
        self._notices = self._counter("notices", "What islands had to say, by kind.", "kind")
        self.malformed = self._counter("malformed_messages", "Messages that broke the format.")
        self._refused = self._counter(
            "refused_callers", "Connections and calls turned away, by reason.", "reason"
        )
        self._changes = self._counter("view_changes", "Views issued, by reason.", "reason")
        self._departures = self._counter("departures", "Islands gone, by reason.", "reason")
        self._min_islands = self._gauge("min_islands", "Islands needed for the first view.")
        self._stands_still = self._gauge("stands_still", "1: nothing is trained, though it should.")
        self._findings = Gauge(
            "atoll_coordinator_findings",
            "What the verdict on the job has found, by kind: 0 nothing, 1 a note, 2 a warning, "
            "3 an alarm.",
            ["job", "kind"],
            registry=self.registry,
        )
        for kind in KINDS:
            self._findings.labels(job, kind)
        # Counters start at 0, or Prometheus would miss their first increase.
        for reason in Departure:
            self._departures.labels(job, reason.value)
        for cause in CAUSES:
            self._changes.labels(job, cause)
        for kind in NOTICES:
            self._notices.labels(job, kind)
        for refusal in REFUSALS:
            self._refused.labels(job, refusal)

    def refused(self, reason: str) -> None:
        """Counts a refused connection or call."""
        self._refused.labels(self._job, reason).inc()

    def observe(self, status: JobStatus | None, streams: int, leader_changes: int) -> None:
        """Updates the metrics from the job's status, which is None on a standby."""
        self._leader.set(status is not None)
        before = self._last_totals.get(("leader", ""), 0)
        self._leader_changes.inc(leader_changes - before)
        self._last_totals["leader", ""] = leader_changes
        self._streams.set(streams)
        if status is None:
            for gauge in (
                self._epoch,
                self._members,
                self._peers,
                self._connected,
                self._relayed,
            ):
                gauge.set(0)
            return
        self._epoch.set(status.epoch)
        self._members.set(len(status.members) // max(1, status.shards))
        self._min_islands.set(status.min_islands)
        self._peers.set(len(status.peers))
        self._connected.set(sum(peer.connected for peer in status.peers))
        self._relayed.set(len(status.relayed))
        self._round.set(status.round)
        if math.isfinite(status.loss):
            self._loss.set(status.loss)
        self._advance_counter(self._changes, "view", status.view_changes)
        self._advance_counter(self._departures, "left", status.departures)

    def observe_verdict(self, verdict: Verdict) -> None:
        """Updates the health metrics from a verdict."""
        self._stands_still.set(verdict.stands_still)
        levels = dict.fromkeys(KINDS, 0)
        for finding in verdict.findings:
            levels[finding.kind] = max(levels[finding.kind], finding.level.rank)
        for kind, level in levels.items():
            self._findings.labels(self._job, kind).set(level)

    def begin_term(self) -> None:
        """Resets the baselines of the counters, because a new machine's totals start at zero."""
        self._last_totals = {
            key: total for key, total in self._last_totals.items() if key[0] == "leader"
        }

    def observe_event(self, event: JobEvent) -> None:
        """Counts the events for which the status has no total."""
        if event.kind == "round":
            self._rounds.inc()
        elif event.kind == "parity":
            self._parity.inc()
        elif event.kind == "state_lost":
            self._lost_states.inc()
        elif event.kind in NOTICES:
            self._notices.labels(self._job, event.kind).inc()
            if event.kind == "healed":
                self._heals.inc()

    def _gauge(self, name: str, text: str) -> Gauge:
        gauge = Gauge(f"atoll_coordinator_{name}", text, ["job"], registry=self.registry)
        return gauge.labels(self._job)

    def _counter(self, name: str, text: str, *labels: str) -> Counter:
        counter = Counter(
            f"atoll_coordinator_{name}", text, ["job", *labels], registry=self.registry
        )
        return counter if labels else counter.labels(self._job)

    def _advance_counter(self, counter: Counter, kind: str, totals: Any) -> None:
        for reason, total in totals.items():
            before = self._last_totals.get((kind, reason), 0)
            if total > before:
                counter.labels(self._job, reason).inc(total - before)
                self._last_totals[kind, reason] = total
