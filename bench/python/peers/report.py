"""Builds bench/results/peers/page.md and the manual's table from the output of `compare.py`.

.venv/bin/python bench/python/peers/report.py
"""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
RESULTS = ROOT / "bench/results/peers"
MANUAL = ROOT / "docs/evidence/measurements.md"

INTRODUCTION = """# Recovery beside TorchFT, averaging beside hivemind

`make bench-peers`: replicas train the same model (131,584 parameters, SGD, batches of 8) without a
pause, over loopback on one machine. atoll's FaultTolerantDDP has its default settings. TorchFT
0.2.0 over gloo has its own (`torchft`: a replica is dead after 5 s without a heartbeat) and the
fastest that were stable here (`torchft-fast`: 100 ms, heartbeats every 10 ms, 20 quorum retries);
its gradients go through one `Manager.allreduce`."""

EVENTS = {
    "kill": "SIGKILL to the slowest survivor's next step",
    "stop": "SIGSTOP, where others wait for it in a collective",
    "rejoin": "A new replica, from its call to its first whole step",
    "pause": "The others' longest gap during that join",
    "gap": "The longest gap while the coordinator is away for 2 s",
    "calm": "The longest gap in the 2 s before",
    "normal": "An undisturbed step",
    "average": "A mean of 64 MiB",
}
"""The keys are the measured cases, in the page's order."""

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
            # Joins and normal steps count only in the case that every library runs.
            is_extra = document["case"] != "kill" and what in ("rejoin", "pause", "normal")
            if what != "ended" and values and not is_extra:
                key = (what, document["replicas"], document["library"])
                samples.setdefault(key, []).extend(values)
        if document["found"].get("ended"):
            ended.append(document)
    return samples, ended


def duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 1 else f"{seconds * 1e3:.3g} ms"


def table(samples: Samples, what: str) -> list[str]:
    rows = [
        f"| {replicas} | {library} | {duration(statistics.median(values))} "
        f"| {duration(max(values))} | {len(values)} |"
        for (case, replicas, library), values in sorted(samples.items())
        if case == what
    ]
    head = ["| replicas | library | median | worst | events |", "|---|---|---|---|---|"]
    return [f"## {EVENTS[what]}", "", *head, *rows] if rows else []


def medians(samples: Samples, cases: Sequence[str]) -> str:
    """Returns a table with a row for each case and a column for each library, for 3 replicas."""
    libraries = sorted({name for what, count, name in samples if (what, count) == (cases[0], 3)})
    rows = [["", *libraries], ["---"] * (len(libraries) + 1)]
    for what in cases:
        found = (samples.get((what, 3, name)) for name in libraries)
        rows += [[EVENTS[what], *(duration(statistics.median(v)) if v else "" for v in found)]]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows) + "\n"


def verdicts(samples: Samples) -> list[str]:
    lines = []
    for replicas in sorted({key[1] for key in samples if key[2] == "atoll"}):
        ours = {what: samples.get((what, replicas, "atoll"), []) for what in EVENTS}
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
    parts = [[INTRODUCTION], *(table(samples, what) for what in EVENTS), failures(ended)]
    text = "\n\n".join("\n".join(part) for part in parts if part)
    (folder / "page.md").write_text(text + "\n")
    if folder == RESULTS:
        short = medians(samples, ["kill", "rejoin", "normal"]) + medians(samples, ["average"])
        marked = re.compile(r"(?<=<!-- peers -->\n).*?(?=<!-- end -->)", re.DOTALL)
        MANUAL.write_text(marked.sub(short, MANUAL.read_text()))
    print(text, "", *verdicts(samples), sep="\n")


if __name__ == "__main__":
    write(RESULTS)
