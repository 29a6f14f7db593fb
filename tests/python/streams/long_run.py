"""What a long run goes through, in some minutes: token files and checkpoints in an object store,
islands of two processes that are killed and added every 20 seconds, twice everything at once, and
another number of islands at the end.

    python tests/python/streams/long_run.py --mb 2000

Checks that each sequence was used once, that the loss goes on where it was after every restart, and
that a plain program loads the exported model.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

import numpy as np

import atoll

HERE = Path(__file__).parent
sys.path[:0] = [str(HERE), str(HERE.parent), str(HERE.parent / "data")]

from island_job import Found, compare  # noqa: E402
from long_run_worker import LENGTH, make_tokens  # noqa: E402

from atoll.data.journal import audit, read  # noqa: E402
from launched import Job  # noqa: E402
from object_store import object_store  # noqa: E402

FILE_SEQUENCES = 16_384
"""32 MB a file."""

PAUSE_S = 20.0
CHECKPOINTS = "s3://runs/long"
PLAIN = """
import sys, torch
from safetensors.torch import load_file
model = torch.nn.Sequential(
    torch.nn.Embedding(250, 32), torch.nn.LayerNorm(32), torch.nn.Linear(32, 250)
)
model.load_state_dict(load_file(sys.argv[1] + "/model.safetensors"))
x = torch.arange(250)
y = (x * 5 + 7) % 250
chance = model(x).softmax(1)
print(float(sum(chance[x, (y + step) % 250] for step in range(4)).mean()))
"""
"""Prints how likely the model takes what can follow: 1 at best, 0.016 before training."""


class Life(Job):
    """A launcher and its islands, from their start to their end."""

    def __init__(self, folder: Path, islands: int, joins: str = "") -> None:
        words = [
            *(["--join", joins] if joins else ["--standalone", "--min-islands", islands]),
            *("--islands", islands, "--nproc-per-node=2", "--max-restarts=100", "--job=long"),
            *(HERE / "long_run_worker.py", folder.parent / "seen"),
            *("s3://corpus/*.bin", folder.parent / "cache"),
        ]
        super().__init__(folder, *words, imported=None)

    def rounds(self) -> list[float]:
        """Their losses."""
        return [event["loss"] for event in self.events("round")]

    def kill(self) -> None:
        """Everything, at once."""
        pids = [self.process.pid, *(pid for own in self.alive().values() for pid in own)]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait()


def live(life: Life, chance: random.Random, found: Found, rounds: int | None) -> None:
    """Kills an island or adds one every 20 seconds, until so many rounds are over, or all of it."""
    more: Life | None = None
    at, seen_at, number = time.monotonic(), time.monotonic(), 0
    while life.process.poll() is None and (rounds is None or len(life.rounds()) < rounds):
        time.sleep(0.2)
        now = time.monotonic()
        if len(life.rounds()) > number:
            number, seen_at = len(life.rounds()), now
        if now - seen_at > 240:
            found.problems.append(f"{life.folder.name}: hung after {number} rounds")
            break
        # Two others must have had time to take the state.
        if not number or now - at < PAUSE_S:
            continue
        at = now
        if more is not None:
            more.kill()
            more = None
        elif chance.random() < 0.3:
            address = life.events("listening")[0]["address"]
            more = Life(life.folder.with_name(f"{life.folder.name}-more-{number}"), 1, address)
            continue
        else:
            for pid in chance.choice(sorted(life.alive().values())):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        found.kills += 1
    if more is not None:
        more.kill()


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--mb", type=int, default=2000, help="megabytes of tokens")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    if args.mb < 200:
        parser.error("--mb must be 200 or more, or everything is killed before a checkpoint exists")
    import s3fs

    began, found, chance = time.monotonic(), Found(), random.Random(args.seed)
    samples = args.mb * 10**6 // (2 * LENGTH)
    with tempfile.TemporaryDirectory(prefix="atoll-long-") as name, object_store() as environment:
        folder = Path(name)
        (folder / "seen").mkdir()
        os.environ.update(environment)
        os.environ |= {"ATOLL_CHECKPOINT_URL": CHECKPOINTS, "ATOLL_CHECKPOINT_EVERY": "2"}
        store = s3fs.S3FileSystem()
        for bucket in ("corpus", "runs"):
            store.mkdir(bucket)
        for number, first in enumerate(range(0, samples, FILE_SEQUENCES)):
            part = make_tokens(first, min(FILE_SEQUENCES, samples - first))
            store.pipe_file(f"corpus/{number:04}.bin", part.tobytes())
        third = samples // (3 * 2 * 64 * 20) // 3  # rounds of 3 islands of 2 processes
        losses: list[list[float]] = []
        logs = []
        for number, (islands, rounds) in enumerate(((3, third), (3, third), (2, None)), start=1):
            life = Life(folder / f"life-{number}", islands)
            live(life, chance, found, rounds)
            life.kill()
            losses.append(life.rounds())
            logs.append(life.folder)
            logs += sorted(folder.glob(f"life-{number}-more-*"))
            print(f"life {number}: {len(losses[-1])} rounds, loss {losses[-1][-1]:.3f}", flush=True)
            if rounds is None and life.process.returncode:
                found.problems.append(f"the launcher exited with {life.process.returncode}")
        for before, after in pairwise(losses):
            first, last = sum(after[:3]) / 3, sum(before[-3:]) / 3
            if first > last + 0.05:
                found.problems.append(f"the loss was {last:.3f}, and {first:.3f} after a restart")
        journals = read(*logs)
        found.problems += audit(journals, samples=samples, passes=1, left=4).problems
        data = atoll.TokenFiles("s3://corpus/*.bin", LENGTH, cache=folder / "cache")
        order = data.sample_order(np.arange(samples), seed=0, epoch=0).tolist()
        compare(journals, folder / "seen", samples, found, lambda at, **_: order[at])
        export = [sys.executable, "-m", "atoll_launcher.main", "export", CHECKPOINTS, "--to"]
        subprocess.run([*export, str(folder / "model")], check=True)
        plain = [sys.executable, "-c", PLAIN, str(folder / "model")]
        likely = float(subprocess.run(plain, check=True, capture_output=True, text=True).stdout)
        if likely < 0.9:
            found.problems.append(f"the exported model is right in {likely:.0%} of its guesses")
        if found.problems:
            for path in sorted(folder.glob("life-*/launcher.log")):
                print(path.read_text(errors="replace")[-3000:])
    used = sum(found.by_pass.get(0, {}).values())
    print(
        f"{args.mb} MB: {used:,} of {samples:,} sequences used once, {found.kills} kills, all "
        f"killed twice, the exported model right in {likely:.1%}, "
        f"{time.monotonic() - began:.0f} s, "
        f"{len(found.problems)} problems"
    )
    return found.status()


if __name__ == "__main__":
    sys.exit(main())
