"""What people build on torch.distributed, over real processes; and a rank that is killed."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

import forked
from forked import forkserver

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WORKER = Path(__file__).with_name("torch_worker.py")
SCENARIOS = [
    "ddp",
    "fsdp",
    "device_mesh",
    "dtensor",
    "checkpoint",
    "functional",
    "groups",
    "objects",
    "beside_gloo",
    "forked_child",
    "many_at_once",
]
SIZE = 3
DEVICES = ["cpu", "cuda"] if torch.cuda.is_available() else ["cpu"]


def start(folder: Path, device: str, *scenarios: str) -> list[subprocess.Popen[str]]:
    return [
        forked.Popen(
            [sys.executable, WORKER, str(folder / "store"), str(rank), str(SIZE), *scenarios],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={**os.environ, "OMP_NUM_THREADS": "1", "WORKER_DEVICE": device},
        )
        for rank in range(SIZE)
    ]


@pytest.fixture(scope="module", params=DEVICES)
def said(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> list[dict[str, Any]]:
    """By rank, the error of each scenario that it got to."""
    ranks = start(tmp_path_factory.mktemp("torch"), request.param, *SCENARIOS)
    results = []
    for rank in ranks:
        out, err = rank.communicate(timeout=100)
        lines = [json.loads(line) for line in out.splitlines() if line.startswith("{")]
        errors = {line["name"]: line["error"] for line in lines}
        results.append({name: errors.get(name, f"not reached\n{err}") for name in SCENARIOS})
    return results


@pytest.mark.parametrize("name", SCENARIOS)
def test_works_with(said: list[dict[str, Any]], name: str) -> None:
    for rank, errors in enumerate(said):
        assert errors[name] is None, f"rank {rank}: {errors[name]}"


def reduce_until_it_fails(store, rank, device, told):
    import atoll.distributed  # noqa: F401 - makes the backend known

    dist.init_process_group(
        "atoll",
        store=dist.FileStore(store, SIZE),
        rank=rank,
        world_size=SIZE,
        pg_options={"silence_s": 1.5},
    )
    tensor = torch.zeros(200_000, device=device)
    dist.all_reduce(tensor)
    told.send("began")
    try:
        while True:
            dist.all_reduce(tensor)
    except RuntimeError as error:
        told.send(f"{type(error).__name__}: {error}")
    told.recv()
    dist.destroy_process_group()


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize(
    ("sent", "says"), [(signal.SIGKILL, "process has died"), (signal.SIGSTOP, "heard")]
)
def test_a_rank_that_dies_or_stops_is_named(
    tmp_path: Path,
    sent: signal.Signals,
    says: str,
    device: str,
) -> None:
    context = forkserver()
    ours, theirs = zip(*(context.Pipe() for _ in range(SIZE)), strict=True)
    ranks = [
        context.Process(
            target=reduce_until_it_fails, args=(str(tmp_path / "store"), rank, device, end)
        )
        for rank, end in enumerate(theirs)
    ]
    for rank in ranks:
        rank.start()
    try:
        assert all(end.poll(60) and end.recv() == "began" for end in ours)
        os.kill(ranks[1].pid, sent)
        for end in ours[::2]:
            assert end.poll(20)  # far below an op's deadline
            error = end.recv()
            assert "GroupBroken: Connection closed by peer rank 1 (127.0.0.1:" in error
            # A process with an accelerator has closed its files long before it is dead.
            assert says in error or (device == "cuda" and "closed the connection" in error)
        for rank, end in zip(ranks[::2], ours[::2], strict=True):
            end.send("exit")
            rank.join(30)
            assert rank.exitcode == 0
    finally:
        for rank in ranks:
            rank.kill()
            rank.join()
