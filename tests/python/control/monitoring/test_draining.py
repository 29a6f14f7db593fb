"""Whether draining a slow link's island pays, against a modelled run with it and without it."""

import math
import random
from dataclasses import dataclass, replace
from itertools import permutations

import pytest
from fake_job import job_status

from atoll.control.membership.events import PeerStatus
from atoll.control.membership.messages import LinkFigures, PeerInfo, Report
from atoll.control.monitoring.health import Health
from atoll.methods.auto import recipe

BYTES, RTT_S, FRAGMENTS = 3e6, 0.08, 4
SLOW = "site-0"


@dataclass(frozen=True, kw_only=True)
class Run:
    """The first site has a part of the others' bandwidth. `Auto` chooses the rounds, or they are
    `fixed` and wait for their exchange. A step takes `alone_s` at one site."""

    sites: int = 5
    mbit: float = 15
    part: float = 0.05
    alone_s: float = 6.0
    steps: int = 120
    fixed: int = 0

    @property
    def exchange_s(self):
        return BYTES / (125e3 * self.mbit * self.part) + 2 * RTT_S

    def rounds(self):
        """Yields each round's steps, and its seconds of steps and of waiting."""
        step_s, done = self.alone_s / self.sites, 0
        while done < self.steps:
            now = recipe.Situation(
                islands=self.sites,
                step=done,
                total_steps=self.steps,
                exchange_steps=self.exchange_s / step_s,
                step_s=step_s,
                largest=1 / FRAGMENTS,
            )
            steps = self.fixed or recipe.round_steps(now)
            delay = 0 if self.fixed else recipe.delay_steps(now, steps)
            yield steps, steps * step_s, recipe.waited_steps(now, steps, delay) * step_s
            done += steps

    @property
    def step_s(self):
        """The mean time of a step."""
        steps, steps_s, waits_s = map(sum, zip(*self.rounds(), strict=True))
        return (steps_s + waits_s) / steps

    @property
    def without(self):
        return replace(self, sites=self.sites - 1, part=1.0)


def watch(run, *, probed=None, slowed=0.0, ops=FRAGMENTS, stuck="", first_bytes=0, **fields):
    """Yields the coordinator's `Health` after each round. Probes add `slowed` exchanges to it, and
    `first_bytes` to the first round. The site that is `stuck` has probed only the slow one."""
    health, now_s, rounds = Health(), 1.8e9, [*run.rounds()]
    infos = [
        PeerInfo(id=bytes([n]), island=f"site-{n}", order=n, endpoints=()) for n in range(run.sites)
    ]
    health.is_probing, part = bool(slowed), probed or run.part
    health.probed.figures = {
        (one.id, other.id): LinkFigures(
            rate_bytes_per_s=125e3 * run.mbit * (part if one.island in (SLOW, stuck) else 1),
            rtt_s=RTT_S,
        )
        for one, other in permutations(infos, 2)
        if one.island != stuck or other.island == SLOW
    }
    fields = {"shares_data": True} | fields
    report = Report(phase="training", spent_joining_s=1.0, total_steps=run.steps, **fields)

    def show(report, at_s):
        states = {"state": "member", "heard_ago_s": 0, "connected": True, "report": report}
        health.observe(job_status(*(PeerStatus(info=info, **states) for info in infos)), at_s)

    show(report, now_s)
    for steps, steps_s, wait_s in rounds:
        exchanged = 1.0 if report.round or run.fixed else 1 / FRAGMENTS  # of the model
        probes_s = run.exchange_s * slowed * exchanged
        wait_s += probes_s
        report = replace(
            report,
            round=report.round + 1,
            job_steps=report.job_steps + steps,
            tokens=report.tokens + steps,
            round_s=steps_s + wait_s,
            exchange_s=run.exchange_s * exchanged + probes_s,
            exchanges_s=(1.0,) * math.ceil(ops * exchanged),
            chosen_steps=0 if run.fixed else steps,
            sent_bytes=int((report.sent_bytes or first_bytes) + BYTES * exchanged),
            spent_steps_s=report.spent_steps_s + steps_s,
            spent_waiting_s=report.spent_waiting_s + wait_s,
        )
        now_s += report.round_s + 11
        for at_s in (now_s - 11, now_s):  # A finding must last for 10 s.
            show(report, at_s)
        yield health


def is_advised(health):
    return any("atoll drain" in finding.advice for finding in health.verdict.findings)


def drained(run, *, hosts=(), **options):
    """Returns the round after which the job drains by itself, or infinity, and its reasons."""
    found = (health.islands_to_drain(hosts) for health in watch(run, **options))
    return next(((at, one) for at, one in enumerate(found, start=1) if one), (math.inf, {}))


@pytest.mark.parametrize("seed", range(60))
def test_the_advice_comes_within_two_rounds_and_only_if_it_pays(seed):
    draw = random.Random(seed)
    run = Run(
        sites=draw.choice([3, 4, 8]),
        mbit=draw.choice([5, 15, 100]),
        part=draw.choice([0.02, 0.05, 0.2, 0.5]),
        alone_s=draw.choice([2.0, 6.0, 30.0]),
        steps=draw.choice([120, 400, 3000]),
        fixed=draw.choice([0, 0, 20]),
    )
    rounds = watch(run, slowed=draw.choice([0.0, 1.0]))
    advice = [is_advised(health) for health, _ in zip(rounds, range(12), strict=False)]
    sooner = run.step_s / run.without.step_s
    assert sooner > 1 or not any(advice), run
    assert sooner < 1.5 or run.part > 0.25 or all(advice[1:]), run


def test_the_reason_names_a_bandwidth_with_which_the_site_would_pay():
    at, reasons = drained(Run(), slowed=1.0)
    assert (at, [*reasons]) == (2, [SLOW])
    assert reasons[SLOW].startswith("--drain-slow: its link has 0.75 Mbit/s, and the job trains")
    needed = float(reasons[SLOW].rpartition("it would need ")[2].split()[0])
    assert Run(part=needed / 15).step_s == pytest.approx(Run().without.step_s, rel=0.25)
    assert drained(Run(part=needed / 15))[0] == math.inf


def test_a_site_that_has_probed_only_the_slow_one_is_not_taken_for_slow():
    at, reasons = drained(Run(), stuck="site-1", hosts={"site-1"})
    assert (at, [*reasons]) == (2, [SLOW])


def test_what_else_the_first_round_has_sent_does_not_make_the_slow_link_seem_faster():
    at, reasons = drained(Run(), slowed=1.0, first_bytes=4 * BYTES / FRAGMENTS)
    assert at == 2
    assert reasons[SLOW].startswith("--drain-slow: its link has 0.75 Mbit/s")


def test_the_job_waits_for_several_fragments():
    assert drained(Run(), ops=1)[0] == 4


@pytest.mark.parametrize(
    ("run", "options"),
    [
        (Run(part=1.0), {"probed": 0.01}),
        (Run(), {"shares_data": False}),
        (Run(), {"hosts": {SLOW}}),
        (Run(), {"least_islands": 5}),
        (Run(sites=2), {}),
        (Run(steps=3000), {}),
    ],
    ids=["a probe alone", "private", "a host", "the floor", "one of two", "long rounds hide it"],
)
def test_these_are_never_drained(run, options):
    assert drained(run, **options)[0] == math.inf
