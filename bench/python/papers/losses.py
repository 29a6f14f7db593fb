"""The loss studies that three papers share: their recipe, its tuning, and their statistics."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import TYPE_CHECKING, Any

from measured import OutOfTime, Record, Rows

if TYPE_CHECKING:
    from matplotlib.axes import Axes

ROUND_STEPS, ROUNDS, BATCH = 10, 300, 16
TUNING_SEED, SEEDS = 0, (1, 2)
RATES = (0.0025, 0.005, 0.01, 0.02, 0.04, 0.08)
OUTER_RATES = (0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0)
OUTER_MOMENTUM = 0.9
SETTING = f"""Our GPT has 34,000 parameters, and reads bytes of the installed code and English, so
other packages give slightly other losses. It trains for {ROUNDS} rounds of {ROUND_STEPS} steps,
each of {BATCH} sequences of 32 bytes on all islands together. The shipped methods run in one
process, on the tests' host in memory. A loss is the mean of {len(SEEDS)} seeds, and *tuned*
learning rates were chosen with a third."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Arm:
    """A way to train: a class of atoll with its arguments, and the inner learning rate."""

    method: str
    islands: int
    lr: float
    options: dict[str, Any] = field(default_factory=dict)

    def with_options(self, **options: Any) -> Arm:
        return replace(self, options=self.options | options)


def _pretrain(*, text: str, **settings: Any) -> dict[str, Any]:
    """`text` only keeps runs apart: it changes with the installed packages, and so does a loss."""
    from loss_job import run

    return run(**settings)


def _loss(record: Record, arm: Arm, *, seed: int, is_apart: bool = False) -> float:
    from loss_job import text_digest

    text_mb = 1 if record.is_tiny else 8
    result = record.measure(
        _pretrain,
        method=arm.method,
        options={"sync_every": ROUND_STEPS, **arm.options},
        islands=arm.islands,
        is_apart=is_apart,
        lr=arm.lr,
        batch=BATCH,
        steps=ROUND_STEPS * (2 if record.is_tiny else ROUNDS),
        text_mb=text_mb,
        text=text_digest(text_mb),
        seed=seed,
    )
    return float(result["loss"])


def report(record: Record, arm: Arm, *, is_apart: bool = False) -> None:
    """Runs an arm with the seeds that the page reports. Once time is up it leaves them out,
    which the page says, and `--keep` adds them later."""
    for seed in SEEDS[:1] if record.is_tiny else SEEDS:
        with contextlib.suppress(OutOfTime):
            _loss(record, arm, seed=seed, is_apart=is_apart)


def downhill(grid: Sequence[float], start: float, cost: Callable[[float], float]) -> float:
    """Returns a point of the grid whose neighbours cost no less, walking there from `start`."""
    at = grid.index(start)
    for step in (1, -1):
        while 0 <= at + step < len(grid) and cost(grid[at]) > cost(grid[at + step]):
            at += step
    return grid[at]


def with_best_rate(record: Record, arm: Arm) -> Arm:
    def cost(lr: float) -> float:
        return _loss(record, replace(arm, lr=lr), seed=TUNING_SEED)

    return arm if record.is_tiny else replace(arm, lr=downhill(RATES, arm.lr, cost))


def with_best_option(record: Record, arm: Arm, name: str, grid: Sequence[float]) -> Arm:
    def cost(value: float) -> float:
        return _loss(record, arm.with_options(**{name: value}), seed=TUNING_SEED)

    if record.is_tiny:
        return arm
    return arm.with_options(**{name: downhill(grid, arm.options[name], cost)})


def data_parallel(record: Record) -> Arm:
    """One island with the whole batch computes what synchronous data parallelism does."""
    alone = Arm(method="LocalSGD", islands=1, lr=0.01, options={"sync_every": 1000})
    return with_best_rate(record, alone)


def tuned_diloco(record: Record, islands: int) -> Arm:
    """Chooses the outer learning rate of the paper's algorithm, and then the inner one."""
    lr = data_parallel(record).lr
    options = {"outer_lr": 0.2, "outer_momentum": OUTER_MOMENTUM}
    arm = Arm(method="DiLoCo", islands=islands, lr=lr, options=options)
    return with_best_rate(record, with_best_option(record, arm, "outer_lr", OUTER_RATES))


# --- reading the records --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Losses:
    """An arm's held-out losses with the reported seeds. Without a seed, its figures are NaN."""

    by_seed: list[float]

    @property
    def mean(self) -> float:
        return fmean(self.by_seed or [math.nan])

    def above(self, other: Losses) -> float:
        """Returns by how many per cent the mean exceeds the other's."""
        return 100 * (self.mean / other.mean - 1)


def losses_of(rows: Rows, *, having: Mapping[str, Any] | None = None, **settings: Any) -> Losses:
    """`having` gives options of the method, and None for one that the arm does not set."""
    wanted = (having or {}).items()
    found = [
        row
        for row in rows.where(**settings)
        if row["settings"]["seed"] != TUNING_SEED
        and all(row["settings"]["options"].get(name) == value for name, value in wanted)
    ]
    return Losses(by_seed=[row["result"]["loss"] for row in found])


def is_within(limit: float, *percents: float) -> bool | None:
    """Returns whether no figure is above the limit; None if that depends on a missing one."""
    if any(percent > limit for percent in percents):
        return False
    return None if any(map(math.isnan, percents)) else True


def above_text(percent: float) -> str:
    if math.isnan(percent):
        return "not run"
    return f"{abs(percent):.1f} % {'above' if percent >= 0 else 'below'}"


def draw_above(axes: Axes, arms: Mapping[str, Losses], base: Losses, goal: float | None) -> None:
    """Draws how far each arm's loss is above `base`: a bar for the mean, and a dot for a seed."""
    for place, arm in enumerate(arms.values()):
        if not (arm.by_seed and base.by_seed):
            axes.text(0, place, " not run", va="center", color="0.4")
            continue
        axes.barh(place, arm.above(base), 0.6, color="C0", alpha=0.6)
        seeds = [100 * (loss / base.mean - 1) for loss in arm.by_seed]
        axes.plot(seeds, [place] * len(seeds), "k.", markersize=4)
    axes.axvline(0, color="k", linewidth=0.8)
    if goal is not None:
        axes.axvline(goal, color="0.5", linestyle="--")
        axes.annotate(" goal", (goal, -0.5), va="top", color="0.4")
    axes.set_yticks(range(len(arms)), [*arms])
    axes.set_ylim(len(arms) - 0.5, -0.5)
