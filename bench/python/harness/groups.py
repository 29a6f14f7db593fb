"""Groups of worker processes that take turns at measuring collectives, on one asyncio loop.

A group stays alive during the other groups' turns. Its members then wait for a request and use no
CPU except for heartbeats. Every failure becomes a one-line GroupError, and the processes are killed
by id.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import figures

from atoll_launcher.islands.starting.embedded import (
    EmbeddedCoordinator,
    authority_options,
    run_embedded,
)
from atoll_launcher.trust.certs import issue_island, make_authority

WORKER = Path(__file__).with_name("allreduce_worker.py")
TORCH_WORKER = Path(__file__).with_name("backend_worker.py")
HIVEMIND_WORKER = Path(__file__).parents[1] / "peers/averaging_hivemind.py"
HIVEMIND_PYTHON = Path(__file__).parents[3] / ".venv-peers/bin/python"
# The time for all members to import torch and connect.
START_TIMEOUT_S = 120.0
EXIT_TIMEOUT_S = 10.0
# A turn that moves one vector more slowly than this counts as stuck.
MIN_BYTES_PER_S = 2e6
# Answers are long, with one number per iteration.
MAX_LINE_BYTES = 1 << 20


class GroupError(Exception):
    """A group has failed. The message is one line."""


class Group:
    """The members of one variant, ready to measure."""

    def __init__(self, name: str, processes: Sequence[asyncio.subprocess.Process], logs: Path):
        self._name = name
        self._processes = processes
        self._logs = logs

    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    async def measure(
        self,
        nbytes: int,
        iterations: int,
        warm_up: int,
        codec: str | None = None,
        op: str = "all_reduce",
    ) -> Any:
        """Return all members' times in one list, and their total CPU time and sleeps per op."""
        request: dict[str, Any] = {"bytes": nbytes, "iterations": iterations, "warm_up": warm_up}
        request |= {"codec": codec, "op": op}
        timeout_s = 30 + nbytes * (iterations + warm_up) * len(self._processes) / MIN_BYTES_PER_S
        answers = await self.ask(request, timeout_s, f"{nbytes} bytes, {iterations} times")
        return {
            "times_s": [time_s for answer in answers for time_s in answer["times_s"]],
            "cpu_s_per_op": sum(answer["cpu_s"] for answer in answers) / iterations,
            "sleeps_per_op": sum(answer["sleeps"] for answer in answers) / iterations,
        }

    async def ask(self, request: Mapping[str, Any], timeout_s: float, what: str) -> list[Any]:
        """Give all members one request, and return their answers."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write(json.dumps(request).encode() + b"\n")
        return await self._answers(timeout_s, what)

    async def ready(self) -> None:
        await self._answers(START_TIMEOUT_S, "the start")

    async def _answers(self, timeout_s: float, what: str) -> list[Any]:
        if os.environ.get(figures.VARIABLE):
            print(f"{self._name}: waiting for {what}", file=sys.stderr, flush=True)
        try:
            async with asyncio.timeout(timeout_s):
                return [await self._answer(process) for process in self._processes]
        except TimeoutError:
            raise GroupError(
                f"{self._name}: no answer to {what} within {timeout_s:.0f} s; "
                "is the machine overloaded?"
            ) from None

    async def _answer(self, process: asyncio.subprocess.Process) -> Any:
        assert process.stdout is not None
        while (line := await process.stdout.readline()).startswith(b"# "):  # a member's progress
            print(line[2:].decode(), end="", file=sys.stderr, flush=True)
        if not line:
            code = await _exit_code(process)
            if os.environ.get(figures.VARIABLE):  # A report keeps what would be deleted here.
                for log in sorted(self._logs.glob("*.log")):
                    print(log.read_text(errors="replace")[-4000:], end="", file=sys.stderr)
            died = f"killed by signal {-code}, out of memory?" if code and code < 0 else ""
            raise GroupError(f"{self._name}: a member has ended: {died or self._last_error()}")
        return json.loads(line)

    def _last_error(self) -> str:
        """Return the error line of a traceback in any member's log."""
        for log in sorted(self._logs.glob("*.log")):
            lines = log.read_text(errors="replace").split("\n")
            unindented = [line for line in lines if line and not line[0].isspace()]
            if unindented and "Error" in unindented[-1]:
                return unindented[-1]
        return "no error was printed"

    async def close(self) -> None:
        """Ask all members to exit, and kill those that do not."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.close()
        for process in self._processes:
            await _exit_code(process, EXIT_TIMEOUT_S)
        await self.kill()

    async def kill(self) -> None:
        for process in self._processes:
            if await _exit_code(process) is None:
                process.kill()
                await process.wait()


async def _exit_code(process: asyncio.subprocess.Process, timeout_s: float = 0.5) -> int | None:
    """Wait briefly for a process. Return its exit code, or None if it is still running."""
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(process.wait(), timeout_s)
    return process.returncode


@contextlib.asynccontextmanager
async def gloo_group(members: int) -> AsyncIterator[Group]:
    """Start gloo over loopback. The rendezvous uses a file, to avoid races for a port."""
    with tempfile.TemporaryDirectory() as folder:
        store = Path(folder) / "store"
        commands = [["gloo", str(store), str(rank), str(members)] for rank in range(members)]
        extra = {"GLOO_SOCKET_IFNAME": "lo"}
        async with _group("gloo", commands, [extra] * members, Path(folder)) as group:
            yield group


@contextlib.asynccontextmanager
async def torch_group(backend: str, members: int, device: str = "cpu") -> AsyncIterator[Group]:
    """Start a process group of torch.distributed: "gloo", "atoll", or "tcp" (atoll over TCP)."""
    with tempfile.TemporaryDirectory() as folder:
        name, store = "atoll" if backend == "tcp" else backend, Path(folder) / "store"
        commands = [[name, str(store), str(rank), str(members), device] for rank in range(members)]
        shared = "0" if backend == "tcp" else "1"
        extra = {"GLOO_SOCKET_IFNAME": "lo", "ATOLL_SHARED_MEMORY": shared}
        environments = [extra] * members
        async with _group(backend, commands, environments, Path(folder), TORCH_WORKER) as group:
            yield group


@contextlib.asynccontextmanager
async def hivemind_group(members: int) -> AsyncIterator[Group]:
    """Start hivemind averagers in their separate environment (`make bench-peers`)."""
    with tempfile.TemporaryDirectory() as folder:
        commands = [[folder, str(rank), str(members)] for rank in range(members)]
        async with _group(
            "hivemind",
            commands,
            [{}] * members,
            Path(folder),
            HIVEMIND_WORKER,
            str(HIVEMIND_PYTHON),
        ) as group:
            yield group


@contextlib.asynccontextmanager
async def atoll_group(transport: str, members: int, worker: Path = WORKER) -> AsyncIterator[Group]:
    """Start a job with one island per member. `transport` is "tcp", "tls" or "shm"."""
    names = [f"island-{number}" for number in range(members)]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        authority = folder / "certs" if transport == "tls" else None
        if authority is not None:
            make_authority("bench", authority, days=1)
            for name in names:
                issue_island(authority, name, None, days=1)
        trust = {} if authority is None else authority_options(authority)
        coordinator = EmbeddedCoordinator(job="bench", min_islands=members, trust=trust)
        async with run_embedded(coordinator) as running:
            environments = [
                {
                    "ATOLL_COORDINATOR": running.address,
                    "ATOLL_JOB": "bench",
                    "ATOLL_ISLAND": name,
                    "ATOLL_SHARED_MEMORY": "1" if transport == "shm" else "0",
                    **({} if authority is None else {"ATOLL_TLS_DIR": str(authority / name)}),
                }
                for name in names
            ]
            commands = [["atoll"]] * members
            async with _group(transport, commands, environments, folder, worker) as group:
                yield group


@contextlib.asynccontextmanager
async def _group(
    name: str,
    commands: Sequence[Sequence[str]],
    environments: Sequence[Mapping[str, str]],
    logs: Path,
    worker: Path = WORKER,
    python: str = sys.executable,
) -> AsyncIterator[Group]:
    processes: list[asyncio.subprocess.Process] = []
    group = Group(f"{name} with {len(commands)} members", processes, logs)
    try:
        for number, (command, extra) in enumerate(zip(commands, environments, strict=True)):
            with (logs / f"{number}.log").open("wb") as log:
                process = await asyncio.create_subprocess_exec(
                    *(python, str(worker), *command),
                    stdin=asyncio.subprocess.PIPE,
                    stdout=asyncio.subprocess.PIPE,
                    stderr=log,
                    env={**os.environ, "OMP_NUM_THREADS": "1", **extra},
                    limit=MAX_LINE_BYTES,
                )
            processes.append(process)
        await group.ready()
        yield group
        await group.close()
    finally:
        await group.kill()


async def floor(
    program: Path, members: int, nbytes: int, iterations: int, warm_up: int, send_buffer: int
) -> Any:
    """Run the native floor once; return the same as `Group.measure`."""
    timeout_s = 30 + nbytes * (iterations + warm_up) * members / MIN_BYTES_PER_S
    process = await asyncio.create_subprocess_exec(
        *(str(program), "--members", str(members), "--bytes", str(nbytes)),
        *("--iterations", str(iterations), "--warm-up", str(warm_up)),
        *("--timeout-s", str(int(timeout_s)), "--send-buffer", str(send_buffer)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await process.communicate()
    if process.returncode != 0:
        raise GroupError(err.decode().strip() or "floor has failed")
    answer = json.loads(out)
    return {name: answer[name] for name in ("times_s", "cpu_s_per_op", "sleeps_per_op")}
