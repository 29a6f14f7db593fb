"""Streaming DiLoCo: the time spent computing against the bandwidth, and the loss."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import defaults
import losses
from losses import Losses, above_text, draw_above, is_within, losses_of
from measured import Record, Rows
from paced_jobs import Job, Stretch, time_jobs
from paper import Goal, Paper, Parts, Section
from wan_profile import Host, Link, Profile

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PARAMETERS, BLOCKS, DELAY_MS = 1 << 18, 8, 0.5
ROUND_STEPS, STEP_S = 100, 0.3
"""With shorter steps, the processor's time for DDP's buckets would keep it below 95 %."""
CODECS = ("fp32", "fp4")
MBITS = {
    "DDP": [4, 8, 16, 32, 64, 128],
    "DiLoCo": [1, 2, 4, 8, 16],
    "StreamingDiLoCo": [0.125, 0.25, 0.5, 1, 2],
    "Auto": [0.125, 0.25, 0.5, 2],
}
"""The bandwidths around which each method's curve rises."""


def _options(method: str, round_steps: int) -> dict[str, Any]:
    """Returns the papers' settings, or none for `Auto`."""
    diloco = {"sync_every": round_steps, "outer_lr": 0.7, "outer_momentum": 0.9}
    streaming = diloco | {"outer_lr": 0.4, "fragments": BLOCKS}
    return {"DiLoCo": diloco, "StreamingDiLoCo": streaming}.get(method, {})


def _time_steps(
    points: list[tuple[str, float]], steps: int, step_s: float
) -> list[dict[str, float]]:
    """Runs a job of two islands for each method and bandwidth, side by side. A round has `steps`,
    and the timed ones follow the first."""
    warm_up = 3 if points[0][0] == "DDP" else steps + 5
    stretches = (Stretch(steps=warm_up, step_s=step_s), Stretch(steps=steps, step_s=step_s))
    hosts, links, jobs = [], {}, []
    for number, (method, mbit) in enumerate(points):
        pair = range(2 * number, 2 * number + 2)
        queue_ms = max(100, 1000 / mbit)  # 100 ms are one packet on the slowest link.
        hosts += [Host(name=str(n), up_mbit=mbit, down_mbit=mbit, queue_ms=queue_ms) for n in pair]
        links[pair[0], pair[1]] = Link(delay_ms=DELAY_MS)
        job = Job(
            method=method,
            options=_options(method, steps),
            hosts=pair,
            parameters=PARAMETERS,
            blocks=BLOCKS,
            stretches=stretches,
            start_s=step_s * number / len(points),
        )
        jobs.append(job)
    profile = Profile(name="pairs", hosts=tuple(hosts), links=links)
    return [timed for _, timed in time_jobs(profile, jobs)]


def _computing(record: Record) -> None:
    step_s, first = (0.01, -1) if record.is_tiny else (STEP_S, 0)
    for mbit in MBITS["DDP"][first:]:  # These jobs would keep each other from the cores.
        record.measure(_time_steps, points=[("DDP", mbit)], steps=10, step_s=step_s)
    points = [(one, mbit) for one in MBITS if one != "DDP" for mbit in MBITS[one][first:]]
    steps = 10 if record.is_tiny else ROUND_STEPS
    record.measure(_time_steps, points=points, steps=steps, step_s=step_s)


def _loss(record: Record) -> None:
    diloco = losses.tuned_diloco(record, islands=2)
    losses.report(record, diloco)
    arm = replace(diloco, method="StreamingDiLoCo").with_options(fragments=2)
    for codec in CODECS:
        losses.report(record, arm.with_options(codec=codec))


# --- writing --------------------------------------------------------------------------------------

Curve = dict[float, float]
"""The per cent of the time spent computing, by Mbit/s in rising order."""


def _curves(rows: Rows) -> dict[str, Curve]:
    curves: dict[str, Curve] = {}
    for row in rows.where():
        for (method, mbit), timed in zip(row["settings"]["points"], row["result"], strict=True):
            curve = curves.setdefault(method.replace("StreamingD", "Streaming D"), {})
            curve[mbit] = 100 * timed["computed_s"] / timed["took_s"]
    return curves


def needed_mbit(curve: Curve, percent: float) -> float | None:
    """Returns the bandwidth at which the curve first reaches `percent`, interpolated on a
    logarithmic scale. That is its first point if it begins above, and None if it stays below."""
    points = [*curve.items()]
    if points[0][1] >= percent:
        return points[0][0]
    for (low, before), (high, after) in pairwise(points):
        if after >= percent:
            return low * (high / low) ** ((percent - before) / (after - before))
    return None


def _needed_text(curve: Curve, percent: float) -> str:
    if (mbit := needed_mbit(curve, percent)) is None:
        return f"over {max(curve):g}"
    return f"at most {mbit:g}" if mbit == min(curve) else f"{float(f'{mbit:.2g}'):g}"


def _bandwidth_goal(curves: dict[str, Curve]) -> Goal:
    ours = needed_mbit(curves["Streaming DiLoCo"], 95)
    theirs = needed_mbit(curves["DDP"], 95)
    times = theirs / ours if ours and theirs else 0
    return Goal(
        what="bandwidth with which it computes for 95 % of the time",
        goal="1/100 of DDP's",
        ours=f"1/{times:.0f} of DDP's" if times else "one of them stays below",
        is_met=times >= 100,
    )


def _losses(rows: Rows) -> tuple[Losses, dict[str, Losses]]:
    streaming = {
        one: losses_of(rows, method="StreamingDiLoCo", having={"codec": one}) for one in CODECS
    }
    return losses_of(rows, method="DiLoCo"), streaming


def _write(parts: Parts) -> Section:
    curves = _curves(parts["computing"])
    diloco, streaming = _losses(parts["loss"])
    needs = "; ".join(f"{method}, {_needed_text(curve, 90)}" for method, curve in curves.items())
    return Section(
        claim="""Exchanging fragments in turn, beside training and in four bits, cuts the needed
            bandwidth by two orders of magnitude at a similar loss. In its simulation, models of 1 B
            to 100 B parameters compute for 95 % of the time with 1 to 5 Gbit/s, where data
            parallelism needs 100 to 300.""",
        goals=[
            _bandwidth_goal(curves),
            Goal(
                what="tuned: loss on 2 islands, beside DiLoCo's",
                goal="within 1 %",
                ours=", ".join(
                    f"{above_text(arm.above(diloco))} in {one}" for one, arm in streaming.items()
                ),
                is_met=is_within(1, *(arm.above(diloco) for arm in streaming.values())),
            ),
            defaults.goal(parts["defaults"], "StreamingDiLoCo"),
        ],
        findings=[
            f"""Each point is one run of two islands. DiLoCo sends fp32 every {ROUND_STEPS} steps,
            and Streaming DiLoCo fp4 in {BLOCKS} fragments. `Auto` has its defaults, and torch's DDP
            sends 16 bits beside the backward pass. The processor's own work keeps every curve below
            100 %, so the Mbit/s for 90 % are more certain than those for 95: {needs}.""",
        ],
        setting=[
            f"""The paper simulates its times. We run real processes on emulated links, with a round
            trip of {2 * DELAY_MS:g} ms and without TLS. A step's passes sleep for {STEP_S:g} s, and
            the model has {PARAMETERS:,} parameters. So 1 Mbit/s here stands for
            {1e6 / PARAMETERS * STEP_S / 0.1:.0f} Gbit/s with 1 B parameters and steps of 0.1 s.""",
            "The losses come from the [setting of DiLoCo](#diloco), with three fragments.",
        ],
    )


def _draw(parts: Parts, figure: Figure) -> None:
    left, right = figure.subplots(1, 2, width_ratios=(5, 2))
    for method, curve in _curves(parts["computing"]).items():
        left.semilogx([*curve], [*curve.values()], marker="o", markersize=4, label=method)
    left.axhline(95, color="0.5", linestyle="--", label="95 %")
    left.set(xlabel="bandwidth in Mbit/s", ylabel="time spent computing, in %", ylim=(0, 102))
    left.xaxis.set_major_formatter("{x:g}")
    left.legend(loc="lower left")
    diloco, streaming = _losses(parts["loss"])
    draw_above(right, streaming, diloco, goal=1)
    right.set(title="Streaming DiLoCo", xlabel="loss above DiLoCo's, in %")


PAPER = Paper(
    title="Streaming DiLoCo",
    arxiv="2501.18512",
    parts={
        "computing": _computing,
        "loss": _loss,
        "defaults": partial(defaults.measure, method="StreamingDiLoCo"),
    },
    write=_write,
    draw=_draw,
)
