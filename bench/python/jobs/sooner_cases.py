"""The cases of sooner.py, and what is kept of each run."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path

ROUND_TRIP_MS = 80


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """What is trained, and on which links. `layers` are those of sooner_recipe.py, and 0 stands
    for `trl sft`, which really computes. `fragments` replaces what `Auto` chooses by the size.
    A row of `trl sft` has so many `answers`."""

    name: str
    steps: int
    mbit: float
    layers: int = 0
    step_s: float = 0.0
    fragments: int = 0
    evaluations: int = 0
    saves: int = 0
    answers: int = 1

    @property
    def arguments(self) -> list[str]:
        """Those of sooner_recipe.py."""
        values = {"layers": self.layers, "steps": self.steps, "step-s": self.step_s}
        counts = {"eval-steps": self.evaluations, "save-steps": self.saves}
        values |= {name: max(1, self.steps // count) for name, count in counts.items() if count}
        return [f"--{name}={value}" for name, value in values.items()]


LORA = Recipe(name="lora", steps=120, mbit=20, layers=8, step_s=2.0)
"""42 M parameters at 400 Mbit/s, both divided by 20."""
EVALUATED = replace(LORA, name="evaluated", evaluations=4, saves=2)
WEIGHTS = Recipe(name="weights", steps=120, mbit=4.2, layers=16, step_s=3.0, fragments=16)
"""1 B parameters at 1 Gbit/s, both divided by 238, with the fragments of the real size."""
SMOLLM2 = Recipe(name="smollm2", steps=32, mbit=100)
"""That of docs/start/recipe.md."""
LONG_ROWS = replace(SMOLLM2, name="smollm2-long", answers=6)

DDP_STEPS = 8
"""DDP's steps are all alike, and 120 of them would take up to half an hour."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """One run. With one site, that is the recipe without atoll. The last site `is_slow`, at a third
    of the speed, or `is_killed` after a third of the steps."""

    recipe: Recipe
    sites: int = 1
    is_slow: bool = False
    is_killed: bool = False
    is_ddp: bool = False

    @property
    def name(self) -> str:
        marks = {"slow": self.is_slow, "kill": self.is_killed, "ddp": self.is_ddp}
        sites = "alone" if self.sites == 1 else str(self.sites)
        return "-".join([self.recipe.name, sites, *(mark for mark in marks if marks[mark])])

    @property
    def speeds(self) -> list[float]:
        return [1.0] * (self.sites - 1) + [1 / 3 if self.is_slow else 1.0]


JOBS = [
    *(Case(recipe=LORA, sites=sites) for sites in (2, 4, 8)),
    Case(recipe=LORA, sites=4, is_slow=True),
    Case(recipe=LORA, sites=4, is_killed=True),
    Case(recipe=EVALUATED, sites=4),
    *(Case(recipe=WEIGHTS, sites=sites) for sites in (2, 4, 8)),
    *(Case(recipe=recipe, sites=2) for recipe in (SMOLLM2, LONG_ROWS)),
]
CASES = [
    *(Case(recipe=recipe) for recipe in (LORA, EVALUATED, WEIGHTS, SMOLLM2, LONG_ROWS)),
    *JOBS,
    *(
        replace(job, is_ddp=True)
        for job in JOBS
        if job.recipe in (LORA, WEIGHTS) and not job.is_killed
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The times of a run, in seconds since its first command. `trl sft` has only `exit_s`.

    Attributes:
        first_step_s: When the first site began to train.
        step_ends_s: When the last site ended each step.
        saved_s: When the last site had saved its model.
        exit_s: When the last process had ended.
        choice: What `Auto` said last of its rounds.
        load: The machine's load average at the end.
    """

    steps: int
    exit_s: float
    first_step_s: float = 0.0
    step_ends_s: list[float]
    saved_s: float = 0.0
    choice: str = ""
    commit: str
    load: float

    @property
    def seconds(self) -> float:
        return self.exit_s - self.first_step_s

    def store(self, folder: Path, case: Case) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{case.name}.json").write_text(json.dumps(asdict(self)) + "\n")


def stored(folder: Path, case: Case) -> Result | None:
    path = folder / f"{case.name}.json"
    return Result(**json.loads(path.read_text())) if path.exists() else None
