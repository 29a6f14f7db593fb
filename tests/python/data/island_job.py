"""Runs `island_worker.py` on islands of several processes, kills some of them, and checks the data.

    PYTHONPATH=tests/python python tests/python/data/island_job.py --kills 4 --seed 1 -- --epochs 3

The processes to be killed are taken at random, at random moments; the launcher starts their
islands again.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from atoll.data.batches import sample_at
from atoll.data.journal import Entry, audit, parse, read
from launched import Job

HERE = Path(__file__).parent
DEADLINE_S = 60.0
"""Between two rounds."""


class Order(Protocol):
    """The sample at a position of a pass."""

    def __call__(self, position: int, *, samples: int, seed: int, epoch: int) -> int: ...


@dataclass(slots=True)
class Found:
    problems: list[str] = field(default_factory=list)
    kills: int = 0
    rounds: int = 0
    by_pass: dict[int, Counter[int]] = field(default_factory=dict)
    """How often each sample was used, by the pass of the round."""

    def status(self) -> int:
        """Prints the problems; returns the exit status."""
        for problem in self.problems[:20]:
            print(f"BROKEN: {problem}")
        return 1 if self.problems else 0


def run(
    folder: Path, worker: list[str], *, samples: int, passes: int, left: int = 0,
    islands: int = 2, processes: int = 2, kills: int = 0, seed: int = 0,
    program: Path = HERE / "island_worker.py", order: Order = sample_at,
) -> Found:  # fmt: skip
    """One job to its end. samples, passes, left: as in `journal.audit`. order: of the program's
    data set."""
    worker = ["--samples", str(samples), "--epochs", str(passes), *worker]
    found, journals = launch(
        folder, worker, islands=islands, processes=processes, kills=kills, seed=seed,
        program=program,
    )  # fmt: skip
    checked = audit(journals, samples=samples, passes=passes, left=left)
    found.rounds = checked.rounds
    found.problems += checked.problems
    compare(journals, folder / "seen", samples, found, order)
    return found


def launch(
    folder: Path, worker: list[str], *, islands: int, processes: int, kills: int, seed: int,
    program: Path = HERE / "island_worker.py",
) -> tuple[Found, dict[str, list[Entry]]]:  # fmt: skip
    """One job to its end, and its journals. worker: arguments of the program."""
    seen = folder / "seen"
    seen.mkdir()
    words = [f"--islands={islands}", f"--min-islands={islands}", f"--nproc-per-node={processes}"]
    found = Found()
    with Job(folder, "--standalone", "--max-restarts=100", *words, program, seen, *worker) as job:
        _kill(job, found, kills, random.Random(seed))
    if job.process.returncode:
        found.problems.append(f"the launcher exited with {job.process.returncode}")
    return found, read(folder)


def _kill(job: Job, found: Found, kills: int, chance: random.Random) -> None:
    """Returns when the job is over."""
    newest, at, kill_at = 0, time.monotonic(), float("inf")
    while job.process.poll() is None:
        time.sleep(0.02 if found.kills < kills else 0.2)
        rounds = {path.stem: _last_round(path) for path in job.folder.glob("ledger-*.jsonl")}
        now = time.monotonic()
        if max(rounds.values(), default=0) > newest:
            newest, at = max(rounds.values()), now
            if found.kills < kills and kill_at == float("inf"):
                kill_at = now + chance.uniform(0.0, 0.5)
        elif now - at > DEADLINE_S:
            found.problems.append(f"hung after round {newest}")
            return
        running = job.alive()
        # Not an island that alone has the state: the job would begin anew.
        up_to_date = [name for name in running if rounds.get(f"ledger-{name}", 0) >= newest]
        if now >= kill_at and len(up_to_date) > 1:
            victim = chance.choice(running[chance.choice(sorted(up_to_date))])
            os.kill(victim, signal.SIGKILL)
            found.kills += 1
            kill_at = float("inf")


def _last_round(path: Path) -> int:
    lines = path.read_bytes().split(b"\n")
    return parse(lines[-2].decode()).round if len(lines) > 1 else 0


def compare(
    journals: dict[str, list[Entry]], seen: Path, samples: int, found: Found, order: Order
) -> None:
    """What the processes wrote down is what the journals say: together, in every round."""
    drawn: dict[tuple[int, str], list[int]] = {}
    loops: dict[int, set[int]] = {}
    for path in seen.iterdir():
        for line in path.read_text().splitlines():
            round_, loop, *which = map(int, line.split())
            loops.setdefault(round_, set()).add(loop)
            drawn.setdefault((round_, path.name), []).extend(which)
    rounds: dict[int, dict[int, Entry]] = {}
    for entries in journals.values():
        for entry in entries:
            rounds.setdefault(entry.round, {})[entry.shard] = entry
    for number, shards in sorted(rounds.items()):
        epoch = shards[0].data_epoch
        trained = sorted(
            sample for entry in shards.values() for peer in entry.used
            for sample in drawn.get((number - 1, peer), [])
        )  # fmt: skip
        used = sorted(
            order(position, samples=samples, seed=0, epoch=epoch)
            for begin, end in shards[0].spans
            for position in range(begin, end)
        )
        if trained != used:
            found.problems.append(f"round {number}: {len(trained)} trained, {len(used)} used")
        if not loops.get(number - 1, {epoch}) <= {epoch}:
            found.problems.append(f"round {number}: pass {epoch} in loops {loops[number - 1]}")
        found.by_pass.setdefault(epoch, Counter()).update(trained)


def command_line(job: Callable[..., Found], about: str, **defaults: int) -> int:
    """Runs a job with its numbers as flags and prints what was found; returns the exit status."""
    parser = argparse.ArgumentParser(description=about.split("\n")[0])
    for name, value in {**defaults, "islands": 2, "processes": 2, "kills": 3, "seed": 0}.items():
        parser.add_argument(f"--{name}", type=int, default=value)
    parser.add_argument("worker", nargs="*")
    with tempfile.TemporaryDirectory(prefix="atoll-data-") as name:
        found = job(Path(name), **vars(parser.parse_args()))
        if found.problems:
            print((Path(name) / "launcher.log").read_text(errors="replace")[-6000:])
    print(f"{found.rounds} rounds, {found.kills} kills, {len(found.problems)} problems")
    return found.status()


if __name__ == "__main__":
    sys.exit(command_line(run, __doc__, samples=3001, passes=3, left=0))
