"""A real job is killed entirely, and resumes from its checkpoint and its coordinator's store."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest
import safetensors.torch
import torch
import xxhash
from job_worker import SAMPLES

from atoll.data.journal import audit, read, record_of
from atoll.storage.checkpoint.read import PartEntry, survey
from atoll.storage.checkpoint.storage import open_storage
from launched import Job, wait_for_death

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

HERE = Path(__file__).parent
PATIENCE_S = 60.0


class Run(Job):
    """One launcher with its coordinator and islands. `folder` gets logs, events and journals."""

    script = HERE / "job_worker.py"

    def __init__(self, folder: Path, url: str, islands: int, *options: str, **env: str) -> None:
        settings = {
            "ATOLL_CHECKPOINT_URL": url,
            "ATOLL_CHECKPOINT_EVERY": "3",
            "ATOLL_CHECKPOINT_KEEP": "1000",
        }
        words = ("--standalone", f"--islands={islands}", "--job=reef", *options, self.script)
        super().__init__(folder, *words, env={**os.environ, **settings, **env})

    def begins(self, island: str) -> list[tuple[int, str]]:
        """Returns (round, state digest) for each start of an island."""
        text = (self.folder / f"{island}.log").read_text()
        return [(int(r), digest) for r, digest in re.findall(r"BEGINS (\d+) ([0-9a-f]+)", text)]

    def first_round(self) -> int:
        return min(
            record_of(line.encode()).round
            for path in self.folder.glob("ledger-*.jsonl")
            for line in path.read_text().split("\n")[:-1]
            if "restored" not in line
        )

    def finish(self) -> int:
        """Lets the script run without its pauses, and returns the launcher's exit code."""
        (self.folder / "hurry").touch()
        return self.process.wait(PATIENCE_S)

    def kill(self) -> None:
        """Kills the launcher, and waits until its islands have died with it."""
        pids = [
            pid for event in self.events("started") for pid in event.get("pids", [event["pid"]])
        ]
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()
        for pid in pids:
            wait_for_death(int(pid))


AnyRun = TypeVar("AnyRun", bound=Run)


def starting(kind: type[AnyRun]) -> Iterator[Callable[..., AnyRun]]:
    """Yields a factory for runs of class `kind`, and afterwards kills those still running."""
    runs: list[AnyRun] = []

    def begin(*args: Any, **kwargs: Any) -> AnyRun:
        runs.append(kind(*args, **kwargs))
        return runs[-1]

    yield begin
    for run in runs:
        if run.process.poll() is None:
            run.process.kill()
            run.process.wait()


@pytest.fixture
def start():
    yield from starting(Run)


def digest_of(url: str, entry: PartEntry) -> str:
    """Returns the digest of a checkpoint's tensors, computed as the worker does."""
    parts = []
    for group in ("parameters", "momentum"):
        loaded = safetensors.torch.load_file(Path(url) / entry.name / f"{group}-00000.safetensors")
        parts.append(torch.cat([loaded[n].reshape(-1) for n in ("weight", "bias")]))
    return xxhash.xxh3_128_hexdigest(b"".join(part.numpy().tobytes() for part in parts))


@pytest.mark.full
def test_a_job_with_a_store_is_restarted_with_fewer_islands(start, tmp_path):
    url = str(tmp_path / "run")
    store = "--store", str(tmp_path / "job.db")
    first = start(tmp_path / "first", url, 3, *store)
    first.until(lambda: len(first.events("checkpoint")) >= 2)
    first.until_round(8)
    first.kill()
    newest = survey(open_storage(url))[0]
    assert newest.round >= 6
    expected = digest_of(url, newest)

    second = start(tmp_path / "second", url, 2, *store)
    assert second.finish() == 0, second.log()
    # The job waits for all islands, so none joins at a later round.
    starts = [second.begins(f"island-{number}")[0] for number in range(2)]
    assert starts == [(newest.round, expected)] * 2
    assert second.first_round() == newest.round + 1
    (event,) = second.events("restored")
    assert f"restored round {newest.round} from" in event["message"]
    result = audit(read(first.folder, second.folder), samples=SAMPLES, passes=1)
    assert result.problems == ()
    assert second.events("parity") == []
    last = survey(open_storage(url))[0]
    assert last.round == result.rounds  # the last one is written at the end
