"""Whether a joiner should begin with a holder's optimizer moments or with none: the loss after it.

    python bench/python/joiner_moments.py            # an accelerator: minutes
    python bench/python/joiner_moments.py --small --steps 900    # one core: 15 minutes
    python bench/python/joiner_moments.py --smoke    # seconds; proves nothing but that it runs

A tiny GPT trains with DiLoCo on islands in one process (the models, data and outer step are those
of bench/python/reproduce). In the middle islands come, and the rest of the training is run twice
from that very state: the newcomers' AdamW begins with the first island's moments and step count, or
empty. Everything else is equal. Prints the validation loss of the shared parameters after 1, 2, ...
rounds, each seed and the mean, and writes them to --out.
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

AFTER = (1, 2, 3, 5, 10, 20)
"""Rounds after the join at which the loss is read."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """Names the islands that train before the join, and those that begin just after it."""

    before: tuple[int, ...]
    new: tuple[int, ...]


CASES = {
    "2 of 4 islands join": Case(before=(0, 1), new=(2, 3)),
    "1 of 4 islands restarts": Case(before=(0, 1, 2, 3), new=(3,)),
    "all 4 restart": Case(before=(0, 1, 2, 3), new=(0, 1, 2, 3)),
}


def begin_with(islands: Islands, island: int, state: list[dict[str, Any]] | None) -> None:
    """The island's optimizer has this state of its two leaves now; None: an empty one."""
    islands.forget(island)
    for leaf, held in zip(islands._leaves[island], state or [], strict=state is not None):
        islands._inner.state[leaf] = {name: value.clone() for name, value in held.items()}


def moments(islands: Islands, island: int) -> list[dict[str, Any]]:
    return [
        {name: value.clone() for name, value in islands._inner.state[leaf].items()}
        for leaf in islands._leaves[island]
    ]


class Training:
    """DiLoCo on the active islands, step by step; can be taken back to where it was."""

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

    def back_to(self, saved: dict[str, Any]) -> None:
        for island, flat in enumerate(saved["parameters"]):
            self.islands.scatter(island, flat)
        for island, state in saved["moments"].items():
            begin_with(self.islands, island, state)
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
        """The new islands have the outer parameters and this optimizer state."""
        self.islands.active = sorted({*case.before, *case.new})
        for island in case.new:
            self.islands.scatter(island, self.rule.theta)
            self.rule.anchors[island] = self.rule.theta
            begin_with(self.islands, island, state)

    def loss(self) -> float:
        return self.islands.validation_losses(self.rule.models(), self.data)[0]


def measure(seed: int, size: Size, device: str, after: tuple[int, ...]) -> dict[str, Any]:
    """Losses by case, by what newcomers begin with, and by rounds since."""
    torch.set_float32_matmul_precision("high")
    began = time.monotonic()
    found: dict[str, Any] = {}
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
        training.back_to(saved)
        holder = moments(training.islands, case.before[0])
        found[name] = {"before": training.loss()}
        for begins_with, state in (("holder", holder), ("none", None)):
            training.back_to(saved)
            training.join(case, state)
            losses = {}
            for number in range(1, max(after) + 1):
                training.round()
                if number in after:
                    losses[number] = training.loss()
            found[name][begins_with] = losses
            print(f"seed {seed}, {name}, {begins_with}: {losses}", flush=True)
    return {"seed": seed, "losses": found, "seconds": time.monotonic() - began}


def table(results: list[dict[str, Any]], after: tuple[int, ...]) -> str:
    """Markdown: the mean over the seeds, and the seeds' differences."""
    lines = [
        "| | moments | " + " | ".join(f"{number} rounds" for number in after) + " |",
        "|---|---|" + "---|" * len(after),
    ]
    for name in CASES:
        for begins_with in ("holder", "none"):
            mean = [
                sum(one["losses"][name][begins_with][number] for one in results) / len(results)
                for number in after
            ]
            cells = " | ".join(f"{loss:.4f}" for loss in mean)
            lines.append(f"| {name} | {begins_with} | {cells} |")
        cells = " | ".join(
            ", ".join(
                f"{one['losses'][name]['none'][n] - one['losses'][name]['holder'][n]:+.4f}"
                for one in results
            )
            for n in after
        )
        lines.append(f"| | none - holder, by seed | {cells} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    add = parser.add_argument
    add("--seeds", type=int, nargs="+", default=[1, 2, 3])
    add("--steps", type=int, default=1500, help="of an island; the join is after 60 %% of them")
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
        found = {"results": results, "machine": machine(torch.device(args.device))}
        args.out.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()
