"""Builds docs/results.md and its plots from the JSON files of `run.py`.

    .venv/bin/python bench/python/reproduce/report.py [--results DIR] [--page FILE]

Plots need matplotlib (the `demo` extra); without it the page has none.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import statistics
import sys
from pathlib import Path
from typing import Any

from settings import EXPERIMENTS, Experiment, Goal

ROOT = Path(__file__).resolve().parents[3]
Result = dict[str, Any]
Results = dict[str, list[Result]]

INTRODUCTION = """# Results

What the low-communication methods lose and save, on a GPT of {parameters:.2f} M parameters.
`bench/python/reproduce/report.py` makes this page of the files in `docs/results/`, one for each run
and seed.

{islands} islands live in one process, with the runtime's functions, codecs and kernels and without
its network. All methods see the same {tokens:.1f} M tokens in the same order: Python's standard
library by bytes (corpus {corpus}, {passes:.2f} passes). AdamW, warm-up and cosine are the same. The
validation loss at the end, in nats a byte, is that of the outer parameters, or the mean of the
replicas' (eager, NoLoCo). Seeds {seeds}; mean and deviation; two runs are compared over the seeds
that both have. Every method trains its first quarter data-parallel. *Sent* is one island's payload
after that quarter, by formula: add 16.4 GB to each row. Counted so, Streaming DiLoCo in fp4 sends
3.9 times less than data parallelism. It gathers here, whereas the runtime uses an all-reduce.

Machine: {machine}.
"""


def load(folder: Path) -> Results:
    results: Results = {}
    for path in sorted(folder.glob("*-seed*.json")):
        result = json.loads(path.read_text())
        results.setdefault(result["name"], []).append(result)
    return results


def loss(results: Results, name: str) -> float:
    return statistics.fmean(result["validation_loss"] for result in results[name])


def excess_loss(results: Results, name: str, reference: str) -> tuple[float, int]:
    """Returns the relative excess loss over the seeds that both runs have, and their number."""
    seeds = {r["seed"] for r in results[name]} & {r["seed"] for r in results[reference]}
    if not seeds:
        return math.nan, 0
    mean_loss = {
        run: statistics.fmean(r["validation_loss"] for r in results[run] if r["seed"] in seeds)
        for run in (name, reference)
    }
    return mean_loss[name] / mean_loss[reference] - 1, len(seeds)


def deviation(values: list[float]) -> float:
    return statistics.stdev(values) if len(values) > 1 else 0.0


def format_losses(losses: list[float]) -> str:
    spread = f" ± {deviation(losses):.4f}" if len(losses) > 1 else " (one seed)"
    return f"{statistics.fmean(losses):.4f}{spread}"


def format_bytes(count: float) -> str:
    for unit in ("B", "kB", "MB"):
        if count < 1000:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} GB"


def format_settings(result: Result) -> str:
    options = {"lr": result["run"]["lr"], **result["run"]["options"]}
    return ", ".join(f"{key} {value}" for key, value in options.items())


def reference_of(results: Results, goal: Goal) -> str | None:
    """Returns the goal's reference run with the lowest loss, if any was run."""
    present = [name for name in goal.reference if name in results]
    return min(present, key=lambda name: loss(results, name), default=None)


HEADINGS = ("run", "settings", "rounds", "validation loss", "beside", "sent", "times less", "goal")


def table(results: Results) -> list[str]:
    """Lists every run once, under the first experiment that includes it."""
    lines = [f"| {' | '.join(HEADINGS)} |", "|---" * len(HEADINGS) + "|"]
    shown: set[str] = set()
    for name, experiment in present(results):
        names = [run for run in experiment.runs if run in results and run not in shown]
        title = f"**{experiment.title}**, `make reproduce-{name}`"
        lines.append(f"| {title} " + "| " * (len(HEADINGS) - 1) + "|")
        lines += [row(results, experiment, run) for run in names]
        shown.update(names)
    return lines


def present(results: Results) -> list[tuple[str, Experiment]]:
    """Lists the experiments that have results, except L-GreCo, which gets a separate table."""
    return [
        (name, experiment)
        for name, experiment in EXPERIMENTS.items()
        if name != "lgreco" and any(run in results for run in experiment.runs)
    ]


def row(results: Results, experiment: Experiment, name: str) -> str:
    goals = [goal for goal in experiment.goals if goal.run in results]
    best = (reference_of(results, goals[0]) if goals else None) or experiment.runs[0]
    runs = results[name]
    excess, _ = excess_loss(results, name, best)
    sent, reference_sent = (
        statistics.fmean(run["sent_bytes"] for run in results[each]) for each in (name, best)
    )
    verdict = "".join(
        f"within {goal.within:.0%}: {'met' if excess <= goal.within else '**missed**'}"
        for goal in goals
        if goal.run == name
    )
    cells = (
        name,
        format_settings(runs[0]),
        str(runs[0]["rounds"]),
        format_losses([run["validation_loss"] for run in runs]),
        "" if name == best else f"{best}: {excess:+.2%}",
        format_bytes(sent),
        "" if name == best else f"{reference_sent / sent:.3g}",
        verdict,
    )
    return f"| {' | '.join(cells)} |"


def remarks(results: Results) -> list[str]:
    lines = []
    for name, runs in results.items():
        payload = runs[0].get("payload_bytes")
        if payload:
            parameters = runs[0]["parameters"]
            lines.append(
                f"- {name}: a payload has {payload} bytes for {parameters} parameters, "
                f"{4 * parameters / payload:.1f} times fewer than fp32."
            )
        if spread := [run["spread"] for run in runs if run.get("spread")]:
            largest = statistics.fmean(max(point["rms"] for point in run) for run in spread)
            last = statistics.fmean(run[-1]["rms"] for run in spread)
            lines.append(
                f"- {name}: the replicas' distance from their mean (rms of a parameter) is "
                f"{largest:.3g} at most and {last:.3g} at the end."
            )
    return lines


def lgreco_lines(runs: list[Result]) -> list[str]:
    lines = [
        "`make reproduce-lgreco`: total error no larger than that of one setting for all layers, "
        f"on the mean\ngradient of {runs[0]['gradients']} batches after {runs[0]['steps']} steps. "
        "Goal: 1.3 times fewer bytes.",
        "",
        "| family | reference | uniform | allocated | times fewer | error, allocated / uniform |",
        "|---|---|---|---|---|---|",
    ]
    for family, first in runs[0]["families"].items():
        by_seed = [run["families"][family] for run in runs]
        ratios = [one["ratio"] for one in by_seed]
        error = statistics.fmean(one["allocated_error"] / one["uniform_error"] for one in by_seed)
        lines.append(
            f"| {family} | {first['reference']} | {format_bytes(first['uniform_bytes'])} | "
            f"{format_bytes(first['allocated_bytes'])} | {statistics.fmean(ratios):.2f} ± "
            f"{deviation(ratios):.2f} | {error:.4f} |"
        )
    return lines


def plot(results: Results, name: str, experiment: Experiment, folder: Path) -> bool:
    """Plots validation loss by tokens in NAME.svg, and for NoLoCo the replicas' spread."""
    try:
        import matplotlib
    except ImportError:
        return False
    matplotlib.use("svg")
    # Omit dates and random ids, so that equal results give equal files.
    matplotlib.rcParams["svg.hashsalt"] = "atoll"
    import matplotlib.pyplot as plt

    spread = [run for run in experiment.runs if any(r.get("spread") for r in results.get(run, []))]
    figure, axes = plt.subplots(
        1, 1 + bool(spread), figsize=(6 + 4 * bool(spread), 3.6), squeeze=False
    )
    left = axes[0][0]
    for run in experiment.runs:
        if run in results:
            curves = [result["curve"] for result in results[run]]
            points = [
                statistics.fmean(point["validation"] for point in at)
                for at in zip(*curves, strict=False)
            ]
            tokens = [point["progress"] * results[run][0]["tokens"] / 1e6 for point in curves[0]]
            left.plot(tokens[: len(points)], points, label=run, linewidth=1.2)
    left.set(xlabel="million tokens", ylabel="validation loss, nats a byte")
    left.legend(fontsize=7)
    if spread:
        right = axes[0][1]
        for run in spread:
            points = results[run][0]["spread"]
            right.plot([p["progress"] for p in points], [p["rms"] for p in points], label=run)
        right.set(xlabel="part of the tokens", ylabel="rms distance from the replicas' mean")
        right.legend(fontsize=7)
    figure.tight_layout()
    figure.savefig(folder / f"{name}.svg", metadata={"Date": None})
    plt.close(figure)
    return True


def page(results: Results, folder: Path, images: str) -> str:
    """Returns the page's text. `images` is the path of `folder` relative to the page."""
    sample = next(iter(results.values()))[0]
    machine = sample["machine"]
    lines = [
        INTRODUCTION.format(
            islands=sample["size"]["islands"],
            tokens=sample["tokens"] / 1e6,
            passes=sample["passes"],
            corpus=sample["corpus"],
            parameters=sample["parameters"] / 1e6,
            seeds=", ".join(sorted({str(r["seed"]) for runs in results.values() for r in runs})),
            machine=f"{machine['name']} ({machine['device']}), {machine['cores']} cores, torch "
            f"{machine['torch']}, Python {machine['python']}, kernels of {machine['core']}",
        )
    ]
    lines += [*table(results), "", *remarks(results), ""]
    plots = [
        f"![{experiment.title}]({images}/{name}.svg)"
        for name, experiment in present(results)
        if plot(results, name, experiment, folder)
    ]
    if plots:  # two per row
        plots += [""] * (len(plots) % 2)
        lines += ["| | |", "|---|---|"]
        lines += [
            f"| {left} | {right} |" for left, right in zip(plots[::2], plots[1::2], strict=True)
        ]
        lines += [""]
    if "lgreco" in results:
        title = EXPERIMENTS["lgreco"].title
        lines += [f"## {title}", "", *lgreco_lines(results["lgreco"]), ""]
    for part in (folder / "peers/page.md", folder / "notes.md"):
        if part.is_file():
            lines.append(part.read_text())
    return "\n".join(lines).rstrip() + "\n"


def write(folder: Path, target: Path) -> None:
    """Writes the page. Raises SystemExit if the folder has no runs, or runs of mixed sizes."""
    results = load(folder)
    if not results:
        raise SystemExit(f"no run in {folder}; run.py writes them")
    trained = [runs for name, runs in results.items() if name != "lgreco"]
    sizes = {json.dumps(r["size"], sort_keys=True) for runs in trained for r in runs}
    if len(sizes) > 1:
        raise SystemExit(f"{folder} holds runs of different sizes; remove those of one")
    target.write_text(page(results, folder, os.path.relpath(folder, target.parent)))
    print(f"wrote {target}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--results", type=Path, default=ROOT / "docs/results")
    parser.add_argument("--page", type=Path, default=ROOT / "docs/results.md")
    arguments = parser.parse_args()
    write(arguments.results, arguments.page)
    return 0


if __name__ == "__main__":
    sys.exit(main())
