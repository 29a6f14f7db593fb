"""Measures how long a replica takes to join a `FaultTolerantDDP`, and how it slows the others.

    python bench/python/replicas/replica_join.py --parameters 100 --holders 2 --method diloco

State holders train a model of equal layers with AdamW, one thread each. After a few steps another
replica joins, with its imports done and its model built. With DiLoCo, a step is a round of one SGD
step. Two floors are measured in the same run, before training:

    copy          copying the state's bytes between two buffers that are already paged in
    transfer      sending them to a joiner with `atoll.SharedTensors`, including hashes

The results are:

    state         from the call of `join()` until the joiner has the job's state
    own step      until it has completed a step to which it contributed
    longest step  a holder's longest step before the joiner has the state
    CPU           a holder's extra CPU time in those steps
    memory        peak resident bytes per parameter, beyond the process with its imports
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import statistics
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from coordinating import coordinating
from rich.box import MARKDOWN
from rich.console import Console
from rich.table import Table

WIDTH = 1024
BEFORE, AFTER = 8, 3
"""The number of steps before the joiner arrives, and together with it."""


class Transfers(logging.Handler):
    """Collects the duration of each state transfer to this process from atoll's log."""

    def __init__(self) -> None:
        super().__init__()
        self.seconds: list[float] = []
        logger = logging.getLogger("atoll")
        logger.setLevel(logging.INFO)
        logger.addHandler(self)
        logger.propagate = False

    def emit(self, record: logging.LogRecord) -> None:
        fetched: Any = record.args[0] if isinstance(record.args, tuple) and record.args else None
        if hasattr(fetched, "fetched_bytes"):
            self.seconds.append(fetched.seconds)


def report(**fields: Any) -> None:
    print(json.dumps({"at_s": time.monotonic(), **fields}), flush=True)


def resident(peak: bool = False) -> int:
    """Returns this process's resident bytes, or their peak since the last `reset_peak`."""
    name = "VmHWM:" if peak else "VmRSS:"
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith(name))


def reset_peak() -> None:
    Path("/proc/self/clear_refs").write_text("5")


def hold(nbytes: int, joins: bool) -> None:
    """Shares a bare state of `nbytes`, to measure the floors."""
    import torch

    import atoll

    torch.set_num_threads(1)
    transfers = Transfers()
    tensor = torch.zeros(nbytes // 4)
    if not joins:
        tensor.uniform_()
        other, times = tensor.clone(), []
        for _ in range(3):
            start_s = time.perf_counter()
            other.copy_(tensor)
            times.append(time.perf_counter() - start_s)
        report(copy_s=min(times))
        del other
    with atoll.join({"metrics_port": -1}) as session:
        atoll.SharedTensors(session, {"state": tensor})
        report(transfer_s=min(transfers.seconds, default=0.0))
        sys.stdin.readline()


STATE_BYTES = {"ddp": 12, "diloco": 8}
"""Bytes per parameter, including AdamW's moments or the outer momentum."""


def train(parameters: int, batch: int, joins: bool, method: str) -> None:
    """Trains as a holder, or as the joiner, which first waits for a line on standard input."""
    import torch

    import atoll
    import atoll.control.rpc.client
    import atoll.replicas.optimizer
    import atoll.session.client
    import atoll.session.session
    from atoll import _core  # noqa: F401 - as above

    torch.set_num_threads(1)
    torch.manual_seed(joins)
    baseline = resident()
    transfers = Transfers()
    layers = max(1, round(parameters / (WIDTH * (WIDTH + 1))))
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    is_ddp = method == "ddp"
    inner: Any = torch.optim.AdamW if is_ddp else torch.optim.SGD
    inner = inner(model.parameters(), lr=1e-5)
    x = torch.randn(batch, WIDTH)
    if joins:
        report(ready=True)
        sys.stdin.readline()
    report(called=True)
    with atoll.join({"metrics_port": -1}) as session:
        report(joined=True)
        wrapped: Any = atoll.FaultTolerantDDP(session, model) if is_ddp else model
        if is_ddp:
            outer: Any = atoll.FaultTolerantOptimizer(wrapped, inner)
        else:
            outer = atoll.DiLoCo(session, model, inner, sync_every=1)
        report(held=True, transfers_s=transfers.seconds)
        holders, together = session.size, 0
        while together < AFTER:
            if not joins and (wrapped.step if is_ddp else outer.round) == BEFORE:
                report(memory=resident(peak=True) - baseline)
                reset_peak()
            start_s, cpu_s = time.monotonic(), time.process_time()
            inner.zero_grad()
            loss = wrapped(x).square().mean()
            loss.backward()
            if is_ddp:
                outer.step()
            else:
                inner.step()
                outer.step(loss)
            together += joins or (wrapped.slots if is_ddp else session.size) > holders
            report(
                step=wrapped.step if is_ddp else outer.round,
                seconds=time.monotonic() - start_s,
                cpu_s=time.process_time() - cpu_s,
            )
        report(memory=resident(peak=True) - baseline)


# --- the driver -----------------------------------------------------------------------------------


class Worker:
    """A child process that reports its progress in lines of JSON."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name, self.process, self.reports = name, process, list[dict[str, Any]]()

    async def wait_for(self, key: str, value: object = None) -> dict[str, Any]:
        """Returns the next line that has this key, and this value if one is given."""
        assert self.process.stdout is not None
        while line := await self.process.stdout.readline():
            self.reports.append(json.loads(line))
            if key in self.reports[-1] and value in (None, self.reports[-1][key]):
                return self.reports[-1]
        raise SystemExit(f"{self.name} has ended without {key}")

    def go(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(b"go\n")

    async def end(self) -> None:
        answer, _ = await self.process.communicate()
        self.reports += map(json.loads, answer.splitlines())
        if self.process.returncode != 0:
            raise SystemExit(f"{self.name} has failed")


async def start(role: str, name: str, job: str, address: str, args: argparse.Namespace) -> Worker:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, str(Path(__file__).resolve()), "--role", role),
        *("--parameters", str(args.parameters), "--batch", str(args.batch)),
        *("--method", args.method),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        env={
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "ATOLL_COORDINATOR": address,
            "ATOLL_JOB": job,
            "ATOLL_ISLAND": name,
        },
    )
    return Worker(name, process)


async def floor(args: argparse.Namespace) -> tuple[float, float]:
    """Returns the seconds of the copy and of the bare transfer."""
    async with coordinating("floor", 1) as coordinator:
        holder = await start("holds", "holder", "floor", coordinator.address, args)
        copy = (await holder.wait_for("copy_s"))["copy_s"]
        await holder.wait_for("transfer_s")
        joiner = await start("fetches", "joiner", "floor", coordinator.address, args)
        transfer = (await joiner.wait_for("transfer_s"))["transfer_s"]
        for worker in (joiner, holder):
            worker.go()
            await worker.end()
    return copy, transfer


async def join(args: argparse.Namespace) -> tuple[list[Worker], Worker]:
    """Runs the job, and returns the finished holders and joiner."""
    async with AsyncExitStack() as stack:
        coordinator = await stack.enter_async_context(coordinating("join", args.holders))
        address = coordinator.address
        joiner = await start("joins", "joiner", "join", address, args)
        await joiner.wait_for("ready")
        holders = [
            await start("trains", f"holder-{number}", "join", address, args)
            for number in range(args.holders)
        ]
        await asyncio.gather(*(holder.wait_for("step", BEFORE) for holder in holders))
        joiner.go()
        await asyncio.gather(*(worker.end() for worker in (joiner, *holders)))
    return holders, joiner


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--parameters", type=float, default=100, help="model size in millions")
    parser.add_argument("--batch", type=int, default=256, help="rows of a step's input (256)")
    parser.add_argument("--holders", "--donors", type=int, default=1)
    parser.add_argument("--method", choices=STATE_BYTES, default="ddp")
    parser.add_argument("--role", help=argparse.SUPPRESS)
    args = parser.parse_args()
    parameters = round(args.parameters * 1e6)
    if args.role in ("holds", "fetches"):
        return hold(STATE_BYTES[args.method] * parameters, args.role == "fetches")
    if args.role:
        return train(parameters, args.batch, args.role == "joins", args.method)
    copy_s, transfer_s = asyncio.run(floor(args))
    holders, joiner = asyncio.run(join(args))
    show(args, copy_s, transfer_s, holders, joiner)
    return None


def show(
    args: argparse.Namespace,
    copy_s: float,
    transfer_s: float,
    holders: list[Worker],
    joiner: Worker,
) -> None:
    def first(worker: Worker, key: str) -> dict[str, Any]:
        return next(line for line in worker.reports if key in line)

    called_s, held = first(joiner, "called")["at_s"], first(joiner, "held")
    own_s = first(joiner, "seconds")["at_s"]
    before, during = list[float](), list[float]()
    cpu_before, cpu_during = list[float](), list[float]()
    for line in (line for holder in holders for line in holder.reports if "seconds" in line):
        if line["at_s"] < called_s:
            before.append(line["seconds"])
            cpu_before.append(line["cpu_s"])
        elif line["at_s"] - line["seconds"] < held["at_s"]:
            during.append(line["seconds"])
            cpu_during.append(line["cpu_s"])
    usual_s, longest_s = statistics.median(before[2:]), max(during)
    cpu_s = sum(cpu_during) - len(cpu_during) * statistics.median(cpu_before[2:])
    memory = [line["memory"] for line in holders[0].reports if "memory" in line]
    table = Table(
        *("", "seconds", "of the transfer"),
        title=f"{args.holders} holders, {args.parameters:g} million parameters, {args.method}; "
        f"load {os.getloadavg()[0]:.1f}",
        box=MARKDOWN,
    )
    for name, seconds in {
        "floor: copy": copy_s,
        "floor: transfer": transfer_s,
        "join() returns": first(joiner, "joined")["at_s"] - called_s,
        "state": held["at_s"] - called_s,
        "own step": own_s - called_s,
        "a holder's step, median before": usual_s,
        "a holder's longest step": longest_s,
        "a holder's CPU for it": cpu_s / len(holders),
    }.items():
        table.add_row(name, f"{seconds:.2f}", f"{seconds / transfer_s:.2f}")
    Console().print(table)
    bytes_per_parameter = [
        nbytes / (1e6 * args.parameters) for nbytes in (*memory, first(joiner, "memory")["memory"])
    ]
    print(f"longest step: {100 * (longest_s / usual_s - 1):+.0f} %")
    print(f"transfers to the new replica: {[round(s, 2) for s in held['transfers_s']]} s")
    print(
        "bytes a parameter: holder {:.0f}, with a join {:.0f}; joiner {:.0f}".format(
            *bytes_per_parameter
        )
    )


if __name__ == "__main__":
    main()
