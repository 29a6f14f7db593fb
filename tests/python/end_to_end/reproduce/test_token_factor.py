"""The token factor and its law, on curves whose answer is known."""

from __future__ import annotations

import json
import math
import random
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from statistics import geometric_mean

import cells
import larger
import pytest
from factor import Factor, Run, times_sooner, token_factor

from atoll.methods.auto import token_factor as shipped
from atoll.methods.planning import loss_cost

ROOT = Path(__file__).parents[4]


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


def stored(study: str) -> list[dict]:
    files = (ROOT / "bench/results/studies").glob(f"{study}-*.jsonl")
    return [json.loads(line) for one in files for line in one.read_text().splitlines()]


def test_the_shipped_law_is_that_of_the_stored_jobs() -> None:
    large, known = larger.outcomes(stored("larger")), cells.Results(stored("factor"))
    assert len(large) == 2
    assert larger.fitted_scale(large) == pytest.approx(shipped.SCALE, abs=0.05)
    points = [(one.rounds, larger.ISLANDS, one.factor) for one in large]
    for cell in cells.CELLS:
        seeds = known.seeds_of(cell)
        factor = geometric_mean(one.factor.value for one in seeds)
        points.append((seeds[0].rounds, cell.islands, factor))
    for rounds, islands, factor in points:
        cost = loss_cost.auto_cost(islands=islands, rounds=rounds)
        assert loss_cost.tokens_for_loss(cost.low) <= factor <= loss_cost.tokens_for_loss(cost.high)
    ratios = [factor / shipped.token_factor(rounds, islands) for rounds, islands, factor in points]
    assert max(max(one, 1 / one) for one in ratios) == pytest.approx(1 + shipped.ERROR, abs=0.01)
    assert (min(points)[0], max(points)[0]) == shipped.MEASURED_ROUNDS
    assert {islands for _, islands, _ in points} == {*shipped.MEASURED_ISLANDS}


@pytest.mark.parametrize("cell", cells.UNSEEN, ids=lambda cell: cell.name)
def test_the_law_predicts_jobs_that_it_was_not_fitted_on(cell: cells.Cell) -> None:
    seeds = cells.Results(stored("factor")).seeds_of(cell)
    assert len(seeds) == 3
    assert not any(one.factor.bound for one in seeds)
    measured = geometric_mean(one.factor.value for one in seeds)
    ratio = measured / shipped.token_factor(seeds[0].rounds, cell.islands)
    assert max(ratio, 1 / ratio) <= 1 + cells.UNSEEN_MISS


def test_the_readmes_forecast_and_its_table_are_those_of_the_stored_jobs() -> None:
    results = stored("larger")
    assert larger.table(results) in (ROOT / "bench/results/studies.md").read_text()
    slow, fast = (times_sooner(4, one.factor, one.waiting) for one in larger.outcomes(results))
    assert f"{slow:.1f} to {fast:.1f} times sooner" in (ROOT / "README.md").read_text()


@pytest.mark.parametrize("worth", [0.9, 1.1])
@pytest.mark.parametrize("lengths", [1, 3])
def test_the_larger_site_takes_the_long_warm_up_if_that_helps(worth: float, lengths: int) -> None:
    def trained(trial) -> dict:
        steps = trial.scale.steps / (1.2 if trial.arm.islands > 1 else 1)
        steps *= worth if trial.scale.model == larger.LONG_WARM_UP.scale.model else 1
        curve = [[0, 0, 10 - math.log(steps)]]
        return {"trial": asdict(trial), "curve": curve, "rounds": 100, "passes": 0.9}

    unrun = [larger.LONG_WARM_UP.alone(one, larger.LR, 0) for one in larger.LENGTHS[lengths:]]
    results = [trained(one) for one in larger.TRIALS if one not in unrun]
    assert larger.missing(results) == unrun
    factors = [one.factor for one in larger.outcomes(results)]
    assert factors == pytest.approx([1.2 * max(1, worth)] * 2)
