"""The cases of sooner.py, and what is kept of each run."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from pathlib import Path

ROUND_TRIP_MS, CONGESTION = 80, "cubic"
_BATCH, _HELD_OUT = 32, 0.05
CORES = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """What is trained, and on which links. `width` and `layers` are those of sooner_recipe.py, and
    0 stands for `trl sft`, which is not paced. `fragments` replaces what `Auto` chooses by the
    size. A row of `trl sft` has so many `answers`. With `has_hook`, a hook on the model keeps the
    batches whole. A `profile` of tests/wan is scaled so that its hosts have `mbit`."""

    name: str
    steps: int
    mbit: float
    width: int = 0
    layers: int = 0
    step_s: float = 0.0
    fragments: int = 0
    evaluations: int = 0
    answers: int = 1
    has_hook: bool = False
    profile: str = ""

    @property
    def arguments(self) -> list[str]:
        """Those of sooner_recipe.py."""
        values = {"width": self.width, "layers": self.layers}
        values |= {"steps": self.steps, "step-s": self.step_s}
        if self.evaluations:
            values["eval-steps"] = max(1, self.steps // self.evaluations)
            values["eval-rows"] = round(_HELD_OUT * _BATCH * self.steps)
        words = [f"--{name}={value}" for name, value in values.items()]
        return [*words, "--hook"] if self.has_hook else words

    @property
    def evaluating_s(self) -> float:
        """The time for which the evaluations of a run alone sleep."""
        return self.evaluations * _HELD_OUT * self.steps * self.step_s / 3


NIGHT = Recipe(name="night", steps=200, mbit=5, width=512, layers=4, step_s=24.0, fragments=32)
"""8 B parameters at 3 Gbit/s, both divided by 600, with the fragments of the real size."""
EVALUATED = replace(NIGHT, name="evaluated", evaluations=4)
LORA = Recipe(name="lora", steps=120, mbit=20, width=288, layers=2, step_s=2.0)
"""42 M parameters at 400 Mbit/s, both divided by 20."""
WEIGHTS = Recipe(name="weights", steps=120, mbit=4.2, width=288, layers=4, step_s=3.0, fragments=16)
"""1 B parameters at 1 Gbit/s, both divided by 238, with the fragments of the real size."""
ACCUMULATED = Recipe(
    name="accumulated",
    steps=200,
    mbit=3.75,
    width=256,
    layers=4,
    step_s=8.0,
    fragments=16,
    has_hook=True,
)
"""Eight sites have one batch each, so nothing is left to cut."""
CONTINENTS = replace(
    ACCUMULATED, name="continents", steps=150, mbit=15, width=512, profile="three-continents"
)
FASTER = replace(ACCUMULATED, name="faster", steps=120, mbit=15, width=512, step_s=6.0)
SMOLLM2 = Recipe(name="smollm2", steps=32, mbit=100)
"""That of docs/start/recipe.md."""
LONG_ROWS = replace(SMOLLM2, name="smollm2-long", answers=6)

MIXED_SPEEDS = (1.0, 1.0, 1.0, 1.0, 0.5, 0.5, 0.25, 0.25)
THIN_UPLINK = 1 / 20
KILLS_EVERY_S = 30.0

ALONE_STEPS, DDP_STEPS = 3, 2
"""Without atoll all steps are alike, and a night's would take up to half a day."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """One run. With one site, that is the recipe without atoll. The last site `is_slow`, at a third
    of the speed, or `is_killed` after a third of the steps. Or it `has_thin_uplink`, and the job
    has --drain-slow. Sites that `are_mixed` have `MIXED_SPEEDS`. With `has_churn`, a random site is
    killed again and again. A case that `is_stretched` has a core's worth for each site."""

    recipe: Recipe
    sites: int = 1
    is_slow: bool = False
    is_killed: bool = False
    are_mixed: bool = False
    has_churn: bool = False
    has_thin_uplink: bool = False
    is_ddp: bool = False
    is_stretched: bool = False

    @property
    def name(self) -> str:
        marks = {"slow": self.is_slow, "kill": self.is_killed, "mixed": self.are_mixed}
        marks |= {"churn": self.has_churn, "uplink": self.has_thin_uplink, "ddp": self.is_ddp}
        marks["stretched"] = self.is_stretched
        sites = "alone" if self.sites == 1 else str(self.sites)
        return "-".join([self.recipe.name, sites, *(mark for mark in marks if marks[mark])])

    @property
    def stretch(self) -> float:
        """Steps, transfers and round trips take so many times as long, and the run's times are
        divided by that. Only the cores keep their speed."""
        return self.sites / CORES if self.is_stretched else 1.0

    @property
    def speeds(self) -> list[float]:
        if self.are_mixed:
            return [*MIXED_SPEEDS]
        return [1.0] * (self.sites - 1) + [1 / 3 if self.is_slow else 1.0]

    @property
    def useful_speed(self) -> float:
        """The sum of the speeds of the sites that stay."""
        return sum(self.speeds[:-1] if self.has_thin_uplink else self.speeds)

    @property
    def method_options(self) -> str:
        """The recipe paces itself with hooks, so slow sites pass steps only if its user agrees.
        With a hook on the model, that user must also let the sites divide the accumulation."""
        options = [f"fragments={self.recipe.fragments}"] if self.recipe.fragments else []
        may_skip = self.are_mixed or self.recipe.has_hook
        return ",".join([*options, "divide=turns"] if may_skip else options)

    @property
    def most_steps(self) -> int:
        """The steps that are run."""
        if self.is_ddp:
            return 1 if self.recipe == NIGHT else DDP_STEPS  # A night's step takes minutes.
        return ALONE_STEPS if self.sites == 1 and self.recipe.layers else self.recipe.steps

    @property
    def alone(self) -> Case:
        return Case(recipe=NIGHT if self.recipe == EVALUATED else self.recipe)


SITES = (2, 4, 8)
JOBS = [
    *(Case(recipe=NIGHT, sites=sites) for sites in SITES),
    Case(recipe=EVALUATED, sites=8, is_killed=True),
    *(Case(recipe=LORA, sites=sites) for sites in SITES),
    Case(recipe=LORA, sites=8, is_stretched=True),
    Case(recipe=LORA, sites=4, is_slow=True),
    *(Case(recipe=WEIGHTS, sites=sites) for sites in SITES),
    Case(recipe=WEIGHTS, sites=8, is_stretched=True),
    *(Case(recipe=recipe, sites=2) for recipe in (SMOLLM2, LONG_ROWS)),
]
UNEQUAL = {
    Case(recipe=ACCUMULATED, sites=8): "eight equal sites",
    Case(recipe=ACCUMULATED, sites=8, are_mixed=True): "four fast, two at 1/2, two at 1/4",
    Case(recipe=ACCUMULATED, sites=8, has_churn=True): "eight, one killed every 30 s",
    Case(recipe=ACCUMULATED, sites=8, has_thin_uplink=True): "eight, one with 1/20 of the uplink",
    Case(recipe=CONTINENTS, sites=6): "six on three continents",
    Case(recipe=FASTER, sites=5, has_thin_uplink=True): "five, one with 1/20 of the uplink",
}
"""Jobs on sites as people have them, with their titles."""
ALL_JOBS = [*JOBS, *UNEQUAL]
CASES = [
    *dict.fromkeys(job.alone for job in ALL_JOBS),
    *ALL_JOBS,
    *(
        replace(job, is_ddp=True)
        for job in JOBS
        if job.recipe.layers and not (job.is_killed or job.is_stretched)
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The times of a run, in seconds since its first command. `trl sft` has only `exit_s`.

    Attributes:
        ready_s: When the last site's Trainer existed.
        first_step_s: When the last site began to train.
        step_ends_s: When the last site ended each step.
        saved_s: When the last site had saved its model.
        exit_s: When the last process had ended.
        kills: Those of a case with churn.
        choice: What `Auto` said last of its rounds.
        load: The machine's mean load average while the run trained.
    """

    steps: int
    exit_s: float
    ready_s: float = 0.0
    first_step_s: float = 0.0
    step_ends_s: list[float]
    saved_s: float = 0.0
    kills: int = 0
    choice: str = ""
    commit: str
    load: float

    @property
    def seconds(self) -> float:
        return self.exit_s - self.ready_s

    @property
    def steps_s(self) -> list[float]:
        return [end - before for before, end in pairwise([self.first_step_s, *self.step_ends_s])]

    def store(self, folder: Path, case: Case) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{case.name}.json").write_text(json.dumps(asdict(self)) + "\n")


def stored(folder: Path, case: Case) -> Result | None:
    path = folder / f"{case.name}.json"
    return Result(**json.loads(path.read_text())) if path.exists() else None


def alone_s(folder: Path, job: Case, steps: int) -> float | None:
    """Returns the time of so many steps alone. Those that were not run count like the fastest."""
    if (run := stored(folder, job.alone)) is None:
        return None
    rest_s = (steps - run.steps) * min(run.steps_s, default=0.0)
    return run.seconds + rest_s + job.recipe.evaluating_s


def ddp_s(folder: Path, job: Case, steps: int) -> float | None:
    """Returns the time of so many steps like DDP's fastest. Its start and its end are free."""
    run = stored(folder, replace(job, is_ddp=True))
    return None if run is None else steps * min(run.steps_s)
