"""Writes the page of sooner.py from the results that exist."""

from __future__ import annotations

import statistics
import sys
import textwrap
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "reproduce"))

from markdown_table import markdown_table
from sooner_cases import (
    ACCUMULATED,
    ALL_JOBS,
    ALONE_STEPS,
    CONGESTION,
    CONTINENTS,
    DDP_STEPS,
    EVALUATED,
    FASTER,
    JOBS,
    LONG_ROWS,
    LORA,
    NIGHT,
    ROUND_TRIP_MS,
    SMOLLM2,
    UNEQUAL,
    WEIGHTS,
    Case,
    Recipe,
    Result,
    alone_s,
    ddp_s,
    stored,
)
from sooner_forecast import stored_forecasts

_TITLES = {
    NIGHT: "a night",
    EVALUATED: "a night, 4 evaluations",
    LORA: "LoRA",
    WEIGHTS: "all weights",
}
_FIRST_STEPS = 10
"""A job's first steps time the link."""
_RELEASES = dict.fromkeys(
    ["07367282", "433cd767", "b749c5a2", "c5abb2ae", "db15af28", "e78818d1"],
    "release 0.11 or a few fixes before it, on days with slow cores",
)
"""What the page calls the commits that the stored results name."""


def _figures(recipe: Recipe) -> str:
    return f"{recipe.mbit:g} | {recipe.fragments or 1} | {recipe.steps} of {recipe.step_s:g} s"


_PAGE = f"""\
# How much sooner a recipe ends

`python bench/python/jobs/sooner.py` writes this page and draws its picture. It runs an unedited
Transformers Trainer alone, and then under `atoll run` at each site, with TLS. The links are
emulated, with {CONGESTION} and a round trip of {ROUND_TRIP_MS} ms. A run counts only if all sites
exit with 0 and save the same bits. This page is about time, and [another](fine_tuning.md) about the
loss.

![Times sooner on equal sites and on unequal ones](sooner.svg)

## A model at the pace of a GPU

A small Llama really trains, and each step then sleeps until its 32 rows have taken their time. So
half a batch takes half the time, which a real GPU reaches only with large steps. Model and
bandwidth are scaled down alike, and the round trip is not. In all these runs `malloc` keeps freed
memory, as a GPU's allocator does.

| recipe | stands for | parameters | link, Mbit/s | fragments | steps |
|---|---|---|---|---|---|
| a night | 8 B parameters at 3 Gbit/s | 13 M | {_figures(NIGHT)} |
| LoRA | 42 M parameters at 400 Mbit/s | 2.2 M | {_figures(LORA)} |
| all weights | 1 B parameters at 1 Gbit/s | 4.2 M | {_figures(WEIGHTS)} |

The fragments are those of the real size, and all else has atoll's defaults. An evaluation has 5 %
of the rows. A slow site has a third of the speed. A kill ends one site's process after a third of
the steps, and its launcher starts it again.

Times run from the moment at which the last site's Trainer exists to the last process's exit. The
run *alone* takes {ALONE_STEPS} steps. Its others count like the fastest of those, and its
evaluations by their sleep. The *forecast* is that of `atoll plan`, from a rehearsal of the script
and the link's figures; `sooner_forecast.py` has the commands. It has the script's imports and its
joining only as one figure, so the joining is taken from the run. The *load* is the machine's mean
load average, the run included.

Eight sites fill the machine's two cores. The rows with *a core each* show what that costs: their
steps, transfers and round trips take four times as long, and their times are divided by four.
atoll's own timers and heartbeats keep their pace, so they weigh four times as much. Sixteen sites
have not been run.

{{paced}}
*DDP* is the same script with torch's `DistributedDataParallel` over gloo, on the same links, in the
clear. It sends gradients in bf16, once a step, and hides that behind the whole step. It takes
{DDP_STEPS} steps, or one of a night. The fastest is multiplied by the recipe's steps, so its start
and its end are free.

### Where the time goes

All sites share two cores for their passes, their optimizers, their codecs, their checkpoints and
Python's exit. The last step includes the last exchange, which nothing can hide.

{{parts}}
## Unequal sites

These jobs are paced in the same way. A step accumulates eight batches, and a hook on the model
keeps them whole, so eight sites have one each and nothing is left to cut. The *sum* is that of the
sites' speeds, without a site whose uplink is too slow to help.

| for the row of | parameters | link, Mbit/s | fragments | steps |
|---|---|---|---|---|
| eight sites | 3.3 M | {_figures(ACCUMULATED)} |
| six sites | 13 M | {_figures(CONTINENTS)} |
| five sites | 13 M | {_figures(FASTER)} |

{{unequal}}
- The script has hooks of its own, so these jobs need `divide=turns`. It lets the sites divide the
  accumulation, and [slow ones sit out steps](../../docs/train/trainers.md#slow-sites).
- The jobs with a slow uplink have `--drain-slow`, and end without that site. Their forecast is that
  for the other sites, plus one exchange with it. Among eight, that uplink has 0.19 Mbit/s and a
  queue of two packets, on which TCP's connections starve. So the site is expelled once or twice
  before the job drains it. A job can stay slow for much longer before it drains a site, so
  these rows are no worst case.
- The kills hit a random site other than the coordinator's, from the first step to the last. One
  that is still starting when the job ends is not waited for. The job has `--max-restarts=1000`. A
  killed site must import its libraries and fetch the state. It then waits for up to two rounds,
  because data shares are assigned ahead.
- The continents are the emulator's `three-continents`, with a twentieth of its bandwidths.

## A model that computes

`trl sft` fine-tunes SmolLM2-135M-Instruct with LoRA, as in
[a recipe at two sites](../../docs/start/recipe.md). Each site has one core, and the link has
{SMOLLM2.mbit:g} Mbit/s. Times run from the first command to the last exit, so they include the
imports and the loading of the model, which no site can do for another. A step has eight rows. That
page's rows have one answer, of 21 tokens with its question. The second recipe joins
{LONG_ROWS.answers} of them into a row.

{{computing}}
## Conditions

{{conditions}}
"""


def page(folder: Path) -> str:
    found = ((job, stored(folder, job)) for job in ALL_JOBS)
    runs = {job: run for job, run in found if run and stored(folder, job.alone)}
    paced = {job: run for job, run in runs.items() if job.recipe.layers and job in JOBS}
    return _PAGE.format(
        paced=_table(
            "recipe | sites | alone | with atoll | forecast | sooner | load | DDP | DDP is sooner",
            [
                [*_names(job), *_compared(job, run, folder), *_ddp(job, run, folder)]
                for job, run in paced.items()
            ],
        ),
        parts=_table(
            f"recipe | sites | joining | the first {_FIRST_STEPS} steps | a later step | "
            "the last step | until the model is saved | until the exit",
            [_parts_row(job, run) for job, run in paced.items() if run.steps > _FIRST_STEPS + 1],
        ),
        unequal=_table(
            "sites | sum | alone | with atoll | forecast | sooner | load",
            [
                [title, f"{job.useful_speed:g}", *_compared(job, runs[job], folder)]
                for job, title in UNEQUAL.items()
                if job in runs
            ],
        ),
        computing=_table(
            "answers in a row | steps | alone | two sites | forecast | sooner | load",
            [
                [str(job.recipe.answers), str(run.steps), *_compared(job, run, folder)]
                for job, run in runs.items()
                if not job.recipe.layers
            ],
        ),
        conditions=_conditions(runs),
    )


def _table(titles: str, rows: list[list[str]]) -> str:
    return markdown_table(titles, rows) if rows else "These cases have not been run.\n"


def _names(case: Case) -> list[str]:
    mishap = ", one slow" * case.is_slow + ", one killed" * case.is_killed
    mishap += ", a core each" * case.is_stretched
    return [_TITLES[case.recipe], f"{case.sites}{mishap}"]


def _compared(job: Case, run: Result, folder: Path) -> list[str]:
    one_s, told_s = alone_s(folder, job, run.steps), stored_forecasts(folder).get(job.name)
    told = ""
    if told_s is not None:
        told_s += run.first_step_s - run.ready_s
        told = f"{told_s:.0f} s, {100 * (told_s / run.seconds - 1):+.0f} %"
    sooner = f"**{one_s / run.seconds:.2f}**"
    return [f"{one_s:.0f} s", f"{run.seconds:.0f} s", told, sooner, f"{run.load:g}"]


def _ddp(job: Case, run: Result, folder: Path) -> list[str]:
    if (seconds := ddp_s(folder, job, run.steps)) is None:
        return ["", ""]
    return [f"{seconds:.0f} s", f"{alone_s(folder, job, run.steps) / seconds:.2f}"]


def _parts_row(job: Case, run: Result) -> list[str]:
    *middle_s, last_s = run.steps_s[_FIRST_STEPS:]
    start_s = (run.first_step_s - run.ready_s, sum(run.steps_s[:_FIRST_STEPS]))
    end_s = (last_s, run.saved_s - run.step_ends_s[-1], run.exit_s - run.saved_s)
    start, end = ([f"{seconds:.1f} s" for seconds in times] for times in (start_s, end_s))
    return [*_names(job), *start, f"{statistics.fmean(middle_s):.2f} s", *end]


def _conditions(runs: dict[Case, Result]) -> str:
    text = "Each figure is a single run. One machine with two cores ran all sites and the emulator."
    text += " The load includes any other work beside a run: `night-2` ran beside other cases."
    text += " The cores' speed varies twofold from day to day, and slower ones give lower figures,"
    text += " most of all with eight sites."
    names: dict[str, list[str]] = {}
    for job, run in runs.items():
        version = _RELEASES.get(run.commit, f"commit {run.commit}")
        names.setdefault(version, []).append(f"`{job.name}`")
    paragraphs = [text]
    for version, own in names.items():
        which = "All jobs" if len(names) == 1 else ", ".join(own)
        paragraphs.append(f"{which} ran with {version}.")
    if missing := [f"`{job.name}`" for job in ALL_JOBS if job not in runs]:
        paragraphs.append(f"These have not been run: {', '.join(missing)}.")
    return "\n\n".join(textwrap.fill(one, 100, break_on_hyphens=False) for one in paragraphs)
