"""Measures a data stream's overhead per round, by the number of its shards.

    python bench/python/stream_rounds.py --shards 1000 10000 100000

"commit" is the time that a member needs to record all readers' progress and assign new shares.
"ledger" is the ledger's size in the shared state. "round" is timed in a real standalone session
whose model has one parameter, so that it is pure overhead: 64 steps of 16 samples of two numbers.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Iterator
from dataclasses import replace

import torch

import atoll
from atoll.data.shards import ledger as ledgers
from atoll.data.shards.items import Opened, ShardPiece, Unopened, unread
from atoll.data.shards.plan import ShardPlan

LENGTH, BATCH, STEPS = 1_000, 16, 64


def measure_commits(shards: int, islands: int, processes: int, rounds: int) -> tuple[float, int]:
    """Returns the median seconds of a commit and the ledger's bytes, with all readers active."""
    plan = ShardPlan(shards=shards, batch_size=BATCH, steps=STEPS, processes=processes)
    peers = [bytes([index]) * 16 for index in range(islands)]
    ledger = ledgers.opened(ledgers.ShardLedger(), plan, peers)
    times = []
    for _ in range(rounds):
        read = {
            peer: [_read(ledger, peer, part, BATCH * STEPS) for part in range(processes)]
            for peer in peers
        }
        start_s = time.perf_counter()
        ledger = ledgers.advanced(ledger, read, peers)
        text = json.dumps(ledgers.ledger_to_json(ledger))
        times.append(time.perf_counter() - start_s)
    return statistics.median(times), len(text)


def _read(ledger: ledgers.ShardLedger, peer: bytes, part: int, wanted: int) -> list[ShardPiece]:
    """Returns the report of a reader that has used `wanted` samples."""
    items, pieces = ledger.items_of(peer, part), []
    while wanted and items:
        first = items[0]
        shard = Opened(place=first.begin) if isinstance(first, Unopened) else first
        count = min(wanted, len(range(shard.start, LENGTH, shard.step)))
        piece = ShardPiece(place=shard.place, start=shard.start, step=shard.step, count=count)
        pieces.append(replace(piece, length=LENGTH) if piece.next >= LENGTH else piece)
        items, wanted = unread(items, pieces[-1:]), wanted - count
    return pieces


def measure_rounds(shards: int, rounds: int) -> float:
    """Returns the median seconds of a round in a standalone session."""

    def open_shard(number: int) -> Iterator[tuple[int, int]]:
        return ((number, at) for at in range(LENGTH))

    model = torch.nn.Linear(1, 1, bias=False)
    with atoll.join() as session:
        inner = torch.optim.SGD(model.parameters(), lr=0.0)
        outer = atoll.DiLoCo(session, model, inner, sync_every=STEPS)
        stream = atoll.Shards(open_shard, count=shards)
        times, start_s = [], time.perf_counter()
        for _ in session.batches(stream, batch_size=BATCH, rounds=rounds):
            outer.step(0.0)
            if outer.just_synced:
                now = time.perf_counter()
                times.append(now - start_s)
                start_s = now
    return statistics.median(times[2:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument(
        "--shards", type=int, nargs="*", default=[1_000, 10_000, 100_000, 1_000_000]
    )
    parser.add_argument("--islands", type=int, default=8)
    parser.add_argument("--processes", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=60)
    args = parser.parse_args()
    print(f"{args.islands} islands of {args.processes} processes")
    print(f"{'shards':>10} {'commit, ms':>11} {'ledger, bytes':>14} {'round, ms':>10}")
    for shards in args.shards:
        commit_s, nbytes = measure_commits(shards, args.islands, args.processes, args.rounds)
        round_s = measure_rounds(shards, args.rounds)
        print(f"{shards:>10,} {commit_s * 1e3:>11.2f} {nbytes:>14,} {round_s * 1e3:>10.1f}")


if __name__ == "__main__":
    main()
