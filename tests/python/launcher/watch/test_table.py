"""Narrow terminals lose columns, but names are never truncated."""

from __future__ import annotations

import io

from rich.console import Console

from atoll_launcher.watch.table import Column, fit_table

COLUMNS = (
    Column(title="island", is_text=True),
    Column(title="round", priority=2),
    Column(title="heard", priority=1),
)
ROWS = [["a-very-long-name-of-an-island", "12", "0.1 s ago"]]


def drawn(width: int) -> list[str]:
    console = Console(file=io.StringIO(), width=width)
    console.print(fit_table(COLUMNS, ROWS, width))
    return console.file.getvalue().split()


def test_the_least_important_columns_are_dropped_first():
    assert drawn(80)[:3] == ["island", "round", "heard"]
    assert drawn(40) == ["island", "round", ROWS[0][0], "12"]
    assert drawn(30) == ["island", ROWS[0][0]]
