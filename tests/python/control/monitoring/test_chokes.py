"""Sites that are expelled before they end a round: a thin uplink is drained, and an outage is not.

The site's counters pass through `FullUplink`, as they do on their way into its heartbeats.
"""

import itertools
import random
from dataclasses import replace

import pytest
from fake_job import job_status

from atoll.control.membership.events import Departed, PeerStatus
from atoll.control.membership.link_loads import FullUplink, LinkCounts
from atoll.control.membership.messages import Departure, LinkFigures, PeerInfo, Report
from atoll.control.monitoring.health import Health
from atoll.control.monitoring.phrases import JOB

SITE = "attic"
LINE, THIN = 470e3, 23e3  # bytes a second
TICK_S, STEPS, STEPS_S, EXCHANGE_S = 0.25, 8, 8.0, 4.0


class Job:
    """The other sites have good links, and end a round when the test says so."""

    def __init__(self, sites=8, *, shares_data=True, least_islands=0):
        self.health, self._now_s = Health(), 1.8e9
        self._others = [self._info(bytes([n]), f"site-{n}") for n in range(sites - 1)]
        self._report = Report(
            spent_joining_s=1.0, total_steps=200, shares_data=True, least_islands=least_islands
        )
        self._own = Report(phase="exchanging", shares_data=shares_data)
        self._ids, self._departed = itertools.count(100), {}
        self._uplink, self._heard = FullUplink(), {}
        self.join()

    @staticmethod
    def _info(peer, island):
        return PeerInfo(id=peer, island=island, order=peer[0], endpoints=())

    def join(self):
        self._site = self._info(bytes([next(self._ids)]), SITE)
        self._acked = [0] * len(self._others)
        self.send(0, 2, busy=0)

    def expel(self):
        self._site = None
        self._departed = {SITE: Departed(reason=Departure.SILENT, message="", at_s=self._now_s)}
        self._show()

    def send(self, bytes_per_s, seconds, *, busy=None, is_heard=True):
        """The site has a backlog on `busy` of its links, or on all."""
        busy = len(self._acked) if busy is None else busy
        for _ in range(round(seconds / TICK_S)):
            self._now_s += TICK_S
            for link in range(busy):
                self._acked[link] += round(bytes_per_s * TICK_S / busy)
            counts = {
                bytes([link]): LinkCounts(
                    acked_bytes=acked,
                    unacked_bytes=10**6 if link < busy else 0,
                    sending_s=0.0,
                    rtt_s=0.08,
                )
                for link, acked in enumerate(self._acked)
            }
            self._uplink.observe(counts, self._now_s)
            if is_heard:
                self._heard = {"full_s": self._uplink.seconds, "full_bytes": self._uplink.bytes}
            self._show()

    def end_rounds(self, count):
        for _ in range(count):
            self.send(0, STEPS_S, busy=0)
            last = self._report
            self._report = replace(
                last,
                round=last.round + 1,
                job_steps=last.job_steps + STEPS,
                round_s=STEPS_S,
                exchange_s=EXCHANGE_S,
                exchanges_s=(0.25,) * 16,
                chosen_steps=STEPS,
                sent_bytes=last.sent_bytes + 1_500_000,
                spent_steps_s=last.spent_steps_s + STEPS_S,
            )
            self._own = replace(self._report, shares_data=self._own.shares_data)
            self.send(0, 1, busy=0)

    def stay(self, bytes_per_s, seconds=15, **options):
        """The site is expelled in an exchange, and returns after the others' fourth round."""
        self.send(bytes_per_s, seconds, **options)
        self.expel()
        self.end_rounds(4)
        self.join()

    def _show(self):
        state = {"state": "member", "heard_ago_s": 0, "connected": True}
        peers = [PeerStatus(info=info, report=self._report, **state) for info in self._others]
        if self._site is not None:
            peers.append(PeerStatus(info=self._site, report=self._own, **state, **self._heard))
        status = job_status(*peers, round=self._report.round, departed=self._departed)
        self.health.observe(status, self._now_s)

    @property
    def advice(self):
        return [one.advice for one in self.health.verdict.findings if one.kind == "line"]

    def drained(self, hosts=()):
        return self.health.islands_to_drain(hosts)


def test_a_site_is_drained_while_it_is_away_after_a_slow_and_an_interrupted_exchange():
    job = Job()
    job.send(THIN, 16)
    job.end_rounds(1)
    job.expel()
    job.end_rounds(4)
    assert [*job.drained()] == [SITE]
    assert job.drained()[SITE].startswith("--drain-slow: its link has 0.18 Mbit/s")
    needed_mbit = float(job.drained()[SITE].rpartition("it would need ")[2].split()[0])
    assert 8e-6 * THIN < needed_mbit < 8e-6 * LINE


@pytest.mark.parametrize("is_heard", [True, False], ids=["heard", "heard only after its return"])
def test_one_interrupted_exchange_gives_the_advice_and_the_next_one_is_cut_short(is_heard):
    job = Job()
    job.stay(THIN, is_heard=is_heard)
    job.send(0, 10, busy=0)
    assert [one.partition("  #")[0] for one in job.advice] == [f"atoll drain {JOB}{SITE}"]
    assert not job.drained()
    job.send(THIN, 8)
    assert [*job.drained()] == [SITE]


def test_the_next_expulsion_counts_although_no_heartbeat_has_got_through():
    job = Job()
    job.stay(THIN)
    job.expel()
    job.end_rounds(2)
    assert [*job.drained()] == [SITE]


def test_a_site_that_is_back_within_every_round_is_drained_too():
    job = Job()
    figures = LinkFigures(rate_bytes_per_s=LINE, rtt_s=0.08)
    pairs = itertools.permutations((bytes([n]) for n in range(7)), 2)
    job.health.probed.observe(dict.fromkeys(pairs, figures), 1)
    job.send(THIN, 15)
    job.expel()
    job.end_rounds(1)
    job.join()
    job.send(THIN, 15)
    job.expel()
    job.send(0, 10, busy=0)
    assert [*job.drained()] == [SITE]


def test_a_site_whose_link_has_recovered_is_forgiven():
    job = Job()
    job.stay(THIN)
    job.send(LINE, 8)
    assert not job.drained()
    job.end_rounds(2)
    assert not job.advice
    job.stay(THIN)
    assert not job.drained()


@pytest.mark.parametrize("seed", range(10))
def test_a_normal_link_that_flaps_is_never_named(seed):
    draw, job = random.Random(seed), Job()
    for _ in range(4):
        for _ in range(draw.randrange(1, 12)):
            job.send(LINE, draw.choice([0.25, 0.5, 1, 6]))
            job.send(0, draw.choice([2, 3, 8]))
        job.stay(0, 6)
        assert not job.advice


@pytest.mark.parametrize(
    ("options", "busy", "hosts"),
    [
        ({}, 1, ()),
        ({}, 3, ()),
        ({"shares_data": False}, None, ()),
        ({}, None, {SITE}),
        ({"least_islands": 8}, None, ()),
        ({"sites": 2}, None, ()),
    ],
    ids=["a probe alone", "slow receivers", "private", "a host", "the floor", "one of two"],
)
def test_these_are_never_drained(options, busy, hosts):
    job = Job(**options)
    for _ in range(3):
        job.stay(THIN, busy=busy)
        assert not job.drained(hosts)
