"""The models, token budgets and methods of the studies that `study.py` runs."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """One way to train. Without a method, a single process computes all islands' batches in each
    step, which is equivalent to synchronous data parallelism."""

    method: str | None
    options: dict[str, Any] = field(default_factory=dict)
    inner: str = "adamw"
    slowest: float = 1.0
    """The last island's speed, relative to the others'."""


_STREAMING = {"fragments": 4, "codec": "fp4"}
RECIPES = {
    "data-parallel": Recipe(method=None),
    "diloco": Recipe(method="DiLoCo"),
    "streaming-fp4": Recipe(method="StreamingDiLoCo", options={**_STREAMING, "delay_steps": 1}),
    "sparseloco": Recipe(method="SparseLoCo"),
    "muloco": Recipe(method="MuLoCo", inner="muon"),
    "quorum": Recipe(method="StreamingDiLoCo", options={**_STREAMING, "quorum": 2}, slowest=0.25),
    "diloco-muon": Recipe(method="DiLoCo", inner="muon"),
    "diloco-aro": Recipe(method="DiLoCo", inner="aro"),
    "local-sgd": Recipe(method="LocalSGD"),
    "des-loc": Recipe(method="DesLoc"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    """A model and a budget of tokens. The defaults give 124 M parameters and 197 M tokens."""

    vocabulary: int = 51_200
    layers: int = 12
    heads: int = 12
    width: int = 768
    length: int = 1024
    batch: int = 64
    """Sequences in one step of all islands together."""
    micro_batch: int = 8
    steps: int = 3000
    common_steps: int = 600
    """These first steps are data parallel, and all recipes continue from their result."""
    warm_up: int = 60
    """Steps over which each new optimizer's learning rate rises."""
    sync_every: int = 30
    common_lr: float = 1e-3
    held_out: int = 256
    """Sequences on which the loss is validated."""
    text_mb: int = 1000


@dataclass(frozen=True, slots=True, kw_only=True)
class Study:
    """A grid of recipes, island counts and learning rates. `repeated` recipes get three seeds."""

    scale: Scale
    recipes: tuple[str, ...]
    islands: tuple[int, ...]
    rates: tuple[float, ...]
    repeated: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """One job. The recipe "common" trains the first steps."""

    scale: Scale
    recipe: str
    islands: int
    lr: float
    seed: int

    @property
    def name(self) -> str:
        return f"{self.recipe}-{self.islands}-lr{self.lr:g}-seed{self.seed}"


_MAIN_RECIPES = ("data-parallel", "diloco", "streaming-fp4", "sparseloco", "muloco", "quorum")
_SMALL = Scale(
    vocabulary=256,
    layers=2,
    heads=2,
    width=48,
    length=32,
    batch=32,
    micro_batch=32,
    steps=600,
    common_steps=120,
    warm_up=15,
    sync_every=15,
    common_lr=5e-3,
    held_out=512,
    text_mb=4,
)
STUDIES = {
    "large": Study(
        scale=Scale(),
        recipes=_MAIN_RECIPES,
        islands=(4, 8),
        rates=(1e-3,),
        repeated=("diloco", "streaming-fp4"),
    ),
    "inner": Study(
        scale=_SMALL,
        recipes=("diloco", "diloco-muon", "diloco-aro", "muloco", "local-sgd", "des-loc"),
        islands=(2,),
        rates=(4e-3, 1e-2),
    ),
    "smoke": Study(
        scale=replace(
            _SMALL,
            vocabulary=300,
            layers=4,
            width=16,
            length=16,
            batch=16,
            micro_batch=8,
            steps=28,
            common_steps=4,
            warm_up=2,
            sync_every=6,
            held_out=16,
            text_mb=1,
        ),
        recipes=_MAIN_RECIPES,
        islands=(4, 8),
        rates=(1e-2,),
    ),
}


def trials_of(study: Study) -> list[Trial]:
    """Lists the study's jobs, ordered by seed."""
    return [
        Trial(scale=study.scale, recipe=name, islands=islands, lr=lr, seed=seed)
        for seed in (1, 2, 3)
        for name in study.recipes
        for islands in (study.islands if RECIPES[name].method else (1,))
        for lr in study.rates
        if seed == 1 or name in study.repeated
    ]
