"""What a paper's module gives to `make papers`.

The command finds every `paper_NAME.py` in this folder, and reads its `PAPER`:

    def _time_a_kill(workers: int, seed: int) -> dict[str, float]:
        return {"seconds": ...}                            # anything that JSON holds

    def _recovery(record: Record) -> None:                 # a part, with a record of its own
        for seed in range(1 if record.is_tiny else 5):
            record.measure(_time_a_kill, workers=8, seed=seed)

    def _write(parts: Parts) -> Section:                   # from the records alone
        seconds = median(one["seconds"] for one in parts["recovery"].results(workers=8))
        goal = Goal(what="recovery", goal="under 1 s", ours=f"{seconds:.2f} s", is_met=seconds < 1)
        return Section(claim="...", goals=[goal], findings=["..."], setting=["..."])

    def _draw(parts: Parts, figure: Figure) -> None:
        figure.subplots().bar(...)

    PAPER = Paper(title="...", arxiv="...", parts={"recovery": _recovery}, write=_write, draw=_draw)

`make papers ONLY=NAME` then stores bench/results/papers/NAME-recovery.json, draws NAME.svg beside
it, and writes the page. A stopped run goes on at the `measure` that it had not finished, so keep
each one short. With `is_tiny` a part takes seconds, and `write` and `draw` must accept its record.

A module imports torch only where it measures, because writing the page imports all modules. It can
import from `FOLDERS`, and raises `CannotMeasure` if the machine lacks what it needs.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from measured import Record, Rows

if TYPE_CHECKING:
    from matplotlib.figure import Figure

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = (
    "examples",
    "tests/python",
    "tests/wan",
    "bench/python/reproduce",
    "bench/python/elastic",
)
sys.path.extend(str(ROOT / folder) for folder in FOLDERS)

Parts = Mapping[str, Rows]
"""The stored rows of a paper, by the name of the part."""


class CannotMeasure(Exception):
    """This machine cannot run a part. The message says what it lacks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Goal:
    """A row of the table that puts our figure beside the one that we aim at."""

    what: str
    goal: str
    ours: str
    is_met: bool | None
    """None if a run is missing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Section:
    """A paper's part of the page, in Markdown. The page wraps the lines.

    Attributes:
        claim: What the paper reports, in a paragraph.
        findings: The paragraphs below the picture. They name the cause of each miss.
        setting: How our setting differs from the paper's, as the items of a list.
    """

    claim: str
    goals: Sequence[Goal]
    findings: Sequence[str]
    setting: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Paper:
    """The page lists the papers in the order of their `arxiv` numbers."""

    title: str
    arxiv: str
    parts: Mapping[str, Callable[[Record], None]]
    write: Callable[[Parts], Section]
    draw: Callable[[Parts, Figure], None]
