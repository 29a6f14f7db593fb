"""Sums up the ladder: on each rung, `Auto` at its best learning rate against one site at its."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

from studies import LADDER, ON_LADDER
from summary import Result, family_of, loss_of, read

Runs = dict[tuple[str, float], dict[int, Result]]
"""By arm and learning rate, and then by seed."""


def table(folder: Path) -> str:
    """Returns two tables of the results in the folder. The first has a row for each arm of several
    islands. The second compares the sides wherever both have run at the same learning rate."""
    pairs = [(rung, *one) for rung in LADDER for one in _sides(read(folder / f"{rung}.jsonl"))]
    best = [[rung, label, *_at_best(alone, own)] for rung, label, alone, own in pairs]
    same = [
        [rung, cell]
        for rung, label, alone, own in pairs
        if label == "line-30" and (cell := "; ".join(_at_same(alone, own)))
    ]
    titles = "rung | run | seeds | one site | learning rates | Auto | learning rates | above it"
    more = "rung | Auto above one site, by the learning rate that both have"
    return f"{_table(titles, best)}\n{_table(more, same)}"


def _table(titles: str, rows: list[list[str]]) -> str:
    head = f"| {titles} |\n{'|---' * (titles.count('|') + 1)}|\n"
    return head + "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _sides(results: list[Result]) -> Iterator[tuple[str, Runs, Runs]]:
    """Yields each arm of several islands, the runs of one site with its optimizer, and its own."""
    runs: Runs = defaultdict(dict)
    for one in results:
        runs[one["trial"]["label"], one["trial"]["lr"]][one["trial"]["seed"]] = one
    for label, arm in ON_LADDER.items():
        own = {key: seeds for key, seeds in runs.items() if key[0] == label and arm.islands > 1}
        alone = {
            key: seeds
            for key, seeds in runs.items()
            if (other := ON_LADDER.get(key[0])) and other.islands == 1
            if family_of(other.inner) == arm.inner
        }
        if _seeds(own) & _seeds(alone):
            yield label, alone, own


def _at_best(alone: Runs, own: Runs) -> list[str]:
    first = min(_seeds(alone) & _seeds(own))
    sides = [_best(alone, first), _best(own, first)]
    seeds = sorted(sides[0][1].keys() & sides[1][1].keys())
    losses = [fmean(loss_of(by_seed[seed]) for seed in seeds) for _, by_seed in sides]
    cells = []
    for tried, (rate, by_seed), loss in zip((alone, own), sides, losses, strict=True):
        right = [by_seed[seed]["accuracy"] for seed in seeds if "accuracy" in by_seed[seed]]
        rates = sorted({one for _, one in tried})
        cells += [
            f"{loss:.3f}" + (f", {100 * fmean(right):.1f} % right" if right else ""),
            ", ".join(f"**{one:g}**" if one == rate else f"{one:g}" for one in rates),
        ]
    return [str(len(seeds)), *cells, _gap(*losses)]


def _at_same(alone: Runs, own: Runs) -> Iterator[str]:
    """Yields each learning rate at which both sides have run with seed 0, and its gap."""
    for rate in sorted({rate for _, rate in own}):
        losses = [
            [loss_of(seeds[0]) for (_, one), seeds in side.items() if one == rate and 0 in seeds]
            for side in (alone, own)
        ]
        if all(losses):
            yield f"{rate:g}: {_gap(*map(min, losses))}"


def _gap(site: float, auto: float) -> str:
    return f"{100 * (auto / site - 1):.1f} %"


def _seeds(runs: Runs) -> set[int]:
    return {seed for by_seed in runs.values() for seed in by_seed}


def _best(runs: Runs, seed: int) -> tuple[float, dict[int, Result]]:
    """Returns the learning rate and the results of what does best with that seed."""
    key = min((key for key in runs if seed in runs[key]), key=lambda x: loss_of(runs[x][seed]))
    return key[1], runs[key]
