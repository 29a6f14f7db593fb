"""The study `larger`: four islands and one site with 12.6 M parameters, for an accelerator. Pure.

The planner's law rests on these jobs.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from statistics import fmean, geometric_mean
from typing import Any

import numpy as np
from cells import Cell, Results, Task
from factor import times_sooner
from markdown_table import markdown_table
from studies import Scale, Trial
from summary import loss_of

from atoll.methods.auto import forecast, recipe
from atoll.methods.auto import token_factor as law

Result = Mapping[str, Any]
ISLANDS, LINKS, LENGTHS, LR = 4, (30, 10), (2400, 3000, 3600), 6e-3
"""At half and at twice `LR`, one site ends with a higher loss."""
_FRAGMENTS = 16
"""`Auto` takes this number on an assumed link."""


def _task(warm_up: int) -> Task:
    shape = "--width 384 --layers 6 --heads 6 --key-heads 2 --hidden 1024"
    scale = Scale(
        model=f"{shape} --warm-up {warm_up} --compile",
        vocabulary=8192,
        length=512,
        batch=64,
        steps=LENGTHS[-1],
        evaluations=1,
        text_mb=430,
    )
    return Task(name="larger", scale=scale, lr=LR)


USUAL, LONG_WARM_UP = _task(200), _task(600)
"""The script's warm-up, and one as long as the one that `Auto` adds for its islands."""
CELLS = tuple(Cell(task=USUAL, steps=LENGTHS[-1], link=link, islands=ISLANDS) for link in LINKS)
TRIALS = (
    *(one.trial(LR, 0) for one in CELLS),
    *(task.alone(steps, LR, 0) for task in (USUAL, LONG_WARM_UP) for steps in LENGTHS),
    *(USUAL.alone(LENGTHS[0], LR * factor, 0) for factor in (0.5, 2)),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The islands' run on one link. `waiting` is the forecast part of its steps' time."""

    link: float
    rounds: int
    loss: float
    factor: float
    waiting: float


def missing(results: Iterable[Result]) -> list[Trial]:
    """Returns the jobs that have no result."""
    known = Results(results)
    return [one for one in TRIALS if known.find(one) is None]


def site_losses(known: Results) -> list[float] | None:
    """Returns the site's loss at each of `LENGTHS` with the better warm-up, or None if a job is
    missing. Where the long warm-up has not run, it is taken to gain what it gains elsewhere."""
    usual, longer = (
        [(one := known.find(task.alone(steps, LR, 0))) and loss_of(one) for steps in LENGTHS]
        for task in (USUAL, LONG_WARM_UP)
    )
    if not all(usual) or not any(longer):
        return None
    gain = fmean(a - b for a, b in zip(usual, longer, strict=True) if b)
    return [min(a, b or a - gain) for a, b in zip(usual, longer, strict=True)]


def outcomes(results: Iterable[Result]) -> list[Outcome]:
    """Returns the islands' runs whose loss lies between those of the site's runs."""
    site, found = site_losses(known := Results(results)), []
    for cell in CELLS:
        result = known.find(cell.trial(LR, 0))
        if site and result and site[-1] <= (loss := loss_of(result)) <= site[0]:
            steps = math.exp(np.interp(loss, site[::-1], np.log(LENGTHS)[::-1]))
            ran = {"rounds": result["rounds"], "loss": loss, "factor": cell.steps / steps}
            found.append(Outcome(link=cell.link, waiting=_waiting(cell), **ran))
    return found


def _waiting(cell: Cell) -> float:
    run = recipe.Situation(
        islands=ISLANDS, step=0, total_steps=cell.steps, exchange_steps=cell.link
    )
    rounds = [*forecast.stretches(replace(run, largest=1 / _FRAGMENTS), {})]
    return forecast.waited_steps(rounds, cell.link, _FRAGMENTS) / cell.steps


def fitted_scale(found: Iterable[Outcome]) -> float:
    """Returns the `SCALE` of the planner's law that suits these runs."""
    return geometric_mean((one.factor - 1) * one.rounds**law.DECAY for one in found)


def table(results: Iterable[Result]) -> str:
    """Returns a row for each link."""
    rows = [
        [
            f"{one.link:g} steps",
            str(one.rounds),
            f"{one.loss:.3f}",
            f"{one.factor:.2f}",
            f"{law.token_factor(one.rounds, ISLANDS):.2f}",
            f"{100 * one.waiting:.1f} %",
            f"{times_sooner(ISLANDS, one.factor, one.waiting):.1f}",
        ]
        for one in outcomes(results)
    ]
    titles = "an exchange takes | rounds | loss | token factor | the law's | waiting | times sooner"
    return markdown_table(titles, rows)
