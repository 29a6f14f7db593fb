"""Measures the overhead of a fault-tolerant step, with small models and replicas on loopback.

    python bench/python/replicas/ddp_step.py --replicas 3

One single-threaded process per replica trains the same small model: first independently (forward,
backward and optimizer step), then with torch's DistributedDataParallel over gloo, then as replicas
of one atoll job with default settings. The overhead is the difference of the medians, and includes
waiting for the slowest replica. With fewer CPUs than replicas it also includes waiting for a CPU,
which the CPU time does not.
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

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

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
    """Trains in this process. Returns the wall and CPU seconds of each step."""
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
    times: list[list[float]] = []

    def now() -> tuple[float, float]:
        if x.is_cuda:
            torch.cuda.synchronize()
        return time.perf_counter(), time.process_time()

    def record(before: tuple[float, float]) -> None:
        times.append([after - begin for begin, after in zip(before, now(), strict=True)])

    if batch in ("plain", "gloo"):
        wrapped = model
        if batch == "gloo":
            store, rank, size = os.environ["GLOO"].split(",")
            torch.distributed.init_process_group(
                "gloo", init_method=f"file://{store}", rank=int(rank), world_size=int(size)
            )
            wrapped = torch.nn.parallel.DistributedDataParallel(model)
        print("ready", flush=True)
        sys.stdin.readline()
        for _ in range(steps + WARM_UP):
            start = now()
            inner.zero_grad()
            wrapped(x).square().mean().backward()
            inner.step()
            record(start)
        if batch == "gloo":
            torch.distributed.destroy_process_group()
        return times
    with atoll.join({"metrics_port": -1}) as session:
        ddp = atoll.FaultTolerantDDP(session, model, batch=batch, **BATCHES[batch])
        optimizer = atoll.FaultTolerantOptimizer(ddp, inner)
        print("ready", flush=True)
        sys.stdin.readline()
        while ddp.step < steps + WARM_UP:
            start = now()
            optimizer.zero_grad()
            for index in ddp.micro_batches() if batch == "fixed" else (0,):
                ddp(x + index).square().mean().backward()
            optimizer.step()
            record(start)
    return times


async def measure(
    batch: str, args: argparse.Namespace, coordinator: str, folder: str
) -> list[list[float]]:
    """Runs all replicas. Returns the first one's wall and CPU milliseconds per step."""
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
    parser.add_argument("--width", type=int, default=64, help="layer width (64)")
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--rows", type=int, default=8, help="input rows per step (8)")
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--device", default="cpu", help="device that all replicas share (cpu)")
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
                times, cpu = await measure(batch, args, coordinator.address, folder)
        median_ms = statistics.median(times)
        plain = plain or median_ms
        p99_ms = statistics.quantiles(times, n=100)[98]
        overhead_ms, cpu_ms = median_ms - plain, statistics.mean(cpu)
        table.add_row(
            batch, f"{median_ms:.3f}", f"{p99_ms:.3f}", f"{overhead_ms:.3f}", f"{cpu_ms:.3f}"
        )
    Console().print(table)


if __name__ == "__main__":
    asyncio.run(main())
