"""Compares the cost of an elastic island's step with that of one plain process.

    make bench-elastic-step      (STEP_ARGS="--parameters 50 --workers 1 2")

Both use the same layers, micro-batches and AdamW, with one thread per process. The floor is a plain
torch training loop. In the island each worker is one pipeline stage on this machine, and a step
lasts as long as the slowest worker's. CPU is the total of all processes per step.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

from coordinating import coordinating
from rich.box import MARKDOWN
from rich.console import Console
from rich.table import Table

WIDTH, ROWS, MICRO_BATCHES = 1024, 64, 4
WARM_UP = 2


def timed(step: Callable[[], object], steps: int) -> list[tuple[float, float]]:
    """Returns the wall and CPU seconds of each step after the warm-up."""
    samples = []
    for _ in range(steps + WARM_UP):
        start_s, cpu = time.perf_counter(), time.process_time()
        step()
        samples.append((time.perf_counter() - start_s, time.process_time() - cpu))
    return samples[WARM_UP:]


def work(workers: int, parameters: int, steps: int) -> list[tuple[float, float]]:
    """Times this process's steps. With 0 `workers` it runs the plain torch loop."""
    import torch

    import atoll

    torch.set_num_threads(1)
    torch.manual_seed(0)
    count = max(1, round(parameters / (WIDTH * (WIDTH + 1))))
    layers = [torch.nn.Linear(WIDTH, WIDTH) for _ in range(count)]

    def batch(step: int, micro_batch: int) -> tuple[torch.Tensor, torch.Tensor]:
        rng = torch.Generator().manual_seed(1000 * step + micro_batch)
        return torch.rand(ROWS, WIDTH, generator=rng), torch.zeros(ROWS, WIDTH)

    def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return (output - target).square().sum()

    if workers:
        with atoll.join({"metrics_port": -1}) as session:
            island = atoll.ElasticIsland(
                session,
                layers=layers,
                micro_batches=MICRO_BATCHES,
                pipeline=workers,
                batch=batch,
                loss=loss,
                tokens=ROWS * MICRO_BATCHES,
            )
            samples = timed(island.train_step, steps)
            island.close()
            return samples
    model = torch.nn.Sequential(*layers)
    adamw = torch.optim.AdamW(model.parameters())

    def plain() -> None:
        adamw.zero_grad()
        for micro_batch in range(MICRO_BATCHES):
            x, target = batch(0, micro_batch)
            (loss(model(x), target) / (ROWS * MICRO_BATCHES)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        adamw.step()

    return timed(plain, steps)


async def measure(workers: int, args: argparse.Namespace) -> tuple[float, float]:
    """Returns a step's median seconds, and its CPU seconds over all processes."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    async with contextlib.AsyncExitStack() as stack:
        if workers > 1:
            coordinator = await stack.enter_async_context(coordinating("steps", workers))
            environment |= {"ATOLL_COORDINATOR": coordinator.address, "ATOLL_JOB": "steps"}
        processes = [
            await asyncio.create_subprocess_exec(
                *(sys.executable, str(Path(__file__).resolve()), "--work", str(workers)),
                *("--parameters", str(args.parameters), "--steps", str(args.steps)),
                stdout=asyncio.subprocess.PIPE,
                env={**environment, "ATOLL_ISLAND": f"worker-{number}"},
            )
            for number in range(max(1, workers))
        ]
        answers = await asyncio.gather(*(process.communicate() for process in processes))
    samples = [json.loads(out) for out, _ in answers]
    seconds = statistics.median(seconds for seconds, _ in samples[0])
    return seconds, sum(statistics.mean(cpu for _, cpu in each) for each in samples)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--parameters", type=float, default=50, help="in millions")
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--work", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.work is not None:
        print(json.dumps(work(args.work, round(1e6 * args.parameters), args.steps)))
        return
    title = f"{args.parameters:g} million parameters, {os.cpu_count()} processors; seconds"
    table = Table("", "step", "CPU", "of the floor's", title=title, box=MARKDOWN)
    floor = 0.0
    for workers in (0, *args.workers):
        seconds, cpu = await measure(workers, args)
        floor = floor or cpu
        name = f"{workers} workers" if workers else "floor"
        table.add_row(name, f"{seconds:.2f}", f"{cpu:.2f}", f"{cpu / floor:.2f}")
    Console().print(table)


if __name__ == "__main__":
    asyncio.run(main())
