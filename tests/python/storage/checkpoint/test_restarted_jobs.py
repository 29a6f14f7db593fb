"""Real jobs are killed entirely and resume from checkpoints, with any number of islands."""

from __future__ import annotations

import os
import random
import re
import signal
import subprocess
import time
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

    def pids(self) -> dict[str, int]:
        return {event["island"]: event["pid"] for event in self.events("started")}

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
@pytest.mark.parametrize(
    ("before", "after", "stored"), [(3, 2, True), (1, 3, False)], ids=["3-to-2", "1-to-3"]
)
def test_a_job_is_restarted_with_another_number_of_islands(start, tmp_path, before, after, stored):
    url = str(tmp_path / "run")
    store = ("--store", str(tmp_path / "job.db")) if stored else ()
    first = start(tmp_path / "first", url, before, *store)
    first.until(lambda: len(first.events("checkpoint")) >= 2)
    first.until_round(8)
    first.kill()
    newest = survey(open_storage(url))[0]
    assert newest.round >= 6
    expected = digest_of(url, newest)

    second = start(tmp_path / "second", url, after, *store)
    assert second.finish() == 0, second.log()
    # The job waits for all islands, so none joins at a later round.
    starts = [second.begins(f"island-{number}")[0] for number in range(after)]
    assert starts == [(newest.round, expected)] * after
    assert second.first_round() == newest.round + 1
    (event,) = second.events("restored")
    assert f"restored round {newest.round} from" in event["message"]
    result = audit(read(first.folder, second.folder), samples=SAMPLES, passes=1)
    assert result.problems == ()
    assert second.events("parity") == []
    last = survey(open_storage(url))[0]
    assert last.round == result.rounds  # the last one is written at the end


@pytest.mark.full
@pytest.mark.timeout(900)
def test_repeated_kills_lose_and_repeat_no_sample(start, tmp_path):
    """Kills the job during or after a write, and restarts it with a random number of islands.

    For a longer run, set CHECKPOINT_TEST_KILLS=20 CHECKPOINT_TEST_SEED=1.
    """
    kills, seed = (int(os.environ.get(f"CHECKPOINT_TEST_{n}", 2)) for n in ("KILLS", "SEED"))
    rng = random.Random(seed)
    url = str(tmp_path / "run")
    runs: list[Run] = []
    for number in range(kills):
        run = start(tmp_path / f"run-{number}", url, rng.randint(1, 3))
        runs.append(run)
        run.until(lambda run=run: run.events("checkpoint") or run.process.poll() is not None)
        time.sleep(rng.uniform(0.0, 0.3))
        run.kill()
    runs.append(start(tmp_path / "last", url, 2))
    assert runs[-1].finish() == 0, runs[-1].log()
    assert [run.events("parity") for run in runs] == [[] for _ in runs]
    assert [run.events("checkpoint_damaged") for run in runs] == [[] for _ in runs]
    assert all(len(run.events("restored")) == 1 for run in runs[1:])
    result = audit(read(*(run.folder for run in runs)), samples=SAMPLES, passes=1)
    assert result.problems == ()


def test_islands_that_all_die_resume_from_the_checkpoint(start, tmp_path):
    """The launcher and the coordinator survive, and restart the islands."""
    url = str(tmp_path / "run")
    run = start(tmp_path / "first", url, 2)
    run.until(lambda: len(run.events("checkpoint")) >= 1)
    run.until_round(5)
    for pid in run.pids().values():
        os.kill(pid, signal.SIGKILL)
    run.until(lambda: run.events("restored"))
    assert run.process.wait(2 * PATIENCE_S) == 0, run.log()
    result = audit(read(run.folder), samples=SAMPLES, passes=1)
    assert result.problems == ()
    assert run.events("parity") == []
    (told,) = run.events("state_lost", "resuming")
    if told in run.events("resuming"):  # The kill came just after a checkpoint.
        rounds = [event["round"] for event in run.events("round")]
        assert len(rounds) == len(set(rounds))


@pytest.mark.full
def test_the_next_oldest_writes_when_the_writer_dies(start, tmp_path):
    url = str(tmp_path / "run")
    run = start(tmp_path / "first", url, 2, "--max-restarts", "0")
    run.until(lambda: survey(open_storage(url)))
    writer = str(survey(open_storage(url))[0].manifest.island)
    os.kill(run.pids()[writer], signal.SIGKILL)
    run.finish()
    manifests = [entry.manifest for entry in survey(open_storage(url))]
    assert all(manifest is not None for manifest in manifests)
    by_round = {m.round: m.island for m in manifests if m is not None}
    assert len(by_round) == len(manifests)  # Each round had exactly one writer.
    assert by_round[min(by_round)] == writer
    assert by_round[max(by_round)] != writer
    assert audit(read(run.folder), samples=SAMPLES, passes=1).problems == ()


@pytest.mark.full
def test_a_full_disk_does_not_stop_a_job(start, tmp_path, small_disk):
    """Two checkpoints of 0.48 MB fit beside the islands' marks, and none is ever deleted."""
    subprocess.run(["mount", "-o", "remount,size=1100k", small_disk], check=True)
    run = start(tmp_path / "first", str(small_disk / "run"), 2)
    assert run.process.wait(2 * PATIENCE_S) == 0, run.log()
    failures = run.events("checkpoint_failed")
    assert len(failures) >= 2
    assert "No space left on device; training goes on" in failures[0]["message"]
    assert audit(read(run.folder), samples=SAMPLES, passes=1).problems == ()
    assert len(list((small_disk / "run").glob("round-*"))) == 2
    assert run.events("state_lost") == []
