"""Writes the page of sooner.py from the results that exist."""

from __future__ import annotations

import statistics
import sys
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "reproduce"))

from markdown_table import markdown_table
from sooner_cases import (
    CASES,
    DDP_STEPS,
    EVALUATED,
    JOBS,
    LONG_ROWS,
    LORA,
    ROUND_TRIP_MS,
    SMOLLM2,
    WEIGHTS,
    Case,
    Result,
    stored,
)
from sooner_forecast import stored_forecasts

_TITLES = {
    LORA: "LoRA",
    EVALUATED: "LoRA, 4 evaluations, 2 saves",
    WEIGHTS: "all weights",
}
_WARM_STEPS = 3
"""A job's first steps time the link, and DDP's rebuild the buckets."""

_PAGE = f"""\
# How much sooner a recipe ends

`python bench/python/jobs/sooner.py` writes this page. It runs an unedited Transformers Trainer
alone, and then under `atoll run` at each site, with TLS. The links are emulated, with BBR and a
round trip of {ROUND_TRIP_MS} ms. A run counts only if all sites exit with 0 and save the same bits.
This page is about time, and [another](fine_tuning.md) about the loss.

## A model that sleeps

The model sleeps for each of a step's 32 rows, in place of a GPU. So half a batch takes half the
time, which a real GPU reaches only with large steps. Model and bandwidth are scaled down alike, and
the round trip is not.

| recipe | stands for | parameters | link, Mbit/s | a step alone |
|---|---|---|---|---|
| LoRA | 42 M parameters at 400 Mbit/s | 2.1 M | {LORA.mbit:g} | {LORA.step_s:g} s |
| all weights | 1 B parameters at 1 Gbit/s | 4.2 M | {WEIGHTS.mbit:g} | {WEIGHTS.step_s:g} s |

A recipe has {LORA.steps} steps. All weights travel in {WEIGHTS.fragments} fragments, as those of
the real size do, and all else has atoll's defaults. An evaluation has 5 % of the rows. A slow site
has a third of the speed. A kill ends one site's process after a third of the steps, and its
launcher starts it again.

Times run from the first forward pass, that of atoll's check of the loss, to the last process's
exit. The *floor* is the time alone, divided by the sum of the sites' speeds. The *forecast* is that
of `atoll plan`, from a rehearsal of the script and the link's figures; `sooner_forecast.py` has the
commands. Two of its constants are fitted on the plain runs of four sites, which so do not test it.

{{sleeping}}
*DDP* is the same script with torch's `DistributedDataParallel` over gloo, on the same links, in the
clear. It sends gradients in bf16, once a step, and during the backward pass. It runs for
{DDP_STEPS} steps. Its time is that of the median step after the first {_WARM_STEPS}, multiplied by
the recipe's steps, so its start and its end are free.

### Where the time goes

The last three columns follow one another.

- The first exchanges share the link with its probes, for up to 20 s.
- All sites share two cores for their optimizers, their codecs and Python's exit. Eight sites keep
  both busy, which no forecast sees.
- A round has at most a twentieth of the steps, and fragments travel one at a time. With all
  weights, four sites therefore wait in every round.
- Packets do not shrink with the bandwidth. With all weights, eight sites lose many and repeat them.

{{parts}}
## A model that computes

`trl sft` fine-tunes SmolLM2-135M-Instruct with LoRA, as in
[a recipe at two sites](../../docs/start/recipe.md). Each site has one core, and the link has
{SMOLLM2.mbit:g} Mbit/s. Times run from the first command to the last exit, so they include the
imports and the loading of the model, which no site can do for another, and atoll's check of the
loss. A step has eight rows. That page's rows have one answer, of 21 tokens with its question, and
are too short to pay. The second recipe joins {LONG_ROWS.answers} of them into a row.

{{computing}}
## Conditions

{{conditions}}
"""


def page(folder: Path) -> str:
    results = {case: result for case in CASES if (result := stored(folder, case))}
    jobs = [job for job in JOBS if job in results and Case(recipe=job.recipe) in results]
    sleeping = [job for job in jobs if job.recipe.layers]
    return _PAGE.format(
        sleeping=_table(
            "recipe | sites | alone | with atoll | forecast | floor | sooner | DDP | DDP is sooner",
            [_sleeping_row(job, results, folder) for job in sleeping],
        ),
        parts=_table(
            f"recipe | sites | the first {_WARM_STEPS} steps | a later step | the last step | "
            "until the model is saved | until the exit",
            [_parts_row(case, results[case]) for case in _with_runs_alone(sleeping)],
        ),
        computing=_table(
            "answers in a row | steps | alone | two sites | forecast | sooner",
            [_computing_row(job, results, folder) for job in jobs if not job.recipe.layers],
        ),
        conditions=_conditions(results),
    )


def _table(titles: str, rows: list[list[str]]) -> str:
    return markdown_table(titles, rows) if rows else "These cases have not been run.\n"


def _names(case: Case) -> list[str]:
    mishap = ", one slow" * case.is_slow + ", one killed" * case.is_killed
    return [_TITLES[case.recipe], f"{case.sites}{mishap}"]


def _with_runs_alone(jobs: list[Case]) -> list[Case]:
    return [*dict.fromkeys(case for job in jobs for case in (Case(recipe=job.recipe), job))]


def _later_steps_s(result: Result) -> list[float]:
    return [end - before for before, end in pairwise(result.step_ends_s[_WARM_STEPS - 1 :])]


def _forecast(job: Case, result: Result, folder: Path) -> str:
    seconds = stored_forecasts(folder).get(job.name)
    return (
        "" if seconds is None else f"{seconds:.0f} s, {100 * (seconds / result.seconds - 1):+.0f} %"
    )


def _sleeping_row(job: Case, results: dict[Case, Result], folder: Path) -> list[str]:
    alone_s, result = results[Case(recipe=job.recipe)].seconds, results[job]
    times = (alone_s, result.seconds, alone_s / sum(job.speeds))
    row = [*_names(job), *(f"{seconds:.0f} s" for seconds in times)]
    row.insert(-1, _forecast(job, result, folder))
    row.append(f"**{alone_s / result.seconds:.2f}**")
    if (ddp := results.get(replace(job, is_ddp=True))) is None:
        return [*row, "", ""]
    ddp_s = statistics.median(_later_steps_s(ddp)) * result.steps
    return [*row, f"{ddp_s:.0f} s", f"{alone_s / ddp_s:.2f}"]


def _parts_row(case: Case, result: Result) -> list[str]:
    *middle_s, last_s = _later_steps_s(result)
    first_s = result.step_ends_s[_WARM_STEPS - 1] - result.first_step_s
    end_s = (last_s, result.saved_s - result.step_ends_s[-1], result.exit_s - result.saved_s)
    cells = [f"{first_s:.1f} s", f"{statistics.fmean(middle_s):.2f} s"]
    return [*_names(case), *cells, *(f"{seconds:.1f} s" for seconds in end_s)]


def _computing_row(job: Case, results: dict[Case, Result], folder: Path) -> list[str]:
    alone_s, job_s = results[Case(recipe=job.recipe)].seconds, results[job].seconds
    times = (f"{seconds:.0f} s" for seconds in (alone_s, job_s))
    forecast = _forecast(job, results[job], folder)
    return [
        str(job.recipe.answers),
        str(results[job].steps),
        *times,
        forecast,
        f"**{alone_s / job_s:.2f}**",
    ]


def _conditions(results: dict[Case, Result]) -> str:
    jobs = [result for case, result in results.items() if case in JOBS]
    if not jobs:
        return "No job has been run."
    others = [result for case, result in results.items() if case not in JOBS]
    commits = ", ".join(sorted({job.commit for job in jobs}))
    return (
        "Each figure is a single run. One machine ran all sites and the emulator.\n"
        f"Its load average, the run included, was {_loads(jobs)} as a job ended, and "
        f"{_loads(others)} after the other runs.\nThe jobs ran at commit {commits}."
    )


def _loads(results: list[Result]) -> str:
    loads = [result.load for result in results]
    return f"{min(loads):g} to {max(loads):g}"
