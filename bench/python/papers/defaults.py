"""The named methods without arguments, beside `Auto`. Three papers share this study."""

from __future__ import annotations

import contextlib
import itertools
import math
from dataclasses import dataclass
from typing import Any

import losses
from losses import Losses, above_text, is_within, losses_of
from measured import OutOfTime, Record, Rows
from paper import Goal

WIDTH, RATE, FINE_TUNING_RATE = 48, 0.005, 0.001
DELAY_S, SLOW_BYTES_PER_S = 4e-4, 6e6
"""A step takes 1 ms on the host's clock, and a message takes two such delays."""
SHORT, LONG = 200, 3000
GOAL = 2
SETTING = f"""The runs *without arguments* have one seed, and a GPT of 69,000 parameters on which no
rule was fitted. They pretrain it and fine-tune it, on 2 and 4 islands, for {SHORT} and {LONG:,}
steps. A round trip takes {4 * DELAY_S / 1e-3:g} steps. One more run has a link on which the model
needs {69_120 * 4 / SLOW_BYTES_PER_S / 1e-3:.0f} steps in fp32."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cell:
    """A kind of run."""

    islands: int
    steps: int
    fine_tunes: bool = False
    delay_s: float = DELAY_S
    bytes_per_s: float | None = None

    def __str__(self) -> str:
        task = "fine-tune" if self.fine_tunes else "pretraining"
        link = "" if self.bytes_per_s is None else ", slow link"
        link += "" if self.delay_s == DELAY_S else f", round trip of {4e3 * self.delay_s:g} steps"
        return f"{task}, {self.islands} islands, {self.steps:,} steps{link}"


CELLS = tuple(
    Cell(islands=islands, steps=steps, fine_tunes=fine_tunes)
    for fine_tunes, steps, islands in itertools.product((False, True), (SHORT, LONG), (2, 4))
)
SLOW = Cell(islands=2, steps=SHORT, bytes_per_s=SLOW_BYTES_PER_S)


def _train_ported(*, text: str, cell: str, **settings: Any) -> dict[str, Any]:
    """`text` keeps runs apart as in `losses`, and `cell` names a run for the page."""
    from loss_job import run_ported

    return run_ported(**settings)


def run(record: Record, method: str, cell: Cell, **options: Any) -> None:
    """Measures a method in a cell with one seed, unless time is up."""
    from loss_job import text_digest

    text_mb = 1 if record.is_tiny else 8
    with contextlib.suppress(OutOfTime):
        record.measure(
            _train_ported,
            method=method,
            options=options,
            cell=str(cell),
            islands=2 if record.is_tiny else cell.islands,
            steps=12 if record.is_tiny else cell.steps,
            fine_tunes=cell.fine_tunes,
            lr=FINE_TUNING_RATE if cell.fine_tunes else RATE,
            batch=losses.BATCH,
            width=WIDTH,
            delay_s=cell.delay_s,
            bytes_per_s=cell.bytes_per_s,
            text_mb=text_mb,
            text=text_digest(text_mb),
            seed=losses.SEEDS[0],
        )


def measure(record: Record, *, method: str) -> None:
    cheapest_first = sorted((*CELLS, SLOW), key=lambda cell: cell.steps * cell.islands)
    for cell in (CELLS[-1], SLOW) if record.is_tiny else cheapest_first:
        for one in ("Auto", method):
            run(record, one, cell)


def losses_in(rows: Rows, method: str, cell: Cell) -> Losses:
    return losses_of(rows, method=method, cell=str(cell))


def _above_auto(rows: Rows, method: str, cell: Cell) -> float:
    return losses_in(rows, method, cell).above(losses_in(rows, "Auto", cell))


def goal(rows: Rows, method: str) -> Goal:
    """Returns the range of all cells."""
    percents = [_above_auto(rows, method, cell) for cell in (*CELLS, SLOW)]
    found = sorted(percent for percent in percents if not math.isnan(percent)) or [math.nan]
    return Goal(
        what=f"without arguments: loss in {len(percents)} runs, beside `Auto`'s",
        goal=f"within {GOAL} %",
        ours=f"from {above_text(found[0])} to {above_text(found[-1])}",
        is_met=is_within(GOAL, *percents),
    )
