"""The cells of the study `factor`, and the jobs that each needs. Pure.

A cell's jobs depend on earlier results: the islands take the site's best learning rate, and their
loss decides which lengths the site must run. `Results.measure` finds both the factor and the jobs
that it lacks, so the stored results are the queue's only state.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from itertools import product
from statistics import fmean
from typing import Any

from factor import Factor, Run, token_factor
from studies import AIDS, ARMS, Arm, Scale, Trial

SHORTEST_STEPS = 75
"""All runs have this many steps times a power of two."""
_MOST_SEEDED = 1000
"""A cell has three seeds if its link carries the model at most so many times."""
_NOISY_STEPS = 600
"""Up to this length a seed changes the loss more than a learning rate does, so three choose it."""
_MOST_HALVINGS = 6
"""The search for a learning rate ends this far from its start, even if the loss still falls."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """A model, its data, its batch and its optimizer. Its cells share the runs of one site.

    Attributes:
        scale: Its steps are those of the longest run in which no sample repeats.
        lr: The learning rate at which the search for the best one starts.
        site: The arm of one site.
        inner: The islands' inner optimizer.
    """

    name: str
    scale: Scale
    lr: float
    site: str = "data-parallel-damped"
    inner: str = "adamw"

    def with_batch(self, batch: int) -> Task:
        """Returns the task of a site that takes as many tokens in other batches."""
        scale = replace(self.scale, batch=batch, steps=self.scale.steps * self.scale.batch // batch)
        lr = self.lr / 2 if batch < self.scale.batch else self.lr
        other = replace(self, name=f"{self.name}, batch {batch}", scale=scale, lr=lr)
        return self if batch == self.scale.batch else other

    def alone(self, steps: int, lr: float, seed: int, aids: str = "") -> Trial:
        scale, arm = replace(self.scale, steps=steps), ARMS[self.site]
        arm = replace(arm, inner=arm.inner + aids)
        return Trial(scale=scale, label=self.site + aids, arm=arm, lr=lr, seed=seed)


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """A run of `Auto` with its defaults.

    Attributes:
        link: The steps that an exchange of the model is assumed to take.
        apart: The part of each class, or each kind of text, that lies at one site.
        batches: Other batches that one site tries too, for the time to the islands' loss.
        rival: A task with another optimizer, whose site the cell is also compared with.
    """

    task: Task
    steps: int
    link: float = 30
    islands: int = 4
    apart: float = 0
    batches: tuple[int, ...] = ()
    rival: Task | None = None

    @property
    def name(self) -> str:
        more = f"-islands{self.islands}" * (self.islands != 4) + "-apart" * bool(self.apart)
        return f"{self.task.name}-{self.steps}-link{self.link}{more}"

    @property
    def seeds(self) -> range:
        return range(3 if self.steps / self.link <= _MOST_SEEDED else 1)

    def trial(self, lr: float, seed: int) -> Trial:
        # Fragments hide nothing of an exchange that blocks, and each costs processor time.
        whole = {"fragments": 1} if self.link < 1 else {}
        arm = Arm(
            method="Auto",
            options={"exchange_steps": self.link, **whole},
            islands=self.islands,
            inner=self.task.inner,
            apart=self.apart,
        )
        scale = replace(self.task.scale, steps=self.steps, evaluations=1)
        return Trial(scale=scale, label=self.name, arm=arm, lr=lr, seed=seed)


def _of_width(width: int) -> Scale:
    return Scale(
        model=f"--width {width} --layers 2 --heads 4 --key-heads 2 --hidden {3 * width}",
        vocabulary=512,
        length=64,
        batch=16,
        steps=19_200,
        held_out=1024,
        evaluations=1,
        text_mb=50,
    )


_BASE = Task(name="base", scale=_of_width(64), lr=16e-3)
_WIDE = Task(name="wide", scale=_of_width(128), lr=8e-3)
_BATCH = Task(name="batch", scale=replace(_BASE.scale, batch=64, steps=4800), lr=16e-3)
_MUON = replace(_BASE, name="muon", site="data-parallel-muon", inner="muon")
_SOAP = replace(_BASE, name="soap", site="data-parallel-soap", inner="soap")
_SPLUS = replace(_BASE, name="splus", site="data-parallel-splus", inner="splus", lr=0.5)
_KINDS = Task(
    name="kinds", scale=replace(_BASE.scale, steps=2400, has_kinds=True, text_mb=8), lr=16e-3
)
_SECTIONS = Task(
    name="sections",
    scale=Scale(
        model="full",
        pretrained="google/bert_uncased_L-2_H-128_A-2",
        length=16,
        batch=32,
        steps=600,
        held_out=2400,
        evaluations=1,
        classifies=True,
    ),
    lr=2e-3,
)
CELLS = (
    Cell(task=_BASE, steps=600),
    Cell(task=_BASE, steps=2400, batches=(8, 32)),
    Cell(task=_BASE, steps=600, link=10),
    Cell(task=_BASE, steps=2400, link=10, batches=(8, 32)),
    Cell(task=_BASE, steps=600, link=3),
    Cell(task=_BASE, steps=2400, link=3),
    Cell(task=_BASE, steps=9600, link=10),
    Cell(task=_BASE, steps=4800, link=0.02),
    Cell(task=_BASE, steps=600, link=10, islands=2),
    Cell(task=_BASE, steps=600, link=10, islands=8),
    Cell(task=_BASE, steps=2400, link=10, islands=8),
    Cell(task=_WIDE, steps=600, link=10),
    Cell(task=_BATCH, steps=300, link=10),
    Cell(task=_MUON, steps=600, link=10),
    Cell(task=_SECTIONS, steps=300, link=10),
    Cell(task=_KINDS, steps=600, link=10, apart=0.9),
)
"""Longer runs and faster links, and then one cell for each thing that may change the factor."""
UNSEEN = (
    Cell(task=_BASE, steps=1200, link=10),
    Cell(task=_BASE, steps=1200, link=30, islands=2),
    Cell(task=_WIDE, steps=600, link=30),
)
"""Cells that test the law. Nothing of the law may be chosen by their results."""
UNSEEN_MISS = 0.15
"""The law passes if it differs from each by at most this part."""
OPTIMIZERS = tuple(
    Cell(task=task, steps=2400, link=10, islands=8, rival=_BASE) for task in (_SOAP, _SPLUS)
)
"""Eight islands with optimizers that precondition their steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """A cell's result with one seed.

    Attributes:
        site_loss: That of one site after as many tokens.
        waiting: For what part of its steps' time the loop would wait for the link.
    """

    lr: float
    rounds: int
    loss: float
    site_loss: float
    waiting: float
    factor: Factor


class Results:
    """Finished jobs. `missing` collects the jobs that were asked for and have no result."""

    def __init__(self, results: Iterable[Mapping[str, Any]]) -> None:
        self._by_trial = {_key(one["trial"]): one for one in results}
        self.missing: list[Trial] = []

    def measure(self, cell: Cell, seed: int, task: Task | None = None) -> Measurement | None:
        """Returns the cell's result with that seed, or None if a job is missing. The site has the
        islands' task, unless it is given another."""
        if (lr := self.best_lr(cell.task, cell.steps)) is None:
            return None
        task = task or cell.task
        steps = cell.steps * cell.task.scale.batch // task.scale.batch
        alone, result = self.site(task, steps, seed), self.find(cell.trial(lr, seed))
        if alone is None or result is None:
            return None
        islands = _end_of(result)
        if (site := self._around(islands.loss, task, seed, {steps: alone})) is None:
            return None
        return Measurement(
            lr=lr,
            rounds=result["rounds"],
            loss=islands.loss,
            site_loss=alone.loss,
            waiting=result["waited"] / cell.steps,
            factor=token_factor(islands, site),
        )

    def seeds_of(self, cell: Cell, task: Task | None = None) -> list[Measurement]:
        """Returns what `measure` gives for the finished seeds."""
        return [one for seed in cell.seeds if (one := self.measure(cell, seed, task))]

    def best_lr(self, task: Task, steps: int) -> float | None:
        """Returns a learning rate at which one site does better than at half and at twice it."""
        lr = task.lr
        for _ in range(_MOST_HALVINGS):
            loss, at_half = (self._mean_loss(task, steps, one) for one in (lr, lr / 2))
            if loss is None or at_half is None:
                return None
            if at_half < loss or math.isinf(loss):
                lr /= 2
            elif (at_twice := self._mean_loss(task, steps, lr * 2)) is None:
                return None
            elif at_twice < loss:
                lr *= 2
            else:
                break
        return lr

    def site(self, task: Task, steps: int, seed: int) -> Run | None:
        """Returns one site's whole run of that length, with its best settings."""
        if (best := self.best_settings(task, steps)) is None:
            return None
        result = self.find(task.alone(steps, best[0], seed, best[1]))
        return None if result is None else _end_of(result)

    def best_settings(self, task: Task, steps: int) -> tuple[float, str] | None:
        """Returns the site's learning rate and the aids that help it. Each aid is tried on top of
        those before it. A warm-up may allow a higher learning rate, so the double comes last."""
        if (lr := self.best_lr(task, steps)) is None:
            return None
        best = lr, ""
        for more, factor in (*((aid, 1) for aid in AIDS), ("", 2)):
            tried = lr * factor, best[1] + more
            loss, other = (self._mean_loss(task, steps, *one) for one in (best, tried))
            if loss is None or other is None:
                return None
            best = tried if other < loss else best
        return best

    def _mean_loss(self, task: Task, steps: int, lr: float, aids: str = "") -> float | None:
        seeds = range(3 if steps <= _NOISY_STEPS else 1)
        trials = [task.alone(steps, lr, seed, aids) for seed in seeds]
        losses = [_end_of(one).loss for trial in trials if (one := self.find(trial))]
        return fmean(losses) if len(losses) == len(seeds) else None

    def _around(self, loss: float, task: Task, seed: int, runs: dict[int, Run]) -> list[Run] | None:
        """Returns the site's runs from two that miss the loss to one that reaches it, as far as the
        task's lengths allow. `runs` has one to begin with, by its steps."""
        while True:
            shortest, longest = min(runs), max(runs)
            has_two = all(at in runs and runs[at].loss > loss for at in (shortest, 2 * shortest))
            if not has_two and shortest > SHORTEST_STEPS:
                steps = shortest // 2
            elif min(one.loss for one in runs.values()) > loss and longest < task.scale.steps:
                steps = longest * 2
            else:
                return [runs[at] for at in sorted(runs)]
            if (run := self.site(task, steps, seed)) is None:
                return None
            runs[steps] = run

    def find(self, trial: Trial) -> Mapping[str, Any] | None:
        """Returns a job's result, or notes that it is missing."""
        result = self._by_trial.get(_key(asdict(trial)))
        if result is None and trial not in self.missing:
            self.missing.append(trial)
        if result is not None and result["passes"] > 1:
            raise ValueError(
                f"{trial.name} of {trial.scale.steps} steps read its data {result['passes']} times;"
                " give its task more text or fewer steps"
            )
        return result


def missing(cells: Iterable[Cell], results: Iterable[Mapping[str, Any]]) -> list[Trial]:
    """Returns the jobs that can run next, by seeds, and within a seed by cells."""
    known, cells = Results(results), [*cells]
    wanted: list[tuple[Cell, Task | None]] = [(one, None) for one in cells]
    wanted += [(one, one.rival) for one in cells if one.rival]
    wanted += [(one, one.task.with_batch(batch)) for one in cells for batch in one.batches]
    for seed, (cell, task) in product(range(3), wanted):
        if seed in cell.seeds:
            known.measure(cell, seed, task)
    return known.missing


def _key(trial: Mapping[str, Any]) -> str:
    return json.dumps(trial, sort_keys=True)


def _end_of(result: Mapping[str, Any]) -> Run:
    tokens, _, loss = result["curve"][-1]
    return Run(tokens=tokens, loss=loss if math.isfinite(loss) else math.inf)
