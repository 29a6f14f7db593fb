"""NoLoCo: the wait in a round as the islands become many, and the loss."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import defaults
import losses
import noloco_waits as timed
from losses import Losses, above_text, draw_above, is_within, losses_of
from measured import Record, Rows
from paper import Goal, Paper, Parts, Section

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LOSS_ISLANDS = 8
BETAS = (0.35, 0.5, 0.7, 1.0, 1.4)
AUTHORS_DILOCO = {"outer_lr": 0.7, "outer_momentum": 0.3}
"""NoLoCo's authors give these to their baseline, which exchanges half as often as NoLoCo."""
EIGHT = defaults.Cell(islands=8, steps=defaults.LONG)
SIXTEEN = defaults.Cell(islands=16, steps=1000)
NEAR_S = 5e-5
"""With this delay, a swap takes less than a step, as in the other losses of this page."""
MANY = (replace(EIGHT, delay_s=NEAR_S), replace(SIXTEEN, delay_s=NEAR_S))
MANY_GOAL = 2.5


def _many(record: Record) -> None:
    """Both methods exchange equally often, and leave all else to the rules."""
    for cell in MANY:
        defaults.run(record, "DiLoCo", _for_diloco(cell), sync_every=losses.ROUND_STEPS)
        defaults.run(record, "NoLoCo", cell, sync_every=losses.ROUND_STEPS)


def _for_diloco(cell: defaults.Cell) -> defaults.Cell:
    """DiLoCo waits for its exchanges, so its loss is the same on any link."""
    return replace(cell, delay_s=defaults.DELAY_S)


def _tuned_noloco(record: Record) -> losses.Arm:
    """Chooses the inner learning rate for the paper's outer one, and then the outer one."""
    lr = losses.data_parallel(record).lr
    options = {"form": "paper", "beta": 0.7}
    arm = losses.Arm(method="NoLoCo", islands=LOSS_ISLANDS, lr=lr, options=options)
    return losses.with_best_option(record, losses.with_best_rate(record, arm), "beta", BETAS)


def _loss(record: Record) -> None:
    diloco = losses.tuned_diloco(record, islands=LOSS_ISLANDS)
    noloco = _tuned_noloco(record)
    for arm in (
        diloco,
        replace(losses.data_parallel(record), method="NoLoCo", islands=LOSS_ISLANDS, options={}),
        noloco,
        replace(noloco, options={"beta": noloco.options["beta"], **timed.QUORUM}),
        losses.tuned_diloco(record, islands=2),
        replace(noloco, islands=2),
        replace(noloco, method="DiLoCo", options=AUTHORS_DILOCO),
        noloco.with_options(sync_every=losses.ROUND_STEPS // 2),
    ):
        losses.report(record, arm)


# --- writing --------------------------------------------------------------------------------------

_FORMS = {"its own step": MANY_GOAL, "the paper's form": 2, "the paper's step": 2}
"""By how many per cent each one's loss may exceed that of the tuned DiLoCo."""


def _arm(rows: Rows, method: str, *, islands: int = LOSS_ISLANDS, **options: Any) -> Losses:
    usual = {"sync_every": losses.ROUND_STEPS, "codec": None}
    if method == "DiLoCo":
        usual["outer_momentum"] = losses.OUTER_MOMENTUM
    return losses_of(rows, method=method, islands=islands, having=usual | options)


def _comparisons(rows: Rows) -> dict[str, tuple[Losses, Losses]]:
    """Returns NoLoCo's losses and DiLoCo's. The first three are the goals' comparisons."""
    diloco = _arm(rows, "DiLoCo")
    twice = _arm(rows, "NoLoCo", sync_every=losses.ROUND_STEPS // 2)
    return {
        "its own step": (_arm(rows, "NoLoCo", beta=None), diloco),
        "the paper's form": (_arm(rows, "NoLoCo", form="paper"), diloco),
        "the paper's step": (_arm(rows, "NoLoCo", codec="int8"), diloco),
        "2 islands": (_arm(rows, "NoLoCo", islands=2), _arm(rows, "DiLoCo", islands=2)),
        "twice as often": (twice, diloco),
        "as in the paper": (twice, _arm(rows, "DiLoCo", **AUTHORS_DILOCO)),
    }


def _percent_of_diloco(rows: Rows, label: str) -> dict[str, float]:
    """Returns a form's or a rule's wait on the most islands, by the kind of steps."""
    size = max(rows.values("islands"))
    waits = {name: timed.waits_s(rows, steps) for steps, name in timed.STEPS.items()}
    return {name: 100 * one[label][size] / one["DiLoCo"][size] for name, one in waits.items()}


def _percents_text(percents: dict[str, float]) -> str:
    return ", ".join(f"{percent:.0f} % with {name}" for name, percent in percents.items())


def _of_many(rows: Rows) -> dict[defaults.Cell, tuple[Losses, Losses]]:
    """Returns NoLoCo's losses with its own step, and DiLoCo's."""
    return {
        cell: (
            defaults.losses_in(rows, "NoLoCo", cell),
            defaults.losses_in(rows, "DiLoCo", _for_diloco(cell)),
        )
        for cell in MANY
    }


def _goals(parts: Parts) -> list[Goal]:
    most = max(parts["wait"].values("islands"))
    goals = [defaults.goal(parts["defaults"], "NoLoCo")]
    for cell, (noloco, diloco) in _of_many(parts["many"]).items():
        goals.append(
            Goal(
                what=f"its own step: loss on {cell.islands} islands, beside the default DiLoCo's",
                goal=f"within {MANY_GOAL} %",
                ours=above_text(noloco.above(diloco)),
                is_met=is_within(MANY_GOAL, noloco.above(diloco)),
            )
        )
    for form, limit in _FORMS.items():
        percents = _percent_of_diloco(parts["wait"], f"NoLoCo, {form}")
        noloco, diloco = _comparisons(parts["loss"])[form]
        goals += [
            Goal(
                what=f"{form}: wait on {most} islands, of DiLoCo's",
                goal="10 %",
                ours=_percents_text(percents),
                is_met=max(percents.values()) <= 10,
            ),
            Goal(
                what=f"{form}: loss on {LOSS_ISLANDS} islands, beside the tuned DiLoCo's",
                goal=f"within {limit} %",
                ours=above_text(noloco.above(diloco)),
                is_met=is_within(limit, noloco.above(diloco)),
            ),
        ]
    return goals


def _findings(parts: Parts) -> list[str]:
    floor = _percents_text(_percent_of_diloco(parts["wait"], "floor of a pair"))
    above = {
        label: above_text(noloco.above(diloco))
        for label, (noloco, diloco) in _comparisons(parts["loss"]).items()
    }
    return [
        """By default `NoLoCo` takes *its own step*: each island takes Nesterov's step, and averages
        the result with partners on a hypercube. `beta=0.7` chooses *the paper's step*, in int8 and
        with a quorum. *The paper's form* has neither. The *default DiLoCo* is the fairer baseline,
        since it has the same rules for the inner optimizer, which the tuned one lacks.""",
        f"""**The loss** is higher because an island's work needs three or four rounds to reach all
        others, and a swap is applied a step late. On 2 islands, the paper's form ends
        {above["2 islands"]} DiLoCo. The paper lets NoLoCo exchange twice as often, which gives
        {above["twice as often"]} on {LOSS_ISLANDS} islands. Beside its authors' weaker settings for
        DiLoCo, that is {above["as in the paper"]}.""",
        f"""**The wait** misses the goal because of the scale. A pair's floor, computed from the
        same delays and steps, is this part of DiLoCo's wait already: {floor}. The paper's form
        waits one trip more, for its partner's receipt, since going on sooner would take another
        copy of the model. With a quorum all islands still commit each round together, which on 32
        outlasts so short a round.""",
    ]


def _write(parts: Parts) -> Section:
    return Section(
        claim="""Averaging with one random partner replaces the all-reduce. For a few hundred
            accelerators on the internet, the paper estimates that this step is an order of
            magnitude faster than DiLoCo's. Its models of 125 M to 6.8 B parameters converge up to
            4 % faster.""",
        goals=_goals(parts),
        findings=_findings(parts),
        setting=[
            f"""The paper computes its times from a model. We run a real process for each island, on
            shared cores, with {timed.PARAMETERS:,} parameters and without TLS. One-way delays are
            log-normal, with a median of {timed.MEDIAN_DELAY_MS:g} ms and a sigma of {timed.SIGMA}.
            A round has {timed.ROUND_STEPS} steps of {timed.STEP_S} s, which with stragglers vary by
            the same sigma. A wait is the mean of {timed.ROUNDS} rounds.""",
            f"""The losses come from the [settings of DiLoCo](#diloco), with rounds of
            {losses.ROUND_STEPS} steps. The run on 16 islands has {SIXTEEN.steps:,} steps. In the
            paper's form each island ends with its own model, and their losses are averaged.""",
            "The paper also routes a pipeline's micro-batches at random. We have no stages.",
        ],
    )


def _draw(parts: Parts, figure: Figure) -> None:
    *panels, right = figure.subplots(1, 3, width_ratios=(3, 3, 2))
    panels[1].sharey(panels[0])
    islands = parts["wait"].values("islands")
    for axes, (steps, name) in zip(panels, timed.STEPS.items(), strict=True):
        waits = timed.waits_s(parts["wait"], steps)
        for label in (*timed.FORMS, "floor of a pair"):
            color = "C1" if label.startswith("DiLoCo") else "C0"
            style = (
                ":"
                if label in timed.RULES
                else "o--"
                if "quorum" in timed.FORMS[label][1]
                else "o-"
            )
            seconds = [waits[label][count] for count in islands]
            axes.plot(islands, seconds, style, color=color, label=label)
        axes.set(title=name, xlabel="islands", xticks=islands)
    panels[0].set(ylabel="wait in a round, in s", ylim=0)
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=5)
    comparisons = _comparisons(parts["loss"])
    forms = {form: comparisons[form][0] for form in _FORMS}
    draw_above(right, forms, _arm(parts["loss"], "DiLoCo"), goal=2)
    right.set(title="NoLoCo", xlabel="loss above DiLoCo's, in %")


PAPER = Paper(
    title="NoLoCo",
    arxiv="2506.10911",
    parts={
        "wait": timed.measure,
        "loss": _loss,
        "defaults": partial(defaults.measure, method="NoLoCo"),
        "many": _many,
    },
    write=_write,
    draw=_draw,
)
