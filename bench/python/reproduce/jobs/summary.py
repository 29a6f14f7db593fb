"""Builds a table and a plot from a study's results."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

Result = dict[str, Any]


def table(results: Sequence[Result]) -> str:
    """Returns one row for each setting. Each is compared with the first, on the first seed."""
    rows: dict[tuple[str, int, float], list[Result]] = {}
    for result in results:
        trial = result["trial"]
        rows.setdefault((trial["recipe"], trial["islands"], trial["lr"]), []).append(result)
    first = results[0]
    tokens, reference = first["curve"][-1]
    lines = [
        f"{first['parameters']:,} parameters, {tokens:,} tokens, on {first['device']}.",
        "",
        "| recipe | islands | rate | validation loss | beside the first | MB sent by an island |",
        "|---|---|---|---|---|---|",
    ]
    for (recipe, islands, lr), seeds in rows.items():
        losses, sent = [result["curve"][-1][1] for result in seeds], seeds[0]["sent_bytes"]
        loss = f"{statistics.fmean(losses):.4f}"
        if len(losses) > 1:
            loss += f" ({min(losses):.4f} to {max(losses):.4f}, {len(losses)} seeds)"
        cells = [
            recipe,
            "any" if sent is None else islands,
            f"{lr:g}",
            loss,
            f"{losses[0] / reference - 1:+.1%}",
            "" if sent is None else f"{sent / 1e6:,.2f}",
        ]
        lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines) + "\n"


def plot(results: Sequence[Result], path: Path) -> None:
    """Draws the first seed's validation loss by tokens, one panel for each number of islands."""
    from matplotlib.figure import Figure

    counts = sorted({result["trial"]["islands"] for result in results} - {1}) or [1]
    figure = Figure(figsize=(5.5 * len(counts), 4), layout="tight")
    panels = figure.subplots(1, len(counts), sharey=True, squeeze=False)[0]
    for islands, axes in zip(counts, panels, strict=True):
        for result in results:
            trial = result["trial"]
            if trial["islands"] in (1, islands) and trial["seed"] == 1:
                axes.plot(
                    *zip(*result["curve"], strict=True), label=f"{trial['recipe']}, {trial['lr']:g}"
                )
        axes.set(title=f"{islands} islands", xlabel="tokens", ylabel="validation loss")
        axes.legend(fontsize=7)
    figure.savefig(path)
