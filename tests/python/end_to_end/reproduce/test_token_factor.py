"""The token factor and its law, on curves whose answer is known."""

from __future__ import annotations

import json
import math
import random
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from statistics import geometric_mean

import cells
import pytest
from factor import Factor, Law, Point, Run, fit, token_factor

from atoll.methods.auto import token_factor as shipped
from atoll.methods.planning import loss_cost


def site_of(*losses: float) -> list[Run]:
    return [Run(tokens=100 * 2**at, loss=loss) for at, loss in enumerate(losses)]


@pytest.mark.parametrize("seed", range(5))
def test_the_factor_is_exact_on_a_power_law_with_a_floor(seed: int) -> None:
    draw = random.Random(seed).uniform
    floor, power, factor = draw(0, 3), draw(0.1, 1), draw(1, 8)
    site = site_of(*(floor + 30 / (100 * 2**at) ** power for at in range(5)))
    islands = Run(tokens=1600, loss=floor + 30 / (1600 / factor) ** power)
    assert token_factor(islands, site) == Factor(value=pytest.approx(factor))


@pytest.mark.parametrize(
    ("losses", "loss", "expected"),
    [
        ((4, 3), 3.5, Factor(value=8 / math.sqrt(2))),
        ((4, 3, 2), 2.5, Factor(value=4 / math.sqrt(2))),
        ((4, 3), 4, Factor(value=8)),
        ((4, 3), 3, Factor(value=4)),
        ((4, 3), 4.01, Factor(value=8, bound="above")),
        ((4, 3), math.inf, Factor(value=8, bound="above")),
        ((4, 3), 2.99, Factor(value=4, bound="below")),
        ((math.inf, 3), 3.5, Factor(value=4, bound="above")),
        ((math.inf, 4, 3), 3.5, Factor(value=4 / math.sqrt(2))),
        ((3.9, 4, 3), 3.5, Factor(value=4 / math.sqrt(2))),
        ((4, 3, 3.8, 2), 3.5, Factor(value=8 / math.sqrt(2))),
    ],
)
def test_the_shortest_run_that_reaches_the_loss_counts_and_nothing_is_extrapolated(
    losses: tuple[float, ...], loss: float, expected: Factor
) -> None:
    found = token_factor(Run(tokens=800, loss=loss), site_of(*losses))
    assert found == replace(expected, value=pytest.approx(expected.value))


@pytest.mark.parametrize("seed", range(5))
def test_a_higher_loss_never_has_a_lower_factor(seed: int) -> None:
    draw = random.Random(seed).gauss
    site = site_of(*(5 - at / 2 + draw(0, 0.4) for at in range(6)))
    factors = [token_factor(Run(tokens=1600, loss=at / 50), site).value for at in range(50, 350)]
    assert all(a <= b * (1 + 1e-9) for a, b in pairwise(factors))


@pytest.mark.parametrize("site", [[], site_of(4, 3, 2)[::2], site_of(4, 3)[::-1]])
def test_runs_of_other_lengths_are_refused(site: list[Run]) -> None:
    with pytest.raises(ValueError, match="must double"):
        token_factor(Run(tokens=800, loss=3), site)


def points_of(scale: float, decay: float, growth: float, *counts: int) -> list[Point]:
    return [
        Point(rounds=rounds, islands=n, factor=1 + scale * (n / 4) ** growth / rounds**decay)
        for rounds in (20, 70, 270, 4000)
        for n in counts
    ]


@pytest.mark.parametrize("seed", range(3))
def test_the_fit_finds_the_law_that_made_the_points(seed: int) -> None:
    draw = random.Random(seed).uniform
    values = draw(2, 30), draw(0.2, 0.9), draw(0, 1.5)
    law = fit(points_of(*values, 2, 4, 8))
    assert (law.scale, law.decay, law.growth) == pytest.approx(values, rel=1e-3)


def test_a_given_decay_stays_and_a_factor_below_one_is_fitted_too() -> None:
    points = [*points_of(6.6, 0.5, 0, 4), Point(rounds=4000, islands=4, factor=0.98)]
    law = fit(points, decay=0.5)
    assert (law.decay, law.growth) == (0.5, None)
    assert 6.4 < law.scale < 6.6


def test_a_law_covers_other_numbers_of_islands_only_if_it_has_seen_several() -> None:
    eight = Point(rounds=100, islands=8, factor=2)
    assert not fit(points_of(6.6, 0.5, 1, 4)).covers(eight)
    assert fit(points_of(6.6, 0.5, 1, 2, 4)).covers(eight)
    assert Law(scale=6, decay=0.5, islands=4, growth=1).error(eight) == pytest.approx(0.1)


def test_points_that_leave_nothing_to_check_give_no_law() -> None:
    points = points_of(6.6, 0.5, 0, 4)
    assert fit([]) is fit(points[:1], decay=0.5) is fit(points[:2]) is fit(points[:1] * 5) is None
    assert fit(points[:2], decay=0.5).scale == pytest.approx(6.6, rel=1e-3)


def test_the_shipped_law_is_that_of_the_stored_jobs() -> None:
    files = (Path(__file__).parents[4] / "docs/results").glob("factor-*.jsonl")
    known = cells.Strongest(
        json.loads(line) for one in files for line in one.read_text().splitlines()
    )
    points = {}
    for cell in cells.CELLS:
        if seeds := known.seeds_of(cell)[0]:
            factor = geometric_mean(one.factor.value for one in seeds)
            points[cell] = Point(rounds=seeds[0].rounds, islands=cell.islands, factor=factor)
    for one in points.values():
        slowest = loss_cost.auto_cost(islands=one.islands, rounds=one.rounds).high
        assert one.factor <= loss_cost.tokens_for_loss(slowest)
    law = fit([one for cell, one in points.items() if cell.is_fitted])
    assert law.decay == pytest.approx(shipped.DECAY, abs=0.005)
    assert law.scale == pytest.approx(shipped.SCALE, abs=0.05)
    ratios = [one.factor / shipped.token_factor(one.rounds, one.islands) for one in points.values()]
    assert max(max(one, 1 / one) for one in ratios) == pytest.approx(1 + shipped.ERROR, abs=0.01)
    rounds = sorted(one.rounds for one in points.values())
    assert (rounds[0], rounds[-1]) == shipped.MEASURED_ROUNDS
    assert {one.islands for one in points.values()} == {*shipped.MEASURED_ISLANDS}
