"""Sums up the study `factor`: the runs of one site, and the cells' token factors. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import fmean, geometric_mean
from typing import Any

from cells import SHORTEST_STEPS, Cell, Measurement, Results, Task
from factor import Factor, times_sooner
from markdown_table import markdown_table

from atoll.methods.auto import token_factor as law


def tables(cells: Sequence[Cell], results: Iterable[Mapping[str, Any]]) -> str:
    """Returns the tables of all that has been measured, and says how much has not."""
    known = Results(results)
    measured = [(cell, seeds) for cell in cells if (seeds := known.seeds_of(cell))]
    measured.sort(key=lambda pair: pair[1][0].rounds)
    complete = sum(len(seeds) == len(cell.seeds) for cell, seeds in measured)
    titles = "cell | rounds | seeds | loss | above one site | token factor | range of seeds"
    titles += " | the law's"
    parts = [
        *[f"{complete} of {len(cells)} cells have all their seeds.\n"] * (complete < len(cells)),
        markdown_table(titles, [_cell_row(*pair) for pair in measured]),
    ]
    return "\n".join(parts)


def rival_table(cells: Sequence[Cell], results: Iterable[Mapping[str, Any]]) -> str:
    """Returns the factors of cells against a site with their optimizer, and with their rival's."""
    known, rows = Results(results), []
    for cell in cells:
        own, rival = known.seeds_of(cell), known.seeds_of(cell, cell.rival)
        if own and len(own) == len(rival):
            means = [_mean([one.factor for one in seeds]) for seeds in (own, rival)]
            losses = [fmean(one.loss for one in own), fmean(one.site_loss for one in own)]
            shown = *(f"{one:.3f}" for one in losses), *map(_shown, means)
            rows.append([cell.task.inner, str(len(own)), *shown])
    titles = "optimizer | seeds | loss | one site's loss | token factor | against AdamW"
    return markdown_table(titles, rows)


def site_table(cells: Sequence[Cell], results: Iterable[Mapping[str, Any]]) -> str:
    """Returns the runs of one site that the factors rest on."""
    known = Results(results)
    tasks = [one for cell in cells for one in (cell.task, *map(cell.task.with_batch, cell.batches))]
    unique = {task.name: task for task in tasks}.values()
    rows = [row for task in unique for row in _site_rows(task, known)]
    return markdown_table("task | steps of one site | best settings | seeds | loss", rows)


def time_table(cells: Sequence[Cell], results: Iterable[Mapping[str, Any]]) -> str:
    """Returns how much sooner the islands reach their loss than one of them with its best batch."""
    known, rows = Results(results), []
    for cell in (one for one in cells if one.batches):
        batches = cell.task.scale.batch, *cell.batches
        found = [known.seeds_of(cell, cell.task.with_batch(one)) for one in batches]
        if all(len(seeds) == len(cell.seeds) for seeds in found):
            factors = [geometric_mean(one.factor.value for one in seeds) for seeds in found]
            factor, waiting = max(factors), fmean(one.waiting for one in found[0])
            sooner = times_sooner(cell.islands, factor, waiting)
            shown = f"{factor:.2f}", f"{100 * waiting:.1f} %", f"{sooner:.1f}"
            best = str(batches[factors.index(factor)])
            rows.append([cell.name, best, *shown])
    titles = "cell | the site's best batch | token factor | waiting | times sooner"
    return markdown_table(titles, rows)


def _site_rows(task: Task, known: Results) -> Iterator[list[str]]:
    steps = SHORTEST_STEPS
    while steps <= task.scale.steps:
        if losses := [one.loss for seed in range(3) if (one := known.site(task, steps, seed))]:
            best = "{:g}{}".format(*known.best_settings(task, steps) or ())
            yield [task.name, f"{steps:,}", best, str(len(losses)), f"{fmean(losses):.3f}"]
        steps *= 2


def _cell_row(cell: Cell, seeds: Sequence[Measurement]) -> list[str]:
    loss, site_loss = fmean(one.loss for one in seeds), fmean(one.site_loss for one in seeds)
    factors = sorted((one.factor for one in seeds), key=lambda one: one.value)
    mean, rounds = _mean(factors), fmean(one.rounds for one in seeds)
    return [
        cell.name,
        f"{rounds:,.0f}",
        f"{len(seeds)}" + f" of {len(cell.seeds)}" * (len(seeds) < len(cell.seeds)),
        f"{loss:.3f}",
        f"{100 * (loss / site_loss - 1):.1f} %",
        _shown(mean),
        f"{_shown(factors[0])} to {_shown(factors[-1])}" * (len(seeds) > 1),
        f"{law.token_factor(rounds, cell.islands):.2f}",
    ]


def _mean(factors: Sequence[Factor]) -> Factor | None:
    """Returns the geometric mean. One bound makes it a bound, and opposite ones leave nothing."""
    bounds = {one.bound for one in factors if one.bound}
    value = geometric_mean(one.value for one in factors)
    return None if len(bounds) > 1 else Factor(value=value, bound=min(bounds, default=None))


def _shown(factor: Factor | None) -> str:
    return f"{factor.bound or ''} {factor.value:.2f}".strip() if factor else "unknown"
