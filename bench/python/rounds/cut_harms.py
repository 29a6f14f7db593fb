"""Measures both harms of a loss whose parts do not add up: that of cut batches, and that of whole
ones, which cost the recipe its steps. The check's ratio stands beside the first.

A small network learns a random teacher's labels with Adam, in two epochs of batches of 64. A harm
is the rise of the held-out loss, as a part of what the recipe lowers it by.
"""

from __future__ import annotations

import argparse
from statistics import fmean

import torch
from torch import nn
from torch.nn import functional as F

from atoll.system.libraries.overrides import Overrides
from atoll.trainers.loaders import TrainerData
from atoll.trainers.loop import cutting
from atoll.trainers.loop.traceless import stop_at

BATCH, ROWS, HELD_OUT, WIDTH, CLASSES = 64, 4096, 2048, 32, 8
PARTS = (32, 16, 8, 4, 2)


def weighted(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    weights = 1 + 9 * (y == 0)
    return (weights * F.cross_entropy(model(x), y, reduction="none")).sum() / weights.sum()


def dice(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    found, wanted = model(x)[:, 0].sigmoid(), y == 0
    return 1 - 2 * (found * wanted).sum() / (found.sum() + wanted.sum())


def negatives(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    views = [F.normalize(model(x * (torch.arange(WIDTH) % 3 != hidden))) for hidden in (0, 1)]
    return F.cross_entropy(10 * views[0] @ views[1].T, torch.arange(len(x)))


LOSSES = {
    "batch normalization": lambda model, x, y: F.cross_entropy(model(x), y),
    "class weights": weighted,
    "Dice": dice,
    "in-batch negatives": negatives,
}


def task(name: str, seed: int) -> tuple[nn.Module, torch.Tensor, torch.Tensor]:
    torch.manual_seed(seed)
    x = torch.randn(ROWS + HELD_OUT, WIDTH)
    y = (x @ torch.randn(WIDTH, CLASSES) + 2 * torch.randn(len(x), CLASSES)).argmax(1)
    norm = [nn.BatchNorm1d(WIDTH, track_running_stats=False)] * (name == "batch normalization")
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), *norm, nn.ReLU(), nn.Linear(WIDTH, CLASSES)), x, y


def fall(name: str, seed: int, part: int, step: int) -> float:
    """Trains on steps of so many samples in such parts. Returns the fall of the held-out loss."""
    model, x, y = task(name, seed)
    inner = torch.optim.Adam(model.parameters(), 3e-3)

    def loss_of(rows: slice, size: int) -> torch.Tensor:
        each = torch.vmap(lambda *batch: LOSSES[name](model, *batch))
        return each(x[rows].unflatten(0, (-1, size)), y[rows].unflatten(0, (-1, size))).mean()

    before = loss_of(slice(ROWS, None), BATCH).item()
    for begin in [*range(0, ROWS, step)] * 2:
        inner.zero_grad()
        loss_of(slice(begin, begin + step), part).backward()
        inner.step()
    return before - loss_of(slice(ROWS, None), BATCH).item()


def ratio(name: str, seed: int, part: int) -> float:
    """Returns what the check compares with its tolerance."""
    model, x, y = task(name, seed)
    rows = torch.utils.data.TensorDataset(x, y)
    data = TrainerData(dataset=rows, content="", arguments={"batch_size": BATCH})
    with Overrides() as meanwhile:
        losses = cutting.Losses(model, data, meanwhile)
        losses.begin(lambda _: lambda batch, weight: stop_at(LOSSES[name](model, *batch)))
        tried = [losses.compared(at, range(0, BATCH + 1, part), 0) for at in range(cutting.BATCHES)]
    miss, noise = cutting.miss_and_noise(tried, "samples")
    return miss / noise


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    print("| loss |", *(f"parts of {part} |" for part in PARTS), "whole, 2 islands | 4 islands |")
    print("|---" * (len(PARTS) + 3) + "|")
    for name in LOSSES:
        alone = fmean(fall(name, seed, BATCH, BATCH) for seed in seeds)
        runs = [(part, BATCH) for part in PARTS] + [(BATCH, 2 * BATCH), (BATCH, 4 * BATCH)]
        cells = [f"{1 - fmean(fall(name, n, *run) for n in seeds) / alone:.1%}" for run in runs]
        for at, part in enumerate(PARTS):
            ratios = [ratio(name, seed, part) for seed in seeds]
            cells[at] += f" ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"| {name} |", *(f"{cell} |" for cell in cells), flush=True)


if __name__ == "__main__":
    main()
