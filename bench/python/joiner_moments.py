"""Compares the loss after a join, with a state holder's optimizer moments and without.

    python bench/python/joiner_moments.py            # an accelerator: minutes
    python bench/python/joiner_moments.py --small --steps 900    # one core: 15 minutes
    python bench/python/joiner_moments.py --smoke    # seconds; proves nothing but that it runs

A tiny GPT trains with DiLoCo on islands in one process, using the models, data and outer step of
bench/python/reproduce. Islands join midway, and the rest of the training runs twice from the same
state: once with the first island's AdamW moments and step count on the joiners, and once with an
empty optimizer. Prints the validation loss of the shared parameters 1, 2, ... rounds later, by seed
and on average, and writes it to --out.
"""

from __future__ import annotations

import argparse
import copy
import json
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from multiprocessing import get_context
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent / "reproduce"))

import torch
from islands import Data, Islands
from rules import DiLoCo
from settings import FULL, RUNS, SMOKE, Size
from train import learning_rate, machine

WITH_MOMENTS = "donor"
"""The key, in the output, of the runs in which joiners copy a state holder's moments."""

AFTER = (1, 2, 3, 5, 10, 20)
"""Rounds after the join at which the loss is read."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """The islands that train before the join, and those that join."""

    before: tuple[int, ...]
    new: tuple[int, ...]


CASES = {
    "2 of 4 islands join": Case(before=(0, 1), new=(2, 3)),
    "1 of 4 islands restarts": Case(before=(0, 1, 2, 3), new=(3,)),
    "all 4 restart": Case(before=(0, 1, 2, 3), new=(0, 1, 2, 3)),
}


def set_moments(islands: Islands, island: int, state: list[dict[str, Any]] | None) -> None:
    """Replaces an island's optimizer state with a copy of `state`, or clears it if None."""
    islands.reset_optimizer(island)
    for leaf, held in zip(islands._leaves[island], state or [], strict=state is not None):
        islands._inner.state[leaf] = {name: value.clone() for name, value in held.items()}


def moments(islands: Islands, island: int) -> list[dict[str, Any]]:
    return [
        {name: value.clone() for name, value in islands._inner.state[leaf].items()}
        for leaf in islands._leaves[island]
    ]


class Training:
    """DiLoCo on the active islands, with snapshots to return to."""

    def __init__(self, size: Size, seed: int, device: torch.device) -> None:
        run = RUNS["diloco"]
        self.size, self._lr = size, run.lr
        self.data = Data(size, seed, device)
        self.islands = Islands(size, seed, run.lr, device)
        self.rule = DiLoCo(self.islands, run, seed)
        self.step = self.used = 0

    def saved(self) -> dict[str, Any]:
        return {
            "parameters": self.islands.gather(),
            "moments": {island: moments(self.islands, island) for island in self.islands.active},
            "outer": (self.rule.theta, self.rule.momentum, list(self.rule.anchors)),
            "at": (self.step, self.used),
        }

    def restore(self, saved: dict[str, Any]) -> None:
        for island, flat in enumerate(saved["parameters"]):
            self.islands.scatter(island, flat)
        for island, state in saved["moments"].items():
            set_moments(self.islands, island, state)
        self.rule.theta, self.rule.momentum, anchors = saved["outer"]
        self.rule.anchors = copy.copy(anchors)
        self.step, self.used = saved["at"]

    def round(self) -> None:
        total = self.size.steps * self.size.islands * self.size.batch
        for _ in range(self.rule.every):
            count = len(self.islands.active)
            tokens = self.data.take(self.used, count, self.size.batch)
            progress = self.step / self.size.steps
            self.islands.inner_step(
                tokens, learning_rate(self._lr, progress, self.size), averaged=False
            )
            self.used = (self.used + count * self.size.batch) % total
            self.step += 1
            self.rule.after(self.step, progress)

    def join(self, case: Case, state: list[dict[str, Any]] | None) -> None:
        """Adds the case's new islands, with the outer parameters and this optimizer state."""
        self.islands.active = sorted({*case.before, *case.new})
        for island in case.new:
            self.islands.scatter(island, self.rule.theta)
            self.rule.anchors[island] = self.rule.theta
            set_moments(self.islands, island, state)

    def loss(self) -> float:
        return self.islands.validation_losses(self.rule.models(), self.data)[0]


def measure(seed: int, size: Size, device: str, after: tuple[int, ...]) -> dict[str, Any]:
    """Returns the losses by case, by the joiners' initial moments, and by round after the join."""
    torch.set_float32_matmul_precision("high")
    start_s = time.monotonic()
    by_case: dict[str, Any] = {}
    trained: dict[tuple[int, ...], tuple[Training, dict[str, Any]]] = {}
    for name, case in CASES.items():
        if case.before not in trained:
            training = Training(size, seed, torch.device(device))
            training.islands.active = list(case.before)
            while training.step < size.steps * 6 // 10:
                training.round()
            trained[case.before] = training, training.saved()
        training, saved = trained[case.before]
        training.islands.active = list(case.before)
        training.restore(saved)
        holder = moments(training.islands, case.before[0])
        by_case[name] = {"before": training.loss()}
        for begins_with, state in ((WITH_MOMENTS, holder), ("none", None)):
            training.restore(saved)
            training.join(case, state)
            losses = {}
            for number in range(1, max(after) + 1):
                training.round()
                if number in after:
                    losses[number] = training.loss()
            by_case[name][begins_with] = losses
            print(f"seed {seed}, {name}, {begins_with}: {losses}", flush=True)
    return {"seed": seed, "losses": by_case, "seconds": time.monotonic() - start_s}


def table(results: list[dict[str, Any]], after: tuple[int, ...]) -> str:
    """Formats the mean losses and each seed's difference as Markdown."""
    lines = [
        "| | moments | " + " | ".join(f"{number} rounds" for number in after) + " |",
        "|---|---|" + "---|" * len(after),
    ]
    for name in CASES:
        for begins_with in (WITH_MOMENTS, "none"):
            mean = [
                sum(result["losses"][name][begins_with][number] for result in results)
                / len(results)
                for number in after
            ]
            cells = " | ".join(f"{loss:.4f}" for loss in mean)
            lines.append(f"| {name} | {begins_with} | {cells} |")
        cells = " | ".join(
            ", ".join(
                f"{losses['none'][n] - losses[WITH_MOMENTS][n]:+.4f}"
                for losses in (result["losses"][name] for result in results)
            )
            for n in after
        )
        lines.append(f"| | none - {WITH_MOMENTS}, by seed | {cells} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    add = parser.add_argument
    add("--seeds", type=int, nargs="+", default=[1, 2, 3])
    add("--steps", type=int, default=1500, help="steps per island; the join comes after 60 %%")
    add("--device", default="cuda" if torch.cuda.is_available() else "cpu")
    add("--small", action="store_true", help="a model for a CPU")
    add("--smoke", action="store_true")
    add("--out", type=Path, help="a JSON file with all losses")
    args = parser.parse_args()
    size = replace(FULL, batch=16, steps=args.steps, validation_blocks=512)
    after = AFTER
    if args.small:
        size = replace(SMOKE, batch=8, steps=args.steps, validation_blocks=512)
    if args.smoke:
        size, after = replace(SMOKE, steps=150), AFTER[:2]
    after = tuple(
        one for one in after if one * RUNS["diloco"].options["sync_every"] <= size.steps * 4 // 10
    )
    jobs = len(args.seeds) if args.device == "cuda" else 1
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn")) as pool:
        waiting = [pool.submit(measure, seed, size, args.device, after) for seed in args.seeds]
        results = [one.result() for one in waiting]
    print(table(results, after))
    if args.out is not None:
        document = {"results": results, "machine": machine(torch.device(args.device))}
        args.out.write_text(json.dumps(document, indent=1) + "\n")


if __name__ == "__main__":
    main()
