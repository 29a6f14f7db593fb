"""Builds docs/results/peers/page.md from the output of `compare.py`.

.venv/bin/python bench/python/peers/report.py
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
RESULTS = ROOT / "docs/results/peers"

INTRODUCTION = """## Recovery beside TorchFT, averaging beside hivemind

`make bench-peers`: replicas train the same model (131,584 parameters, SGD, batches of 8) without a
pause, over loopback on one machine. atoll's FaultTolerantDDP has its default settings. TorchFT
0.2.0 over gloo has its own (`torchft`: a replica is dead after 5 s without a heartbeat) and the
fastest that were stable here (`torchft-fast`: 100 ms, heartbeats every 10 ms, 20 quorum retries);
its gradients go through one `Manager.allreduce`. A cell has the median, the worst case and the
number of events."""

EVENTS = {
    "kill": "SIGKILL to the slowest survivor's next step",
    "stop": "SIGSTOP, where others wait for it in a collective",
    "rejoin": "a new replica, from its call to its first whole step",
    "pause": "the others' longest gap meanwhile",
    "gap": "longest gap while the coordinator is away 2 s",
    "calm": "longest gap in as long a time before",
    "normal": "an undisturbed step",
}
"""The keys are the measured cases, in the page's order."""

LIBRARIES = ("atoll", "torchft", "torchft-fast")
AVERAGERS = ("atoll", "atoll-tcp", "gloo", "hivemind")

# The goals.
MEDIAN_KILL_S, WORST_KILL_S, STOP_MARGIN_S, MIN_SPEEDUP = 0.05, 0.5, 0.2, 8.0
SILENCE_S = 5.0

Samples = dict[tuple[str, int, str], list[float]]
"""Seconds by (what, replicas, library)."""


def load(folder: Path) -> tuple[Samples, list[dict[str, Any]]]:
    """Returns the samples, and the contents of the files in which a job ended."""
    samples: Samples = {}
    ended = []
    for path in sorted(folder.glob("*.json")):
        document: dict[str, Any] = json.loads(path.read_text())
        for what, values in document["found"].items():
            # From the SIGSTOP case take only "stop"; joins and normal steps are reported for kills.
            if what != "ended" and values and (document["case"] != "stop" or what == "stop"):
                key = (what, document["replicas"], document["library"])
                samples.setdefault(key, []).extend(values)
        if document["found"].get("ended"):
            ended.append(document)
    return samples, ended


def duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 1 else f"{seconds * 1e3:.3g} ms"


def cell(values: Sequence[float]) -> str:
    if not values:
        return ""
    return f"{duration(statistics.median(values))}; {duration(max(values))} ({len(values)})"


def table(samples: Samples) -> list[str]:
    lines = [
        "| | replicas | " + " | ".join(LIBRARIES) + " |",
        "|---|---|" + "---|" * len(LIBRARIES),
    ]
    for what, title in EVENTS.items():
        for replicas in sorted({key[1] for key in samples if key[0] == what}):
            cells = [cell(samples.get((what, replicas, name), [])) for name in LIBRARIES]
            lines.append(f"| {title} | {replicas} | {' | '.join(cells)} |")
    return lines


def averages(samples: Samples) -> list[str]:
    counts = sorted({key[1] for key in samples if key[0] == "average"})
    if not counts:
        return []
    lines = ["| mean of 64 MiB | " + " | ".join(AVERAGERS) + " | hivemind / atoll |"]
    lines += ["|---|" + "---|" * (len(AVERAGERS) + 1)]
    for count in counts:
        columns = [samples.get(("average", count, name), []) for name in AVERAGERS]
        speedup = (
            statistics.median(columns[-1]) / statistics.median(columns[0]) if all(columns) else 0.0
        )
        cells = " | ".join(map(cell, columns))
        lines.append(f"| {count} peers | {cells} | {f'{speedup:.3g}' if speedup else ''} |")
    return lines


def verdicts(samples: Samples) -> list[str]:
    lines = []
    for replicas in sorted({key[1] for key in samples if key[2] == "atoll"}):
        ours = {what: samples.get((what, replicas, "atoll"), []) for what in (*EVENTS, "average")}
        if kills := ours["kill"]:
            good = statistics.median(kills) < MEDIAN_KILL_S and max(kills) < WORST_KILL_S
            lines.append(
                f"- {replicas} replicas, SIGKILL: median under {duration(MEDIAN_KILL_S)}, "
                f"none above {duration(WORST_KILL_S)}: {verdict(good)}."
            )
        if stops := ours["stop"]:
            beyond = max(stops) - SILENCE_S
            lines.append(
                f"- {replicas} replicas, SIGSTOP: at most the failure timeout of "
                f"{duration(SILENCE_S)} and {duration(STOP_MARGIN_S)}: "
                f"{beyond * 1e3:+.0f} ms at worst, "
                f"{verdict(beyond < STOP_MARGIN_S)}."
            )
        theirs = samples.get(("average", replicas, "hivemind"), [])
        if theirs and ours["average"]:
            speedup = statistics.median(theirs) / statistics.median(ours["average"])
            lines.append(
                f"- {replicas} peers, mean: {MIN_SPEEDUP:.0f} times as fast as hivemind: "
                f"{speedup:.3g}, {verdict(speedup >= MIN_SPEEDUP)}."
            )
    return lines


def verdict(good: bool) -> str:
    return "met" if good else "**missed**"


def failures(ended: Sequence[dict[str, Any]]) -> list[str]:
    lines = []
    for document in ended:
        measured, case = document["found"], document["case"]
        survived = len(measured.get("gap" if case == "coordinator" else case, []))
        lines.append(
            f"- {document['library']}, {document['replicas']} replicas, {case}: the survivors' "
            f"training ended in {len(measured['ended'])} of {survived + len(measured['ended'])}. "
            f"The last error: `{measured['ended'][-1]}`"
        )
    return lines


def write(folder: Path) -> None:
    samples, ended = load(folder)
    parts = [[INTRODUCTION], table(samples), averages(samples), verdicts(samples) + failures(ended)]
    text = "\n\n".join("\n".join(part) for part in parts if part)
    (folder / "page.md").write_text(text + "\n")
    print(text)


if __name__ == "__main__":
    write(RESULTS)
