"""DiLoCo: the held-out loss beside data parallelism, LocalSGD and `Auto`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import defaults
import losses
from losses import Losses, above_text, draw_above, is_within, losses_of
from measured import Record, Rows
from paper import Goal, Paper, Parts, Section

if TYPE_CHECKING:
    from matplotlib.figure import Figure

ISLANDS = (2, 8)
SETTINGS = ((2, False), (8, False), (2, True), (8, True))
"""The islands, and whether each has its own kinds of text."""
METHODS = ("DiLoCo", "LocalSGD", "Auto")
AUTO = {"exchange_steps": 1, "fragments": 1}
"""A fast link, as the other methods have here. Assuming it makes the runs repeatable."""


def _arms(record: Record, islands: int) -> list[losses.Arm]:
    alone = losses.data_parallel(record)
    diloco = losses.tuned_diloco(record, islands)
    local = losses.with_best_rate(record, replace(diloco, method="LocalSGD", options={}))
    return [diloco, local, replace(alone, method="Auto", islands=islands, options=AUTO)]


def _loss(record: Record) -> None:
    alone = losses.data_parallel(record)
    for factor in (1, 2, 0.5):
        losses.report(record, replace(alone, lr=factor * alone.lr))
    for islands, is_apart in SETTINGS:
        for arm in _arms(record, islands):
            losses.report(record, arm, is_apart=is_apart)


def _baseline(rows: Rows) -> Losses:
    """Returns data parallelism at its best learning rate, which one seed chooses too coarsely."""
    by_rate = [losses_of(rows, islands=1, lr=lr) for lr in rows.values("lr", islands=1)]
    return min((arm for arm in by_rate if arm.by_seed), key=lambda arm: arm.mean)


def _settings(rows: Rows) -> dict[str, dict[str, Losses]]:
    """Returns the losses by the setting's label, and by method."""
    return {
        f"{islands} islands{', data by site' if is_apart else ''}": {
            method: losses_of(rows, method=method, islands=islands, is_apart=is_apart)
            for method in METHODS
        }
        for islands, is_apart in SETTINGS
    }


def _write(parts: Parts) -> Section:
    rows = parts["loss"]
    alone, settings = _baseline(rows), _settings(rows)
    margins = [arms["DiLoCo"].above(arms["LocalSGD"]) for arms in settings.values()]
    costs = []
    for islands in ISLANDS:
        shared, apart = (
            losses_of(rows, method="DiLoCo", islands=islands, is_apart=is_apart).above(alone)
            for is_apart in (False, True)
        )
        cost = Goal(
            what=f"tuned: loss on {islands} islands, beside data parallelism's",
            goal="within 2 %",
            ours=f"{above_text(shared)}, and {above_text(apart)} with data by site",
            is_met=is_within(2, shared, apart),
        )
        costs.append(cost)
    return Section(
        claim="""On 8 workers, DiLoCo trains as well as fully synchronous training with the same
            total batch, and communicates 500 times less: a perplexity of 15.02 against 15.30. Plain
            averaging does worse than its outer momentum, and data that differs by worker does no
            harm.""",
        goals=[
            *costs,
            Goal(
                what="tuned: loss in those four settings, beside LocalSGD's",
                goal="below it",
                ours=f"from {above_text(min(margins))} to {above_text(max(margins))}",
                is_met=is_within(0, *margins),
            ),
            defaults.goal(parts["defaults"], "DiLoCo"),
        ],
        findings=[
            """Eight islands miss the goal, and so does `Auto`. Each of them has only 64 bytes in a
            step, so its model drifts far from the others' within a round.""",
        ],
        setting=[
            """The paper trains 150 M parameters on C4 in rounds of 500 steps, and starts from a
            model that one worker has trained for 24,000 steps. Ours start from random weights.""",
            losses.SETTING,
            """One island with the whole batch stands for data parallelism, and shows the best of
            three learning rates. With *data by site*, each island reads one or two of four kinds of
            text.""",
            defaults.SETTING,
        ],
    )


def _draw(parts: Parts, figure: Figure) -> None:
    rows = parts["loss"]
    alone, settings = _baseline(rows), _settings(rows)
    panels = figure.subplots(1, len(settings), sharex=True, sharey=True)
    for axes, (label, arms) in zip(panels, settings.items(), strict=True):
        draw_above(axes, arms, alone, goal=2)
        axes.set_title(label, fontsize=9)
    figure.supxlabel("held-out loss above that of data parallelism, in %", fontsize=9)


PAPER = Paper(
    title="DiLoCo",
    arxiv="2311.08105",
    parts={"loss": _loss, "defaults": partial(defaults.measure, method="DiLoCo")},
    write=_write,
    draw=_draw,
)
