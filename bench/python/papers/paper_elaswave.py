"""ElasWave: an elastic island after a lost worker, a lost machine and a slow worker."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import random
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any
from unittest import mock

from measured import Record, Rows
from paper import ROOT, CannotMeasure, Goal, Paper, Parts, Section

if TYPE_CHECKING:
    from elastic_machines import Cluster
    from matplotlib.figure import Figure

MODES = {"elastic": "atoll", "reroute": "rerouting", "drop": "dropping a replica"}
EVENTS = {"worker": "a lost worker", "machine": "a lost machine", "slow": "a slow worker"}
PUBLISHED = {"reroute": 1.35, "drop": 1.6}
ISLAND = {"workers": 8, "pipeline": 4, "machines": 4, "width": 16}
MODEL = {"layers": 28, "layer_ms": 15.0, "micro_batches": 32}
TINY = {"layers": 4, "layer_ms": 15.0, "micro_batches": 4}
SLOWDOWN = 3.0
SILENCES_S = {"the default": 5.0, "a LAN": 0.5}
"""Half a second lets TCP send a lost heartbeat again, which takes 0.2 s on Linux."""
DEEPER = {"workers": 16, "pipeline": 8, "machines": 8, "layers": 56, "micro_batches": 64}
"""It has twice the stages, and each worker has the same work."""
FULL_SIZE = [(24, 12), (24, 8), (24, 6), (24, 3), (96, 8)]
"""The workers and stages into which the forecast divides the paper's 96 NPUs."""
FULL_MODEL = {"machines": 12, "layers": 80}


def _island(model: dict[str, Any]) -> argparse.Namespace:
    from elastic_job import arguments

    if os.geteuid():
        raise CannotMeasure("it needs root, to give the workers host names")
    parser = argparse.ArgumentParser()
    return arguments(parser, words=[], steady=5, **(ISLAND | model))


def _lose(event: str, mode: str, stage: int, **model: Any) -> dict[str, float]:
    from elastic_baselines import measure_loss
    from elastic_job import run

    rng = random.Random(stage)
    measure = partial(measure_loss, mode, stage, rng, whole_machine=event == "machine")
    return dict(run(measure, _island(model)))


def _slow(event: str, mode: str, stage: int, **model: Any) -> dict[str, float]:
    from elastic_baselines import measure_slowdown
    from elastic_job import run

    return dict(run(partial(measure_slowdown, mode, stage, SLOWDOWN), _island(model)))


def _recovery(record: Record) -> None:
    model = TINY if record.is_tiny else MODEL
    for event, mode in itertools.product(("worker", "machine"), MODES):
        record.measure(_lose, event=event, mode=mode, stage=1, **model)
    for mode in ("elastic", "reroute"):
        record.measure(_slow, event="slow", mode=mode, stage=1, **model)


def _throughputs(**settings: Any) -> dict[str, float]:
    from elastic_forecast import throughputs

    return throughputs(**settings)


def _best(event: str, **model: Any) -> float:
    from elastic_forecast import ceiling

    workers = ISLAND["workers"]
    lost = {"worker": 1, "machine": workers // ISLAND["machines"], "slow": 0}[event]
    slowdown = SLOWDOWN if event == "slow" else 1.0
    return ceiling(
        workers=workers,
        left=workers - lost,
        slowdown=slowdown,
        pipeline=ISLAND["pipeline"],
        **model,
    )


def _ceiling(record: Record) -> None:
    model = TINY if record.is_tiny else MODEL
    for event in EVENTS:
        record.measure(
            _best, event=event, layers=model["layers"], micro_batches=model["micro_batches"]
        )


def _forecast(record: Record) -> None:
    small = [ISLAND | TINY] if record.is_tiny else [ISLAND | MODEL, DEEPER]
    full = [
        {"workers": workers, "pipeline": stages, "micro_batches": 4 * workers, **FULL_MODEL}
        for workers, stages in ([] if record.is_tiny else FULL_SIZE)
    ]
    for island, event in itertools.product([*small, *full], EVENTS):
        shape = {name: island[name] for name in DEEPER}
        record.measure(_throughputs, event=event, stage=1, slowdown=SLOWDOWN, **shape)


@contextlib.contextmanager
def _two_machines(silence_s: float, settle_s: float) -> Iterator[Cluster]:
    """Trains on `palm` and on the younger `reef`, which also has the coordinator."""
    from elastic_machines import cluster
    from wan_lab import why_not

    if reason := why_not():
        raise CannotMeasure(f"the laboratory {reason}")
    script = ROOT / "bench/python/elastic/elastic_on_links.py"
    with (
        mock.patch.dict(os.environ, ATOLL_SILENCE_S=str(silence_s)),
        tempfile.TemporaryDirectory() as folder,
        cluster(Path(folder), ["reef"]) as machines,
    ):
        machines.start("palm", script)
        machines.until_protected("palm")
        machines.start("reef", script)
        machines.until_protected("palm", "reef")
        time.sleep(settle_s)  # The job measures its new links.
        yield machines


def _on_links(mbits: list[int], steps: int) -> list[dict[str, Any]]:
    rows = []
    with _two_machines(SILENCES_S["the default"], 2 * steps / 3) as machines:
        for mbit in mbits:
            machines.limit(mbit)
            first = machines.until_protected("palm", "reef") + 1
            while machines.until_protected("palm", "reef") <= first + steps:
                pass
            noted = [step for step in machines.steps("reef") if 0 <= step.number - first <= steps]
            own = [step for step in noted if step.pid == noted[0].pid]
            row = {
                "mbit": mbit,
                "step_s": median(b.at_s - a.at_s for a, b in itertools.pairwise(own)),
                "backups_s": median(step.more["backups_s"] for step in noted),
                "forecast_s": own[-1].more["waited_bytes"] / (mbit * 1e6 / 8),
                "bytes": own[-1].more["bytes"],
            }
            rows.append(row)
    return rows


def _cut_power(silence_s: float, settle_s: float, run: int) -> dict[str, float]:
    with _two_machines(silence_s, settle_s + random.Random(run).random()) as machines:
        cut_s = time.monotonic()
        machines.kill("palm")
        machines.until_protected("reef")
        steps = machines.steps("reef")
    later = [step for step in steps if step.at_s > cut_s and step.workers == 2]
    first = [step for step in later if step.number == later[0].number]
    return {
        "pause_s": max(step.at_s - step.more["redo_s"] for step in first) - cut_s,
        "end_s": max(step.at_s for step in first) - cut_s,
        "restarts": len({step.pid for step in steps}) - 2,
    }


def _links(record: Record) -> None:
    record.measure(_on_links, mbits=[50, 200, 800], steps=2 if record.is_tiny else 8)


def _power(record: Record) -> None:
    runs, settle_s = (1, 1.0) if record.is_tiny else (3, 6.0)
    for silence_s, run in itertools.product(SILENCES_S.values(), range(runs)):
        record.measure(_cut_power, silence_s=silence_s, settle_s=settle_s, run=run)


def rescaled(recovery: Rows) -> Rows:
    """Relates all throughputs to the least step of any run. All runs begin with the same island, so
    only the computer's other work makes their first steps differ."""
    least_ms = min(one["step ms"] for one in recovery.results())
    rows = []
    for row in recovery.rows:
        result = row["result"]
        scaled = {
            name: result[name] * least_ms / result["step ms"]
            for name in result.keys() & {"throughput", "untreated"}
        }
        rows.append(row | {"result": result | scaled | {"step ms": least_ms}})
    return Rows(machine=recovery.machine, rows=rows)


def _median(parts: Parts, figure: str, event: str, mode: str) -> float:
    """Dropping a slow worker's replica leaves the same island as dropping a dead one's."""
    event = "worker" if (event, mode) == ("slow", "drop") else event
    runs = rescaled(parts["recovery"]).results(event=event, mode=mode)
    return float(median(one[figure] for one in runs))


def _forecast_of(parts: Parts, event: str) -> dict[str, float]:
    return dict(parts["forecast"].results(workers=ISLAND["workers"], event=event)[0])


def _ceiling_over(parts: Parts, event: str, mode: str) -> float:
    return float(parts["ceiling"].results(event=event)[0] / _forecast_of(parts, event)[mode])


def _goals(parts: Parts) -> list[Goal]:
    goals = []
    for (event, name), (mode, goal) in itertools.product(EVENTS.items(), PUBLISHED.items()):
        ours, theirs = (_median(parts, "throughput", event, one) for one in ("elastic", mode))
        ratio = round(ours / theirs, 2)
        what = f"throughput after {name}, over that of {MODES[mode]}"
        limit = f"{goal}; this setting's ceiling is {_ceiling_over(parts, event, mode):.2f}"
        goals.append(Goal(what=what, goal=limit, ours=f"{ratio:.2f}", is_met=ratio >= goal))
    for event in ("worker", "machine"):
        runs = parts["recovery"].results(event=event, mode="elastic")
        pause_s = max(one["pause ms"] for one in runs) / 1e3
        what = f"the pause after {EVENTS[event]}, killed by SIGKILL"
        goals.append(Goal(what=what, goal="under 1 s", ours=f"{pause_s:.2f} s", is_met=pause_s < 1))
    for name, silence_s in SILENCES_S.items():
        pause_s = max(one["pause_s"] for one in parts["power"].results(silence_s=silence_s))
        what = f"the pause after a power cut, with `ATOLL_SILENCE_S={silence_s:g}` ({name})"
        goals.append(Goal(what=what, goal="under 1 s", ours=f"{pause_s:.2f} s", is_met=pause_s < 1))
    return goals


def _ratios(kept: dict[str, float]) -> str:
    return " and ".join(f"{kept['elastic'] / kept[mode]:.2f}" for mode in PUBLISHED)


def _shapes(parts: Parts) -> str:
    """Says how the ratios depend on the island's shape."""
    shapes = []
    for row in parts["forecast"].where(event="worker"):
        workers, stages = row["settings"]["workers"], row["settings"]["pipeline"]
        shapes.append(f"{_ratios(row['result'])} for {stages} x {workers // stages}")
    error = max(
        abs(_forecast_of(parts, event)[mode] / _median(parts, "throughput", event, mode) - 1)
        for event, mode in itertools.product(EVENTS, MODES)
    )
    return f"""**The island's shape sets these ratios.** With D replicas, both baselines keep about
        (D - 1) / D of the throughput, and atoll about the compute that is left. The planner's
        layouts on a simulated clock give these ratios after a lost worker, by stages and replicas:
        {"; ".join(shapes)}. Only the first shape was measured, and its throughputs agree within
        {100 * error:.0f} %."""


def _backups(parts: Parts) -> str:
    """Says what the backups cost between two machines."""
    links = parts["links"].results()[0]
    sent = links[0]["bytes"]
    costs = ", ".join(
        f"{1e3 * row['backups_s']:.0f} of {1e3 * row['step_s']:.0f} ms at {row['mbit']} Mbit/s"
        for row in links
    )
    return f"""**Backups** are {sent["prepared"] / 1e6:.1f} of the {sum(sent.values()) / 1e6:.1f} MB
        that a step sends between two machines of two workers. With TLS, they take {costs}."""


def _write(parts: Parts) -> Section:
    slow = parts["recovery"].results(event="slow", mode="elastic")[0]
    settings = parts["recovery"].rows[0]["settings"]
    step_s = _median(parts, "step ms", "worker", "elastic") / 1e3
    return Section(
        claim="On 96 NPUs, moving micro-batches and layers after a failure gives 1.35 times the "
        "throughput of ReCycle, which reroutes micro-batches, and 1.6 times that of TorchFT, which "
        "drops a replica. The communicator recovers within a second.",
        goals=_goals(parts),
        findings=[
            f"""A *ceiling* is the best of all layouts of four stages on a simulated clock, over the
            baseline's forecast. A figure above it shows the noise. The slow worker takes
            {SLOWDOWN:g} times as long, and the island had a new plan after {slow["steps"]} steps.
            A dropped replica shrinks the batch.""",
            _shapes(parts),
            """**The pause** lasts until all survivors compute again. A machine that loses power
            closes no connection, so its pause is mostly detection, which the paper's figure leaves
            out. The default time-out suits the internet.""",
            _backups(parts),
        ],
        setting=[
            "Eight worker processes on one computer form four stages, by `pipeline=4`. They have "
            "four host names, so a lost machine takes two workers of different stages.",
            f"Each of {settings['layers']} layers sleeps for {settings['layer_ms']:g} ms a "
            f"micro-batch, and a step of 32 micro-batches takes {step_s:.1f} s. The layers are "
            "tiny, so moving them costs next to nothing. The links, on loopback, are not probed.",
            "The baselines are atoll with its planner replaced, not ReCycle and TorchFT. Their "
            "stages are equal. Rerouting lacks ReCycle's split backward pass. No clock is raised.",
            "Each kill and slowdown ran once, at a random moment in the second stage, and a "
            "step's time is the least of five.",
        ],
    )


def _draw(parts: Parts, figure: Figure) -> None:
    axes = figure.subplots()
    for number, (mode, name) in enumerate(MODES.items()):
        kept = [100 * _median(parts, "throughput", event, mode) for event in EVENTS]
        places = [place + 0.27 * (number - 1) for place in range(len(EVENTS))]
        axes.bar_label(axes.bar(places, kept, width=0.27, label=name), fmt="%.0f")
    axes.set_xticks(range(len(EVENTS)), EVENTS.values())
    axes.set(ylabel="throughput afterwards, % of before", ylim=(0, 105))
    axes.legend(ncols=3, loc="upper center", frameon=False)


PAPER = Paper(
    title="ElasWave",
    arxiv="2510.00606",
    parts={
        "recovery": _recovery,
        "forecast": _forecast,
        "ceiling": _ceiling,
        "links": _links,
        "power": _power,
    },
    write=_write,
    draw=_draw,
)
