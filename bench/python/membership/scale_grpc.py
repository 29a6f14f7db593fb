"""Measures membership over real connections, with a coordinator process and one stream per peer.

    python bench/python/membership/scale.py --grpc 500

The peers (scale_peers.py) have the real state machine and gRPC stream, but no data plane. They
share this machine with the coordinator, so wall times include them; CPU times are the coordinator's
alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import statistics
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from coordinating import Coordinator, coordinating
from scale_peers import peer_id

WORKER = Path(__file__).with_name("scale_peers.py")
JOB = "scale"
TIMEOUT_S = 300.0
CALM_S = 2.0
"""The pause after a view, until its remaining messages have been handled."""


@dataclass(slots=True)
class Result:
    """Wall times and the coordinator's CPU times. `heartbeats` is its idle load, in cores."""

    peers: int
    formed_s: float = 0.0
    formed_cpu_s: float = 0.0
    heartbeats: float = 0.0
    join_s: list[float] = field(default_factory=list)
    join_cpu_s: list[float] = field(default_factory=list)
    loss_s: list[float] = field(default_factory=list)
    loss_cpu_s: list[float] = field(default_factory=list)


class PeerHosts:
    """The scale_peers.py processes, each of which hosts many peers."""

    def __init__(self, processes: list[asyncio.subprocess.Process]) -> None:
        self._processes = processes
        self._epoch = 0

    def send(self, command: str, number: int, *, to: int | None = None) -> None:
        for index, process in enumerate(self._processes):
            if to is None or index == to % len(self._processes):
                assert process.stdin is not None
                process.stdin.write(f"{command} {number}\n".encode())

    async def installed(self) -> float:
        """Waits for the next view, and returns the time at which the last peer installed it."""
        self._epoch += 1
        return max(
            await asyncio.gather(*(self._installed_at(process) for process in self._processes))
        )

    async def _installed_at(self, process: asyncio.subprocess.Process) -> float:
        assert process.stdout is not None
        while True:
            line = await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)
            if not line:
                raise SystemExit("scale: a process of peers ended")
            message = json.loads(line)
            if message.get("installed") == self._epoch:
                return float(message["at_s"])


@contextlib.asynccontextmanager
async def start_hosts(coordinator: Coordinator, count: int) -> AsyncIterator[PeerHosts]:
    processes = [
        await asyncio.create_subprocess_exec(
            *(sys.executable, str(WORKER), coordinator.address, JOB),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        for _ in range(count)
    ]
    try:
        for process in processes:
            assert process.stdout is not None
            await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S)
        yield PeerHosts(processes)
    finally:
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


async def measure(
    peers: int,
    *,
    processes: int = 2,
    repeats: int = 5,
    idle_s: float = 10.0,
    calm_s: float = CALM_S,
) -> Result:
    """Forms a job of `peers` peers, and then measures heartbeats, joins and losses."""
    assert peer_id(peers)
    result = Result(peers)
    async with (
        coordinating(JOB, min_islands=peers) as coordinator,
        start_hosts(coordinator, processes) as hosts,
    ):
        start_s, before_s = time.monotonic(), coordinator.cpu_s()
        for number in range(peers):
            hosts.send("join", number, to=number)
        result.formed_s = await hosts.installed() - start_s
        await asyncio.sleep(calm_s)
        result.formed_cpu_s = coordinator.cpu_s() - before_s
        before_s = coordinator.cpu_s()
        await asyncio.sleep(idle_s)
        result.heartbeats = (coordinator.cpu_s() - before_s) / idle_s
        for repeat in range(repeats):
            for command, number, seconds, cpu in (
                ("join", peers + repeat, result.join_s, result.join_cpu_s),
                ("lose", 1 + repeat, result.loss_s, result.loss_cpu_s),
            ):
                before_s, start_s = coordinator.cpu_s(), time.monotonic()
                hosts.send(command, number, to=number if command == "join" else None)
                seconds.append(await hosts.installed() - start_s)
                await asyncio.sleep(calm_s)
                heartbeat_cpu_s = result.heartbeats * (time.monotonic() - start_s)
                cpu.append(coordinator.cpu_s() - before_s - heartbeat_cpu_s)
    return result


def report(result: Result) -> None:
    print(
        f"{result.peers} peers over gRPC: a job of them that come at once is formed after "
        f"{result.formed_s:.1f} s ({result.formed_cpu_s:.1f} s of the coordinator's CPU);"
        f" heartbeats take {100 * result.heartbeats:.1f} % of a core"
    )
    for name, seconds, cpu in (
        ("join", result.join_s, result.join_cpu_s),
        ("loss", result.loss_s, result.loss_cpu_s),
    ):
        print(
            f"{name}: all have the next view after {1e3 * statistics.median(seconds):.0f} ms "
            f"(worst of {len(seconds)}: {1e3 * max(seconds):.0f} ms), "
            f"{1e3 * statistics.median(cpu):.0f} ms of the coordinator's CPU"
        )
