"""Runs `island_worker.py` on a stream, kills some of its processes, and checks what was read.

PYTHONPATH=tests/python python tests/python/data/shard_job.py --kills 4 --shards 40 -- --step-s 0.05
"""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path

from island_job import Found, command_line, launch
from island_worker import LENGTHS

from atoll.data.journal import Entry, audit
from atoll.data.order import permuted


def run(
    folder: Path, worker: list[str], *, shards: int, passes: int, left: int = 0,
    islands: int = 2, processes: int = 2, kills: int = 0, seed: int = 0,
) -> Found:  # fmt: skip
    """One job to its end. shards, passes, left: as in `journal.audit`."""
    worker = ["--shards", str(shards), "--epochs", str(passes), *worker]
    found, journals = launch(
        folder, worker, islands=islands, processes=processes, kills=kills, seed=seed
    )
    checked = audit(journals, shards=shards, passes=passes, left=left)
    found.rounds = checked.rounds
    found.problems += checked.problems
    _compare(journals, folder / "seen", shards, found, worker)
    return found


def _compare(
    journals: dict[str, list[Entry]], seen: Path, shards: int, found: Found, worker: list[str]
) -> None:
    """What the processes wrote down is what the journals say: together, in every round."""
    same = "--same-samples" in worker
    drawn: dict[tuple[int, str], list[int]] = {}
    for path in seen.iterdir():
        for line in path.read_text().splitlines():
            round_, _, *which = map(int, line.split())
            drawn.setdefault((round_, path.name), []).extend(which)
    rounds: dict[int, dict[int, Entry]] = {}
    for entries in journals.values():
        for entry in entries:
            rounds.setdefault(entry.round, {})[entry.shard] = entry
    for number, entry_of in sorted(rounds.items()):
        # Of processes that get the same samples one stands for all.
        parts = [entry_of[0]] if same else entry_of.values()
        contributors = {
            peer for entry in parts for peer, sources in entry.read.items()
            if any(piece.count for pieces in sources for piece in pieces)
        }  # fmt: skip
        trained = sorted(s for peer in contributors for s in drawn.get((number - 1, peer), []))
        used = []
        for piece in entry_of[0].pieces():
            epoch, at = divmod(piece.place, shards)
            shard = permuted(at, count=shards, seed=0, epoch=epoch)
            samples = [10_000 * shard + n for n in range(piece.start, piece.next, piece.step)]
            found.by_pass.setdefault(epoch, Counter()).update(samples)
            used += samples
        # What a late island has trained on counts in a later round.
        if trained != sorted(used) and "straggler_s" not in "".join(worker):
            found.problems.append(f"round {number}: {len(trained)} trained, {len(used)} used")


def samples_in(shards: int) -> int:
    """Of a pass."""
    return sum(LENGTHS[number % len(LENGTHS)] for number in range(shards))


if __name__ == "__main__":
    sys.exit(command_line(run, __doc__, shards=40, passes=2, left=3))
