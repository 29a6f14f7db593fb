"""Collects facts from the coordinator and the launchers, and keeps the verdict up to date.

It runs on the coordinator's loop, but any thread may read `verdict` and `supervised`. `saved` and
`restore` carry its state across a restart of the coordinator.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, replace
from typing import Any

from atoll.control.membership.events import JobEvent, JobStatus, PeerStatus
from atoll.control.membership.messages import Departure
from atoll.control.monitoring import draining, judge, link_rules
from atoll.control.monitoring.churn_book import ChurnBook
from atoll.control.monitoring.facts import (
    LOST,
    Incident,
    IslandFacts,
    JobFacts,
    LeftIsland,
    LostIsland,
    SupervisedIsland,
)
from atoll.control.monitoring.history import compute_and_wait_s
from atoll.control.monitoring.job_rules import UNDECIDED
from atoll.control.monitoring.learning import Learning
from atoll.control.monitoring.link_matrix import LinkMatrix
from atoll.control.monitoring.loss_curve import Rise
from atoll.control.monitoring.pace import RoundPace
from atoll.control.monitoring.phrases import link_rate, truncate
from atoll.control.monitoring.spending import ProbedLinks, Spendings
from atoll.control.monitoring.uplink_rules import is_capped
from atoll.control.monitoring.uplinks import Uplinks
from atoll.control.monitoring.verdict import JobStage
from atoll.control.monitoring.workers import facts_in
from atoll.system.callbacks import no_entries

VERDICT_INTERVAL_S = 0.5
ROUND_WINDOW = 20
"""The typical duration of a round is the median of this many rounds."""
HOUR_S = 3600.0
KEPT_ISLANDS = 256
"""The launchers' reports, and the orderly departures, are kept for this many islands."""

_REASONS = {
    Departure.CRASHED: "its process ended",
    Departure.SILENT: "nothing was heard from it",
    Departure.UNREACHABLE: "the others do not reach it",
}


class Health:
    """Keeps `verdict` current. Call `observe` regularly and `record_event` for each event."""

    def __init__(
        self, expiries: Callable[[], Mapping[str, float]] = no_entries, *, signs: bool = True
    ) -> None:
        """`expiries` and `signs` supply the `JobFacts` of these names."""
        self.verdict = judge.judge(JobFacts(now_s=0.0, stage=JobStage.WAITING), ())
        self.supervised: Mapping[str, SupervisedIsland] = {}
        """The launchers' reports by island, newest last."""
        self._expiries = expiries
        self._facts = JobFacts(now_s=0.0, stage=JobStage.WAITING, signs=signs)
        self._first_seen: judge.FirstSeen = {}
        self._rounds: deque[tuple[float, int]] = deque(maxlen=ROUND_WINDOW + 1)
        self._gone: dict[str, LostIsland] = {}
        self._left: dict[str, LeftIsland] = {}
        self.churn = ChurnBook()
        self._losses: deque[float] = deque()
        self._incidents: dict[str, Incident] = {}
        self._stored_round = 0  # of the previous run, until a round of this one ends
        self._lost_from: int | None = None
        """The round after which the state was lost. Cleared when the job goes on."""
        self._has_restored = False
        """Whether a checkpoint has been restored since then."""
        self._refused: dict[str, tuple[int, int, Incident | None]] = {}
        """For each island: its round, its count of refused contributions, and when they began."""
        self._troubles: dict[str, float] = {}
        self.succession: Mapping[str, str] = {}
        self._finishers: set[str] = set()
        self._learning = Learning()
        self._uplinks, self._spendings = Uplinks(), Spendings()
        self.links = LinkMatrix()
        self.probed = ProbedLinks()
        self.caps: Mapping[str, float] = {}
        self.clocks: Mapping[str, float] = {}
        self.is_probing = False
        """The coordinator keeps these current: the measured links, the islands' caps, the offsets
        of their clocks, and whether it measures."""
        self._pace = RoundPace()

    @property
    def rise(self) -> Rise | None:
        """The rise that the job's loss is in, as of the verdict."""
        return self._facts.learning.rise

    # --- inputs -----------------------------------------------------------------------------------

    def observe(self, status: JobStatus, unix_s: float) -> None:
        """Records the job's status, and recomputes the verdict if that is due."""
        self.churn.observe(status, unix_s)
        facts = self._facts
        stage = _stage(status)
        if stage is not facts.stage or not facts.began_s:
            self._begin_stage(stage, unix_s)
            facts = self._facts
        elif unix_s - facts.now_s < VERDICT_INTERVAL_S and (facts.round or not status.round):
            return
        islands = tuple(_island_facts(status))
        if facts.is_paused:
            self._pace.begin_anew()
        for island in islands:
            self._gone.pop(island.name, None)
            self._left.pop(island.name, None)
        if self._has_restored and 0 < status.round < (self._lost_from or 0):
            self._count_lost_rounds(status.round)
        self._track_refusals(status, unix_s)
        while self._losses and self._losses[0] < unix_s - HOUR_S:
            self._losses.popleft()
        self.links.observe(status, self.probed.figures, unix_s)
        spending = self._spendings.observe(status, self.links.figures, self.caps)
        due = [peer.report.rounds_due for peer in status.peers if peer.report is not None]
        self._facts = replace(
            facts,
            now_s=unix_s,
            round=max(status.round, facts.round if stage is not JobStage.TRAINING else 0),
            rounds_due=max(due, default=0) or facts.rounds_due,
            moved_s=unix_s if facts.is_paused or facts.is_cut_off else facts.moved_s,
            round_s=self._median_round_s(),
            left_s=self._pace.left_s(unix_s),
            min_islands=status.min_islands,
            is_after_outage=status.is_after_outage,
            wait=status.wait,
            ahead=status.ahead,
            islands=islands,
            has_workers=facts.has_workers or any(one.workers.is_worker for one in islands),
            gone=dict(self._gone),
            left=dict(self._left),
            supervised=dict(self.supervised),
            troubles=dict(self._troubles),
            succession=self.succession,
            expiries=self._expiries(),
            clocks=self.clocks,
            losses=tuple(self._losses),
            refused={name: one for name, (*_, one) in self._refused.items() if one},
            learning=self._learning.observe(status, unix_s),
            unlinked=link_rules.track(facts.unlinked, status, unix_s),
            uplinks=self._uplinks.observe(
                status, self.links.figures, self.caps, is_probing=self.is_probing
            ),
            spending=spending if status.usage.turns else self.links.traffic,
            parity=self._incidents.get("parity"),
            state_lost=self._incidents.get("state_lost"),
            checkpoint=self._incidents.get("checkpoint"),
            checkpoint_failed=self._incidents.get("checkpoint_failed"),
        )
        self.churn.await_only(() if self._facts.has_ended else self._facts.wanted)
        self._facts = replace(self._facts, churn=self.churn.churn)
        findings, self._first_seen = judge.debounce(
            judge.run_rules(self._facts), self._first_seen, unix_s
        )
        self.verdict = judge.judge(self._facts, findings)

    def on_clock_set(self, step_s: float) -> None:
        """Moves the times that the rules compare with the present, after the coordinator's clock
        was set forward by `step_s`. The job would otherwise seem to have stood still."""
        facts = self._facts
        self._facts = replace(
            facts,
            now_s=facts.now_s + step_s,
            began_s=facts.began_s and facts.began_s + step_s,
            moved_s=facts.moved_s and facts.moved_s + step_s,
        )
        self._first_seen = {key: at_s + step_s for key, at_s in self._first_seen.items()}
        rounds = [(at_s + step_s, round_) for at_s, round_ in self._rounds]
        self._rounds = deque(rounds, maxlen=self._rounds.maxlen)
        self.churn.on_clock_set(step_s)
        self._pace.begin_anew()

    def take_probe(self, unix_s: float) -> bool:
        """Returns whether the links should be measured again now. See `Uplinks`."""
        has_slow_uplink = any(finding.kind == "line" for finding in self.verdict.findings)
        return self._uplinks.take_probe(unix_s, has_slow_uplink=has_slow_uplink)

    def islands_to_drain(self, hosts: Collection[str]) -> dict[str, str]:
        """Returns the islands that the verdict advises to drain for their links, with the reason,
        if the job can spare them. `hosts` have its coordinator or the only copy of its state."""
        now = self._facts.uplinks
        is_training = self._facts.stage is JobStage.TRAINING
        if not is_training or now is None or (slow := draining.slow_links(now)) is None:
            return {}
        is_wanted = any(is_capped(one.cap_bytes_per_s, one.bytes_per_s) for one in slow.uplinks)
        if is_wanted or not draining.may_drain(now, slow, needed=hosts):
            return {}
        return {
            one.island: f"--drain-slow: its link has {link_rate(one.bytes_per_s)}, and the job "
            f"trains about {slow.sooner:.1f} times as fast without it; it would need "
            f"{link_rate(slow.needed_bytes_per_s)}"
            for one in slow.uplinks
        }

    def record_event(self, event: JobEvent, unix_s: float) -> None:
        """Records an event."""
        self._learning.record_event(event, unix_s)
        self._pace.record_event(event, unix_s)
        if event.notes and event.notes.divergence and not self._facts.learning.divergence:
            self._facts = replace(self._facts, now_s=0.0)  # A launcher may be about to end.
        match event.kind:
            case "round":
                self._on_round(event, unix_s)
            case "left":
                self._on_left(event, unix_s)
            case "joined":
                self._on_joined(event)
                self.churn.on_join(event.island, unix_s)
            case "training":
                self._learning, self._stored_round, self._lost_from = Learning(), 0, None
                self._facts = replace(self._facts, round=0, rounds_due=0, steps=0, total_steps=0)
                self.churn = ChurnBook()
                for kept in (self._rounds, self._incidents, self._refused, self._finishers):
                    kept.clear()
            case "resuming":
                self._rounds.clear()
                self._gone.clear()
                self._stored_round = max(self._facts.round, self._stored_round)
            case "state_lost":
                self._lost_from = max(self._facts.round, self._stored_round)
                self._incidents["state_lost"] = Incident(
                    at_s=unix_s, rounds=self._lost_from, text=UNDECIDED
                )
                self._has_restored = False
                self._rounds.clear()
            case "restored":
                self._has_restored = True
            case "parity":
                self._incidents["parity"] = Incident(at_s=unix_s, text=event.message)
            case "healed":
                self._incidents.pop("parity", None)
            case "checkpoint":
                self._incidents["checkpoint"] = Incident(at_s=unix_s, text=event.message)
                self._incidents.pop("checkpoint_failed", None)
            case "checkpoint_failed":
                first = self._incidents.get("checkpoint_failed", Incident(at_s=unix_s))
                text = truncate(event.message.removesuffix("; training goes on"))
                self._incidents["checkpoint_failed"] = replace(
                    first, text=text, island=event.island
                )

    def supervise(self, islands: Iterable[SupervisedIsland]) -> None:
        """Records a launcher's report on its islands."""
        reported = {island.name: island for island in islands}
        for name in self._finishers & reported.keys() & self.supervised.keys():
            if reported[name].ended_s > self.supervised[name].ended_s:  # That process is gone.
                self._finishers.discard(name)
        for name in self._gone.keys() & reported.keys():
            self.churn.explain(name, reported[name].fault)
        kept = {name: island for name, island in self.supervised.items() if name not in reported}
        self._set_supervised({**kept, **reported})

    def blame(self, island: SupervisedIsland) -> None:
        """Records that the job is about to be stopped because this island has failed."""
        self.supervise([island])
        failure = Incident(at_s=island.ended_s, island=island.name, text="it was given up")
        self._facts = replace(self._facts, failure=failure)

    def launcher_lost(self, names: Iterable[str]) -> None:
        """Records that these islands' launcher is gone, so that they will not be restarted."""
        known = [self.supervised[name] for name in names if name in self.supervised]
        self._set_supervised(
            {**self.supervised, **{island.name: _with_unknown_state(island) for island in known}}
        )

    def set_troubles(self, texts: Iterable[str], unix_s: float) -> None:
        """Replaces the problems that launchers report of their machines."""
        self._troubles = {text: self._troubles.get(text, unix_s) for text in texts}

    @property
    def still_running(self) -> list[str]:
        """The islands that have finished the training, and whose scripts go on."""
        known = (self.supervised.get(name) for name in self._finishers)
        return [island.name for island in known if island and island.state == "running"]

    def dismiss(self, island: str) -> bool:
        """Stops waiting for a lost island. Returns whether it was lost."""
        known = self.supervised.get(island)
        if known is not None:
            self._set_supervised({**self.supervised, island: replace(known, state="left")})
        is_awaited = self._facts.wait is not None and island in self._facts.wait.islands
        return self._gone.pop(island, None) is not None or is_awaited

    # --- persistence ------------------------------------------------------------------------------

    def saved(self) -> dict[str, Any]:
        """Returns the state that outlives this process, as JSON values."""
        return {
            "marks": {name: asdict(incident) for name, incident in self._incidents.items()},
            "gone": {name: asdict(island) for name, island in self._gone.items()},
            "left": {name: [one.since_s, one.departure.value] for name, one in self._left.items()},
            "supervised": [asdict(island) for island in self.supervised.values()],
            "learning": self._learning.saved(),
            "rounds": list(self._rounds),
            "moved_s": self._facts.moved_s,
            "round": self._facts.round,
            "rounds_due": self._facts.rounds_due,
            "steps": [self._facts.steps, self._facts.total_steps],
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Loads the result of `saved`. Raises ValueError, KeyError or TypeError if malformed."""
        self._incidents = {name: Incident(**incident) for name, incident in saved["marks"].items()}
        self._gone = {name: LostIsland(**island) for name, island in saved["gone"].items()}
        self._left = {
            name: LeftIsland(since_s=float(since_s), departure=Departure(departure))
            for name, (since_s, departure) in saved.get("left", {}).items()
        }
        steps, total_steps = saved.get("steps", (0, 0))
        known = [
            SupervisedIsland(**{**island, "tail": tuple(island["tail"])})
            for island in saved["supervised"]
        ]
        self._set_supervised({island.name: _with_unknown_state(island) for island in known})
        self._stored_round = int(saved["round"])
        self._learning = Learning(saved.get("learning"))
        self._rounds.clear()  # This coordinator may have led before.
        self._rounds.extend((float(at_s), int(round_)) for at_s, round_ in saved["rounds"])
        self._facts = replace(
            self._facts,
            moved_s=float(saved["moved_s"]),
            round=int(saved["round"]),
            rounds_due=int(saved["rounds_due"]),
            steps=int(steps),
            total_steps=int(total_steps),
        )

    # --- internals --------------------------------------------------------------------------------

    def _set_supervised(self, supervised: dict[str, SupervisedIsland]) -> None:
        """Replaces the mapping instead of changing it, because other threads may be reading it."""
        self.supervised = dict(list(supervised.items())[-KEPT_ISLANDS:])

    def _begin_stage(self, stage: JobStage, unix_s: float) -> None:
        """A job that is stopped while it misses its last members has failed."""
        facts = self._facts
        loss = facts.last_loss if facts.stage is JobStage.WAITING else None
        if facts.stage is JobStage.STOPPING:  # A new process takes the job up again.
            facts = replace(facts, failure=None, last_loss=None)
        elif stage is JobStage.STOPPING and loss is not None and loss.island in self._gone:
            facts = replace(facts, failure=facts.failure or loss)
        if stage is JobStage.TRAINING:
            facts = replace(facts, moved_s=unix_s, last_loss=None)
        self._facts = replace(facts, stage=stage, began_s=unix_s)

    def _on_round(self, event: JobEvent, unix_s: float) -> None:
        self._facts = replace(self._facts, moved_s=unix_s, last_loss=None)
        if (notes := event.notes) is not None:
            self._facts = replace(self._facts, steps=notes.job_steps, total_steps=notes.total_steps)
        self._stored_round = 0
        if self._rounds and event.round <= self._rounds[-1][1]:
            self._rounds.clear()
        self._rounds.append((unix_s, event.round))
        self._count_lost_rounds(event.round - 1)

    def _count_lost_rounds(self, resumed_round: int) -> None:
        """Settles a loss of the state, once the round that the job goes on from is known."""
        if self._lost_from is None:
            return
        lost = self._incidents.pop("state_lost")
        if (rounds := self._lost_from - resumed_round) > 0:
            text = "The job went back to a checkpoint" if self._has_restored else ""
            self._incidents["state_lost"] = replace(lost, rounds=rounds, text=text)
        self._lost_from = None

    def _median_round_s(self) -> float | None:
        """Returns the median duration of a round. One event may cover several rounds."""
        pairs = itertools.pairwise(self._rounds)
        durations = [(b - a) / (to - from_) for (a, from_), (b, to) in pairs]
        return statistics.median(durations) if durations else None

    def _on_left(self, event: JobEvent, unix_s: float) -> None:
        if self._facts.has_ended:  # The next verdict is due at once, since it may be the last.
            self._facts = replace(self._facts, now_s=0.0)
        if event.departure is Departure.FINISHED:
            self._finishers.add(event.island)
        self._left.pop(event.island, None)
        if event.departure is None:
            return
        detail = truncate(event.message.partition("): ")[2])
        if event.departure not in LOST:
            self._gone.pop(event.island, None)
            self._left[event.island] = LeftIsland(
                since_s=unix_s, departure=event.departure, detail=detail
            )
            self._left = dict([*self._left.items()][-KEPT_ISLANDS:])
            return
        self._losses.append(unix_s)
        self.churn.on_loss(event.island, event.departure.value, unix_s)
        if (report := self.supervised.get(event.island)) is not None:
            self.churn.explain(event.island, report.fault)
        reason = _REASONS.get(event.departure, event.departure.value.replace("_", " "))
        if self._facts.moved_s:
            loss = Incident(at_s=unix_s, island=event.island, text=reason)
            self._facts = replace(self._facts, last_loss=loss)
        is_cut_off = event.departure in (Departure.SILENT, Departure.UNREACHABLE)
        self._gone[event.island] = LostIsland(
            since_s=unix_s, reason=reason, is_cut_off=is_cut_off, detail=detail
        )

    def _on_joined(self, event: JobEvent) -> None:
        """Records a join. A new island replaces a lost one that no launcher will restart."""
        if self._gone.pop(event.island, None) is None and event.island not in self.supervised:
            orphan = next((name for name in self._gone if name not in self.supervised), None)
            if orphan is not None:
                del self._gone[orphan]

    def _track_refusals(self, status: JobStatus, unix_s: float) -> None:
        """Tracks the islands whose contributions are being refused as not finite."""
        updated = {}
        for peer in status.peers:
            if peer.report is None:
                continue
            name, report = peer.info.island, peer.report
            round_, refused, incident = self._refused.get(name, (0, 0, None))
            if report.refused > refused:
                incident = incident or Incident(at_s=unix_s, island=name)
            elif report.round > round_:
                incident = None  # A round has passed without a refusal.
            updated[name] = (report.round, report.refused, incident)
        self._refused = updated


def _stage(status: JobStatus) -> JobStage:
    if status.complete:
        return JobStage.FINISHED
    if status.stopping:
        return JobStage.STOPPING
    members = set(status.members)
    return (
        JobStage.TRAINING if any(p.info.id in members for p in status.peers) else JobStage.WAITING
    )


def _with_unknown_state(island: SupervisedIsland) -> SupervisedIsland:
    """Marks an island's state as unknown until its launcher reports again."""
    return replace(island, state="unknown") if island.returns else island


def _island_facts(status: JobStatus) -> Iterable[IslandFacts]:
    members = set(status.members)
    by_island: dict[str, list[PeerStatus]] = {}
    for peer in status.peers:
        by_island.setdefault(peer.info.island, []).append(peer)
    for name, peers in by_island.items():
        reports = [peer.report for peer in peers if peer.report is not None]
        # One process may evaluate while the rest wait in torch. If one hangs, all soon stop.
        still = [peer.still_s for peer in peers if peer.still_s is not None and not peer.waiting]
        waited = [peer.still_s for peer in peers if peer.still_s is not None and peer.waiting]
        compute_s, wait_s = max(map(compute_and_wait_s, reports), default=(0.0, 0.0))
        is_member = any(peer.info.id in members for peer in peers)
        away_s = max((peer.heard_ago_s for peer in peers if not peer.connected), default=None)
        yield IslandFacts(
            name=name,
            state=_state_of(peers),
            is_member=is_member,
            away_s=away_s,
            still_s=min(still, default=None) if away_s is None else None,
            waited_s=min(waited, default=None),
            work=next((peer.work for peer in peers if peer.work), ""),
            pause_s=max((peer.pause_s for peer in peers), default=0.0),
            round=max((report.round for report in reports), default=0),
            compute_s=compute_s if math.isfinite(compute_s) else 0.0,
            wait_s=wait_s if math.isfinite(wait_s) else 0.0,
            workers=facts_in(reports[0].workers if reports else ""),
        )


def _state_of(peers: Iterable[PeerStatus]) -> str:
    """Returns an island's state; it is exchanging only if all its processes are."""
    states = [
        (peer.report.phase if peer.report is not None else "training")
        if peer.state == "member"
        else peer.state
        for peer in peers
    ]
    return next((state for state in states if state != "exchanging"), "exchanging")
