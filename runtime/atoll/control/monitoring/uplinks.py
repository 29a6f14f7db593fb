"""Follows what exchanges cost, and estimates each island's link. Pure.

Links are probed when an island joins. A link that changes later shows first in the time that all
exchanges take, which does not say whose link it is. `Uplinks` then asks for new probes, which do.
An island that is expelled before it ends two rounds is judged by `chokes`.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median, median_high, median_low

from atoll.control.membership.events import JobStatus, PeerStatus
from atoll.control.membership.messages import PeerId, Report
from atoll.control.membership.topology import Figures
from atoll.control.membership.usage import tells_time
from atoll.control.monitoring.chokes import Choke, Chokes
from atoll.control.monitoring.draining import SLOW_UPLINK_RATIO
from atoll.control.monitoring.facts import Uplink, UplinkFacts
from atoll.control.monitoring.spending import bandwidths
from atoll.control.progress.round_bounds import longest_round, run_length

_ROUNDS, _LEAST_ROUNDS = 3, 2
"""Figures are those of the middle one of three rounds, or the faster of two, which hides one that
a failure has held up."""
_KEPT_ROUNDS = 16
_CHANGE = 2.5
"""Links are probed again once a byte's exchange takes this many times longer, or after a slow link
so much shorter."""
_LEAST_PROBED_S = 0.25
"""Shorter exchanges vary as much with the load of the machines."""
_FIRST_DOUBT_S, _LONGEST_DOUBT_S = 120.0, 3600.0
"""A slow link is probed again after a time that doubles, as other traffic can mislead a probe."""
_LEAST_INTERVAL_S = 15.0


@dataclass(frozen=True, slots=True, kw_only=True)
class _Round:
    exchange_s: float
    round_s: float
    wait_s: float
    steps: int
    """Those of the following round, if they are fitted to the exchange."""
    job_steps: float
    steps_s: float
    """The steps that this round has added to the job's, and their time on the slowest island."""
    ops: int
    sent_bytes: Mapping[str, float]
    shares: Mapping[str, float]
    has_probes: bool = False
    has_joiner: bool = False
    """Whether `sent_bytes` may include its state, which makes the links seem faster."""

    def has_islands_of(self, other: _Round) -> bool:
        return self.sent_bytes.keys() == other.sent_bytes.keys()

    def at_rate(self, bytes_per_s: float) -> _Round:
        """Returns the round with an exchange that takes only the time of its bytes."""
        exchange_s = max(self.sent_bytes.values()) / bytes_per_s
        wait_s = max(0.0, exchange_s - self.steps_s)
        return replace(self, exchange_s=exchange_s, wait_s=wait_s, round_s=self.steps_s + wait_s)

    @property
    def s_per_byte(self) -> float:
        return self.exchange_s / max(1.0, *self.sent_bytes.values())


class Uplinks:
    """Call `observe` regularly, and `take_probe` after it."""

    def __init__(self) -> None:
        self._reports: dict[PeerId, Report] = {}
        self._rounds: deque[_Round] = deque(maxlen=_ROUNDS)  # of these members, without probes
        self._evidence: deque[_Round] = deque(maxlen=_KEPT_ROUNDS)
        self._disturbed: deque[_Round] = deque(maxlen=_KEPT_ROUNDS)
        """Rounds in which the members have changed, as they would have been otherwise."""
        self._probed: _Round | None = None  # a usual round, when the links were last probed
        self._probed_s, self._doubt_s = -math.inf, _FIRST_DOUBT_S
        self._facts: UplinkFacts | None = None
        self._chokes = Chokes()
        self._has_changed = self._has_probes = False  # in the running round
        self._was_slow = False  # a link, since the last probes, or the exchanges before them
        self._is_one_unknown = (
            False  # An island that is lost during its probes returns without any.
        )
        self._asked_s, self._again_s = -math.inf, _FIRST_DOUBT_S

    def observe(
        self,
        status: JobStatus,
        figures: Figures,
        caps: Mapping[str, float] | None = None,
        *,
        is_probing: bool = False,
    ) -> UplinkFacts | None:
        """Returns None until the present islands have ended two rounds together, unless one has
        been expelled for its slow link.

        A round in which the members have changed does not count. One with probes counts as evidence
        of a slow link, whose bytes must explain its time, but is no reason for further probes.
        """
        self._has_probes |= is_probing
        members = set(status.members)
        peers = [peer for peer in status.peers if peer.info.id in members]
        islands = {peer.info.id: peer.info.island for peer in peers}
        reports = {peer.info.id: peer.report or Report() for peer in peers}
        names = frozenset(islands.values())
        if reports.keys() != self._reports.keys():
            self._has_changed = bool(self._reports)
            self._reports, self._facts = reports, None
            self._rounds.clear()
        elif all(one.round > self._reports[peer].round for peer, one in reports.items()):
            is_timed = all(1e-9 < one.exchange_s < 1e9 for one in reports.values())
            if is_timed and len(names) > 1 and not self._has_changed:
                last = _round_between(self._reports, reports, islands)
                self._evidence.append(replace(last, has_probes=self._has_probes))
                if not self._has_probes:
                    self._rounds.append(replace(last, has_joiner=len(peers) < len(status.peers)))
                up, down = bandwidths((peer.info for peer in peers), figures)
                self._is_one_unknown = 0 < len(up & down) < len(names)
            elif is_timed and len(names) > 1:
                up, down = bandwidths((peer.info for peer in peers), figures)
                if rates := (up & down).values():
                    last = _round_between(self._reports, reports, islands)
                    self._disturbed.append(last.at_rate(median(rates)))
            # A slow link also makes its island leave and return, so earlier rounds with it count.
            rounds = [one for one in self._evidence if one.sent_bytes.keys() == names][-_ROUNDS:]
            if len(rounds) >= _LEAST_ROUNDS:
                uplinks = tuple(_uplinks(peers, rounds, figures, caps or {}))
                self._facts = self._summed_up(uplinks, rounds, reports.values())
            self._reports, self._has_changed, self._has_probes = reports, False, is_probing
        return self._with_chokes(self._chokes.observe(status), names, caps or {}) or self._facts

    def _with_chokes(
        self, chokes: Sequence[Choke], members: frozenset[str], caps: Mapping[str, float]
    ) -> UplinkFacts | None:
        """Returns what rounds would be like with the choked islands, from those without them."""
        slow: list[Choke] = []
        rounds: list[_Round] = []
        for choke in sorted(chokes, key=lambda one: one.bytes_per_s):
            absent = {one.island for one in (*slow, choke)}
            without = [one for one in self._evidence if absent.isdisjoint(one.sent_bytes)]
            if not without:  # It may come back so soon that every round is disturbed.
                without = [one for one in self._disturbed if absent.isdisjoint(one.sent_bytes)]
            if without and SLOW_UPLINK_RATIO * choke.bytes_per_s * without[-1].s_per_byte <= 1:
                slow.append(choke)
                rounds = without[-_ROUNDS:]
        others = sorted(members - {one.island for one in slow})
        if not slow or len(others) < 2:
            return None
        sent_bytes = median_high(median_high(one.sent_bytes.values()) for one in rounds)
        usual = 1 / median(one.s_per_byte for one in rounds)
        uplinks = [Uplink(island=one, bytes_per_s=usual, sent_bytes=sent_bytes) for one in others]
        before = self._summed_up(tuple(uplinks), rounds, self._reports.values())
        # Each of n islands sends 2 (n - 1) / n updates. A slow one sums no part, and sends one.
        count = len(rounds[-1].sent_bytes)
        update_bytes = sent_bytes * count / (2 * (count - 1))
        # An island that is expelled again and again loses its work, however long the rounds are.
        is_futile = all(one.expulsions > 1 for one in slow)
        is_one_data_set = any(one.shares_data for one in self._reports.values())
        uplinks += [
            Uplink(
                island=one.island,
                bytes_per_s=one.bytes_per_s,
                sent_bytes=update_bytes,
                cap_bytes_per_s=caps.get(one.island, 0.0),
                share=0.0 if is_futile else 1 / (len(others) + len(slow)),
                shares_data=one.shares_data and is_one_data_set,
                expulsions=one.expulsions,
            )
            for one in slow
        ]
        longer_s = max(0.0, update_bytes / slow[0].bytes_per_s - before.exchange_s)
        return replace(
            before,
            uplinks=tuple(uplinks),
            exchange_s=before.exchange_s + longer_s,
            round_s=before.round_s + longer_s,
            wait_s=before.wait_s + longer_s,
            longest_steps_s=0.0 if is_futile else before.longest_steps_s,
            ops=min(one.exchanges for one in slow),
        )

    def take_probe(self, now_s: float, *, has_slow_uplink: bool) -> bool:
        """Returns whether all links should be probed now, and assumes that they then are."""
        if self._is_one_unknown and not self._has_probes and now_s >= self._asked_s + self._again_s:
            self._asked_s, self._again_s = now_s, min(2 * self._again_s, _LONGEST_DOUBT_S)
            self._is_one_unknown = False
            return True
        if len(self._rounds) < _ROUNDS:
            return False
        usual = sorted(self._rounds, key=lambda one: one.s_per_byte)[_ROUNDS // 2]
        if usual.has_joiner and (not self._probed or usual.s_per_byte < self._probed.s_per_byte):
            return False
        if (before := self._probed) is None:
            self._probed, self._probed_s = usual, now_s - _LEAST_INTERVAL_S
            return False
        change = usual.s_per_byte / before.s_per_byte
        self._was_slow |= has_slow_uplink
        is_slower = change >= _CHANGE and usual.exchange_s >= _LEAST_PROBED_S
        if change <= 1 / _CHANGE and not self._was_slow:
            self._probed = usual
            return False
        if is_slower or change <= 1 / _CHANGE:
            if now_s < self._probed_s + _LEAST_INTERVAL_S:
                return False
            self._doubt_s = _FIRST_DOUBT_S
        elif has_slow_uplink and now_s >= self._probed_s + self._doubt_s:
            self._doubt_s = min(2 * self._doubt_s, _LONGEST_DOUBT_S)
        else:
            return False
        self._probed, self._probed_s = usual, now_s
        self._was_slow = is_slower  # The figures are then out of date when the links recover.
        return True

    def _summed_up(
        self, uplinks: tuple[Uplink, ...], rounds: Sequence[_Round], reports: Collection[Report]
    ) -> UplinkFacts:
        slowest = min((uplink.bytes_per_s for uplink in uplinks), default=0.0)
        last, longest_steps_s = rounds[-1], 0.0
        # A job's first round closes with its first fragment.
        whole = [one for one in rounds if 2 * one.ops >= last.ops]
        usual = sorted(whole, key=lambda one: one.exchange_s)[(len(whole) - 1) // 2]
        # Probes slow an exchange down, so then only the time counts that its bytes need.
        bytes_s = max((one.sent_bytes / one.bytes_per_s for one in uplinks), default=0.0)
        probes_s = max(0.0, usual.exchange_s - bytes_s) if usual.has_probes else 0.0
        waited_for_probes_s = min(probes_s, usual.wait_s)
        if last.steps and last.job_steps > 0:
            total = max(one.total_steps for one in reports)
            length = run_length(total, max(one.job_steps for one in reports))
            step_s = min(one.steps_s / one.job_steps for one in rounds if one.job_steps > 0)
            longest_steps_s = step_s * max(last.steps, longest_round(length))
        return UplinkFacts(
            uplinks=uplinks,
            best_bytes_per_s=max(slowest, self._facts.best_bytes_per_s if self._facts else 0.0),
            exchange_s=usual.exchange_s - probes_s,
            round_s=usual.round_s - waited_for_probes_s,
            wait_s=usual.wait_s - waited_for_probes_s,
            steps=last.steps,
            longest_steps_s=longest_steps_s,
            ops=sum(one.ops for one in self._evidence if one.has_islands_of(last)),
            least_islands=max(one.least_islands for one in reports),
        )


def _uplinks(
    peers: Sequence[PeerStatus],
    rounds: Sequence[_Round],
    figures: Figures,
    caps: Mapping[str, float],
) -> Iterator[Uplink]:
    """A link is as fast as its best link, in the slower direction. A probe gets only a share of a
    busy link, so it is also at least as fast as the exchanges show.

    Exchanges may leave an island time to probe only one partner, and that may be the slow one. So
    a direction can be slow only by the figures of two, unless the job has no more.
    """
    islands = {peer.info.id: peer.info.island for peer in peers}
    rtt_s: dict[str, float] = {}
    pairs: set[tuple[str, str]] = set()
    for (one, other), link in figures.items():
        if one in islands and other in islands:
            pairs.add((islands[one], islands[other]))
            rtt_s[islands[one]] = min(rtt_s.get(islands[one], math.inf), link.rtt_s)
    up, down = bandwidths((peer.info for peer in peers), figures)
    work = {name: max(one.shares[name] for one in rounds) for name in rounds[-1].shares}
    receivers = Counter(one for one, other in pairs if one != other)
    senders = Counter(other for one, other in pairs if one != other)
    least_partners = min(2, len(work) - 1)
    for name in sorted(up & down):
        directions = (up[name], receivers[name]), (down[name], senders[name])
        known = [rate for rate, partners in directions if partners >= least_partners]
        probed = min(known, default=max(up[name], down[name]))
        shown = median_low(one.sent_bytes[name] / one.exchange_s for one in rounds)
        own = [peer.report or Report() for peer in peers if peer.info.island == name]
        yield Uplink(
            island=name,
            bytes_per_s=max(probed, shown),
            sent_bytes=median_high(one.sent_bytes[name] for one in rounds),
            rtt_s=rtt_s[name],
            cap_bytes_per_s=caps.get(name, 0.0),
            share=work[name] or 1 / len(work),
            shares_data=all(report.shares_data for report in own),
        )


def _round_between(
    before: Mapping[PeerId, Report], after: Mapping[PeerId, Report], islands: Mapping[PeerId, str]
) -> _Round:
    sent_bytes = dict.fromkeys(islands.values(), 0.0)
    exchange_s = dict.fromkeys(islands.values(), 0.0)
    tokens = dict.fromkeys(islands.values(), 0)
    waits_s, steps_s, job_steps, ops = [], [], [], []
    for peer, report in after.items():
        name, last = islands[peer], before[peer]
        count = report.round - last.round
        waited_s = (report.spent_waiting_s - last.spent_waiting_s) / count
        waits_s.append(waited_s if tells_time(report) else report.sync_s)
        steps_s.append((report.spent_steps_s - last.spent_steps_s) / count)
        job_steps.append((report.job_steps - last.job_steps) / count)
        ops.append(len(report.exchanges_s))
        sent_bytes[name] += max(0, report.sent_bytes - last.sent_bytes) / count
        exchange_s[name] = max(exchange_s[name], report.exchange_s)
        tokens[name] += max(0, report.tokens - last.tokens)
    return _Round(
        exchange_s=min(exchange_s.values()),  # The island that came last has waited for no other.
        round_s=median(one.round_s for one in after.values()),
        wait_s=min(waits_s),
        steps=max(one.chosen_steps for one in after.values()),
        job_steps=min(job_steps),
        steps_s=max(steps_s),
        ops=min(ops),
        sent_bytes=sent_bytes,
        shares={name: own / max(1, sum(tokens.values())) for name, own in tokens.items()},
    )
