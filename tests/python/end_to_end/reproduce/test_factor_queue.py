"""The study `factor` asks for the right jobs and reports them. A formula replaces training."""

from __future__ import annotations

import asyncio
import json
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from typing import Any

import pytest
from backlog import work_off
from cells import CELLS, SHORTEST_STEPS, Cell, Results, missing
from factor_tables import tables, time_table
from studies import Trial

Result = dict[str, Any]
Truth = Callable[[Trial], float]
SHORT = CELLS[0]
MIDDLE, LONG = (replace(SHORT, steps=steps) for steps in (2400, 9600))


def rounds_of(trial: Trial) -> int:
    return int(trial.scale.steps // max(1, trial.arm.options.get("exchange_steps", 30)))


def law(trial: Trial) -> float:
    return 1 + 6.6 * trial.arm.islands / 4 / math.sqrt(rounds_of(trial))


def trained(trial: Trial, factor: Truth = law) -> Result:
    """The best learning rate is 0.004, 0.016 diverges, and each seed has its own floor."""
    steps = trial.scale.steps / (factor(trial) if trial.arm.islands > 1 else 1)
    loss = 2 + trial.seed / 10 + 20 / math.sqrt(steps) + abs(math.log2(trial.lr / 0.004)) / 10
    curve = [[trial.scale.steps * trial.scale.batch, 0, loss if trial.lr < 0.016 else math.nan]]
    result = {"trial": asdict(trial), "curve": curve, "rounds": rounds_of(trial), "passes": 0.5}
    result["waited"] = trial.scale.steps / 20
    return json.loads(json.dumps(result))


def finished(cells: Sequence[Cell], factor: Truth = law) -> list[Result]:
    results: list[Result] = []
    while trials := missing(cells, results):
        results += [trained(one, factor) for one in trials]
    return results


def test_the_cells_cover_what_the_law_must_hold_for() -> None:
    assert len({one.name for one in CELLS}) == len(CELLS) == 16
    assert {one.islands for one in CELLS} == {2, 4, 8}
    assert {one.task.name for one in CELLS} >= {"base", "wide", "batch", "muon", "sections"}
    assert any(one.apart for one in CELLS)
    rounds = sorted(rounds_of(one.trial(0.01, 0)) for one in CELLS)
    assert rounds[0] <= 20 < 4000 <= rounds[-1]
    for cell in CELLS:
        assert cell.steps <= cell.task.scale.steps
        assert math.log2(cell.steps / SHORTEST_STEPS).is_integer()
        assert math.log2(cell.task.scale.steps / SHORTEST_STEPS).is_integer()


def test_islands_take_the_sites_best_learning_rate_and_the_site_runs_only_what_is_needed() -> None:
    trials = [one["trial"] for one in finished([LONG])]
    islands = [(one["lr"], one["seed"]) for one in trials if one["arm"]["islands"] > 1]
    assert islands == [(0.004, 0), (0.004, 1), (0.004, 2)]
    assert {one["scale"]["steps"] for one in trials} == {2400, 4800, 9600}
    assert {one["lr"] for one in trials if one["seed"]} == {0.004}


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(3))
def test_an_interrupted_queue_continues_with_the_jobs_that_are_left(seed: int) -> None:
    whole = finished([SHORT, MIDDLE])
    results = random.Random(seed).sample(whole, len(whole) // 2)
    while trials := missing([SHORT, MIDDLE], results):
        results += map(trained, trials)
    assert sorted(map(json.dumps, results)) == sorted(map(json.dumps, whole))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("factor", "shown"), [(1.7, "1.70"), (0.8, "0.80"), (50, "above 8.00"), (0.01, "below 0.03")]
)
def test_a_loss_beyond_the_sites_lengths_gives_a_bound(factor: float, shown: str) -> None:
    text = tables([SHORT], finished([SHORT], lambda _: factor))
    assert f"| {shown} | {shown} to {shown} |" in text


@pytest.mark.integration
def test_the_time_is_against_the_sites_best_batch_and_counts_all_costs() -> None:
    """In `trained` only steps count, so a quarter of the batch needs a quarter of the tokens."""
    cell = replace(SHORT, batches=(8, 4))
    results = finished([cell], lambda _: 1.25)
    assert f"| {cell.name} | 4 | 5.00 | 5.0 % | 0.6 |" in time_table([cell], results)
    assert cell.name not in time_table([cell], results[:-1])


def test_the_site_gets_only_the_aids_that_help_it() -> None:
    """Here a warm-up saves it a fifth of its tokens, and beta2 costs it some."""

    def aided(trial: Trial) -> Result:
        worth = 1.25 ** ("warm-up" in trial.arm.inner) * 0.9 ** ("beta2" in trial.arm.inner)
        longer = replace(trial, scale=replace(trial.scale, steps=trial.scale.steps * worth))
        loss = trained(longer, lambda _: 1.2)["curve"][0][2]
        return trained(trial) | {"curve": [[trial.scale.steps * trial.scale.batch, 0, loss]]}

    results: list[Result] = []
    while trials := missing([MIDDLE], results):
        results += map(aided, trials)
    assert Results(results).best_settings(MIDDLE.task, 2400) == (0.004, " +warm-up")
    assert "| 1.50 |" in tables([MIDDLE], results)


def test_a_missing_seed_is_shown() -> None:
    results = finished([SHORT])
    results.remove(next(one for one in results if one["trial"]["label"] == SHORT.name))
    text = tables([SHORT, MIDDLE], results)
    assert "0 of 2 cells" in text
    assert "| 2 of 3 |" in text
    assert MIDDLE.name not in text


def test_data_that_repeats_is_refused() -> None:
    results = [one | {"passes": 1.2} for one in finished([SHORT])]
    with pytest.raises(ValueError, match=r"read its data 1\.2 times"):
        Results(results).measure(SHORT, 0)


TRIALS = [replace(SHORT.trial(0.01, 0), seed=seed) for seed in range(3)]


@pytest.mark.parametrize("jobs", [1, 2])
def test_a_failing_job_is_repeated_and_holds_up_no_other(jobs: int) -> None:
    left, started = TRIALS[:2], []

    async def run(trial: Trial) -> None:
        started.append(trial.seed)
        await asyncio.sleep(0)
        if trial.seed:
            left.remove(trial)
            left.extend(TRIALS[trial.seed + 1 :])

    assert not asyncio.run(work_off(lambda: left, run, jobs=jobs, attempts=3, limit_s=None))
    assert sorted(started) == [0, 0, 0, 1, 2]


def test_at_the_limit_running_jobs_end_and_no_other_starts() -> None:
    ended = []

    async def run(trial: Trial) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(trial.seed)

    assert not asyncio.run(work_off(lambda: TRIALS, run, jobs=2, attempts=1, limit_s=0))
    assert ended == [0, 1]


def test_a_timeout_in_a_job_is_not_taken_for_the_limit() -> None:
    async def run(_: Trial) -> None:
        raise TimeoutError

    with pytest.raises(TimeoutError):
        asyncio.run(work_off(lambda: TRIALS, run, jobs=1, attempts=1, limit_s=60))
