"""Checks the goodput formulas against a simulation, invariants and published curves."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np
import pytest
from goodput_twin import useful_share
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.methods.planning.goodput import ROUNDS, FailureModel, Goodput, best, goodput

YEAR_S = 365 * 86_400.0
PUBLISHED = Path(__file__).with_name("published_goodput.json")


def predicted(
    rounds: str, steps: list[float], faults: FailureModel, every: int, wait_s: float
) -> Goodput:
    return goodput(rounds, np.array(steps), faults, every=every, wait_s=wait_s)


@pytest.mark.full
@settings(max_examples=40, deadline=None, derandomize=True)
@given(
    rounds=st.sampled_from(ROUNDS),
    steps=st.lists(st.sampled_from([1.0, 1.5, 2.0, 4.0]), min_size=1, max_size=6),
    mtbf_rounds=st.floats(30, 200),
    away=st.floats(0.0, 0.4),
    pause=st.floats(0, 0.02),
    wait=st.floats(0, 0.5),
    every=st.integers(1, 50),
)
def test_the_formula_matches_a_simulation(rounds, steps, mtbf_rounds, away, pause, wait, every):
    round_s = every * max(steps)
    mtbf_s = mtbf_rounds * round_s
    faults = FailureModel(
        mtbf_s=mtbf_s, restart_s=away * mtbf_s, pause_s=pause * mtbf_s / len(steps)
    )
    wait_s = wait * round_s
    prediction = predicted(rounds, steps, faults, every, wait_s)
    simulated = useful_share(rounds, steps, faults, every=every, wait_s=wait_s, lives=400, seed=1)
    assert prediction.goodput == pytest.approx(simulated, abs=0.025)


@pytest.mark.parametrize("rounds", ROUNDS)
def test_the_shares_add_up_to_all_of_the_time(rounds):
    faults = FailureModel(mtbf_s=3600, restart_s=600, pause_s=5)
    prediction = predicted(rounds, [1, 2, 2, 5], faults, 100, 30)
    shares = (
        prediction.goodput,
        prediction.away,
        prediction.paused,
        prediction.waiting,
        prediction.lost,
    )
    assert sum(shares) == pytest.approx(1)
    assert min(shares) >= 0
    assert prediction.away == pytest.approx(1 / 7)


@pytest.mark.parametrize("rounds", ROUNDS)
def test_equal_islands_without_failures_waste_nothing(rounds):
    faults = FailureModel(mtbf_s=math.inf, restart_s=600, pause_s=5)
    assert predicted(rounds, [2.0] * 4, faults, 100, 0) == Goodput(
        goodput=1, away=0, paused=0, waiting=0, lost=0
    )


def test_only_quorum_rounds_do_not_wait_for_a_slow_island():
    faults = FailureModel(mtbf_s=math.inf, restart_s=0, pause_s=0)
    prediction = [predicted(rounds, [1, 1, 2, 1], faults, 10, 0).goodput for rounds in ROUNDS]
    assert prediction == pytest.approx([5 / 8, 5 / 8, 5 / 8, 1])


def test_the_formula_scales_to_ten_thousand_speeds():
    steps = np.linspace(1, 2, 10_000)
    faults = FailureModel(mtbf_s=21_600, restart_s=180, pause_s=0.3)
    prediction = {rounds: goodput(rounds, steps, faults, every=100, wait_s=1) for rounds in ROUNDS}
    assert prediction["quorum"].goodput > 0.98 > 0.75 > prediction["blocking"].goodput


def test_the_best_rounds_are_the_first_good_enough_or_else_the_highest():
    def with_goodput(*shares):
        return {
            rounds: Goodput(goodput=share, away=0, paused=0, waiting=1 - share, lost=0)
            for rounds, share in zip(ROUNDS, shares, strict=True)
        }

    assert best(with_goodput(0.96, 0.97, 0.98, 0.99), 0.95)[0] == "data-parallel"
    assert best(with_goodput(0.5, 0.9, 0.96, 0.99), 0.95)[0] == "overlapped"
    assert best(with_goodput(0.5, 0.9, 0.8, 0.7), 0.95)[0] == "blocking"


def test_the_prediction_matches_the_published_curves():
    """Two numbers are fitted: an island's restart, and the pause of elastic data parallelism."""
    published = json.loads(PUBLISHED.read_text())
    curves = zip(
        published["chips"],
        published["elastic data parallelism"],
        published["decoupled"],
        strict=True,
    )
    for chips, elastic, decoupled in curves:
        faults = FailureModel(mtbf_s=8 * YEAR_S / chips, **published["fitted"])
        one = predicted("data-parallel", [1.0] * 8, faults, 1, 0)
        other = predicted("quorum", [1.0] * 8, faults, 1, 0)
        assert one.goodput == pytest.approx(elastic, abs=0.045)
        assert other.goodput == pytest.approx(decoupled, abs=0.015)
