"""What a fault-tolerant step costs beside a plain one: small models, replicas on loopback.

    make bench-ddp               (or: .venv/bin/python bench/python/ddp_step.py --replicas 3)

As many processes as replicas train the same small model at the same time, one thread each: first
each by itself (forward, backward and the optimizer's step), then with torch's own
DistributedDataParallel over gloo, then as replicas of one job with default settings. The cost is
the difference of the medians; it holds the wait for whoever is slowest. On fewer processors than
replicas it holds the wait for a processor as well, which the CPU time does not.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

from coordinating import coordinating
from rich.box import MARKDOWN
from rich.console import Console
from rich.table import Table

WARM_UP = 3
BATCHES = {
    "plain": {},
    "gloo": {},
    "constant": {},
    "scaled": {"replicas": 3},
    "fixed": {"micro_batches": 4},
}


def work(
    batch: str, width: int, layers: int, rows: int, steps: int, device: str
) -> list[list[float]]:
    """Seconds, and CPU seconds, of each step of one process."""
    import torch

    import atoll

    torch.set_num_threads(1)
    torch.manual_seed(0)
    parts = [
        part for _ in range(layers) for part in (torch.nn.Linear(width, width), torch.nn.Tanh())
    ]
    model = torch.nn.Sequential(*parts[:-1]).to(device)
    inner = torch.optim.SGD(model.parameters(), lr=1e-3)
    x = torch.randn(rows, width, device=device)
    took: list[list[float]] = []

    def now() -> tuple[float, float]:
        if x.is_cuda:
            torch.cuda.synchronize()
        return time.perf_counter(), time.process_time()

    def note(before: tuple[float, float]) -> None:
        took.append([after - begin for begin, after in zip(before, now(), strict=True)])

    if batch in ("plain", "gloo"):
        called = model
        if batch == "gloo":
            store, rank, size = os.environ["GLOO"].split(",")
            torch.distributed.init_process_group(
                "gloo", init_method=f"file://{store}", rank=int(rank), world_size=int(size)
            )
            called = torch.nn.parallel.DistributedDataParallel(model)
        print("ready", flush=True)
        sys.stdin.readline()
        for _ in range(steps + WARM_UP):
            began = now()
            inner.zero_grad()
            called(x).square().mean().backward()
            inner.step()
            note(began)
        if batch == "gloo":
            torch.distributed.destroy_process_group()
        return took
    with atoll.join({"metrics_port": -1}) as session:
        ddp = atoll.FaultTolerantDDP(session, model, batch=batch, **BATCHES[batch])
        optimizer = atoll.FaultTolerantOptimizer(ddp, inner)
        print("ready", flush=True)
        sys.stdin.readline()
        while ddp.step < steps + WARM_UP:
            began = now()
            optimizer.zero_grad()
            for index in ddp.micro_batches() if batch == "fixed" else (0,):
                ddp(x + index).square().mean().backward()
            optimizer.step()
            note(began)
    return took


async def measure(
    batch: str, args: argparse.Namespace, coordinator: str, folder: str
) -> list[list[float]]:
    """Milliseconds of the first process's steps, and of their CPU time."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    if batch not in ("plain", "gloo"):
        environment |= {"ATOLL_COORDINATOR": coordinator, "ATOLL_JOB": f"ddp-{batch}"}
    processes = [
        await asyncio.create_subprocess_exec(
            *(sys.executable, str(Path(__file__).resolve()), "--work", batch),
            *("--width", str(args.width), "--steps", str(args.steps)),
            *("--layers", str(args.layers), "--rows", str(args.rows), "--device", args.device),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env={
                **environment,
                "ATOLL_ISLAND": f"replica-{number}",
                "GLOO": f"{folder}/store,{number},{args.replicas}",
            },
        )
        for number in range(args.replicas)
    ]
    for process in processes:
        assert process.stdout is not None
        if await process.stdout.readline() != b"ready\n":
            raise SystemExit(f"{batch}: a replica did not start")
    answers = await asyncio.gather(*(process.communicate(b"go\n") for process in processes))
    steps = json.loads(answers[0][0])[WARM_UP:]
    return [[1e3 * step[which] for step in steps] for which in (0, 1)]


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--width", type=int, default=64, help="of the model's layers (64)")
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--rows", type=int, default=8, help="of a step's input (8)")
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--device", default="cpu", help="which all replicas share (cpu)")
    parser.add_argument("--batches", nargs="+", choices=BATCHES, default=list(BATCHES))
    parser.add_argument("--work", choices=BATCHES, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.work:
        print(
            json.dumps(work(args.work, args.width, args.layers, args.rows, args.steps, args.device))
        )
        return
    title = (
        f"{args.replicas} replicas, {args.layers * args.width * (args.width + 1):,} parameters, "
        f"{os.cpu_count()} processors; ms"
    )
    columns = ("batch", "median", "99 %", "more than plain", "CPU")
    table = Table(*columns, title=title, box=MARKDOWN)
    plain = 0.0
    for batch in args.batches:
        with tempfile.TemporaryDirectory() as folder:
            async with coordinating(f"ddp-{batch}", args.replicas) as coordinator:
                took, cpu = await measure(batch, args, coordinator.address, folder)
        middle = statistics.median(took)
        plain = plain or middle
        late = statistics.quantiles(took, n=100)[98]
        more, busy = middle - plain, statistics.mean(cpu)
        table.add_row(batch, f"{middle:.3f}", f"{late:.3f}", f"{more:.3f}", f"{busy:.3f}")
    Console().print(table)


if __name__ == "__main__":
    asyncio.run(main())
