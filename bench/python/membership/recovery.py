"""Measures how long a job stalls when a member dies or freezes, and how long a join takes.

    python bench/python/membership/recovery.py
    python bench/python/membership/recovery.py --members 3 --sizes 1MiB --events 50 --kinds kill

Real islands all-reduce continuously with default settings. One is killed (SIGKILL) or frozen
(SIGSTOP), and the time runs until the slowest survivor commits in a later view. Then a new island
with its imports done joins, timed from the call of join() to its first commit. Each row also shows
the time of an undisturbed op, and `pause` is the members' longest gap between two commits during a
join.

With --state-mib the members share a state, which the joiner fetches first; the fetch gets its own
row. With --elsewhere the victim frees its memory at idle priority, as if it had run on another
machine.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import signal
import statistics
import sys
import time
from pathlib import Path

import numpy as np
from rich.box import MARKDOWN
from rich.console import Console
from rich.table import Table

from atoll_launcher.measure.bench_request import format_size, parse_size

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "peers"))
sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from job import Replica, running_job
from priority import set_idle_priority

from libraries import Library

WORKER = Path(__file__).resolve().with_name("recovery_worker.py")
# The pause between events, until the view has settled and links are no longer being probed.
SETTLE_S = 1.5


def pause_s(member: Replica, members: int) -> float:
    """Returns the gap between the last commit without the joiner and the first with it."""
    rows = member.records.newest()
    last = np.flatnonzero(rows[:, 1] < members)[-1]
    return float(rows[last + 1, 0] - rows[last, 0])


async def measure(
    kind: str, members: int, nbytes: int, events: int, state_mib: int, *, elsewhere: bool
) -> dict[str, list[float]]:
    """Kills or freezes a member and adds a new one, `events` times."""
    samples: dict[str, list[float]] = {"normal": [], kind: [], "join": [], "pause": []}
    if state_mib:
        samples["fetch"] = []
    rng = random.Random(members * 1000 + events)
    library = Library(
        name="atoll",
        python=sys.executable,
        worker=str(WORKER),
        failure_timeout_s=5.0,
        durable=False,
        environment={"RECOVERY_BYTES": str(nbytes), "RECOVERY_STATE_MIB": str(state_mib)},
    )
    async with running_job(library, members) as job:
        for number in range(events):
            spare = await job.spawn()
            await job.wait_until_formed()
            await asyncio.sleep(SETTLE_S + rng.random() * 0.1)
            normal = job.median_step_s()
            samples["normal"].append(normal)
            victim = job.replicas.pop(rng.randrange(members))
            if elsewhere:
                set_idle_priority(victim.process.pid)
            start_s = time.monotonic()
            os.kill(victim.process.pid, signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
            await job.wait_until_formed()
            first_commits = job.first_commits(start_s, members - 1)
            assert first_commits is not None
            samples[kind].append(max(first_commits) - start_s)
            await victim.end()
            await asyncio.sleep(SETTLE_S)
            await job.join(spare)
            await job.wait_until_formed()
            samples["pause"].append(max(pause_s(one, members) for one in job.replicas[:-1]))
            if state_mib:
                samples["fetch"].append(spare.records.fetch_s)
            samples["join"].append(float(spare.records.newest()[0, 0] - spare.records.began_s))
            if sys.stderr.isatty():
                print(f"\r{kind} {members} {nbytes}: {number + 1}", end="", file=sys.stderr)
    return samples


def print_table(rows: list[tuple[str, int, int, dict[str, list[float]]]], state_mib: int) -> None:
    table = Table(box=MARKDOWN)
    for name in ("event", "members", "size", "n", "normal op", "median", "worst", "beyond normal"):
        table.add_column(name, justify="right", no_wrap=True)
    for _, members, nbytes, samples in rows:
        normal = statistics.median(samples["normal"])
        for event in [name for name in samples if name != "normal"]:
            values = samples[event]
            median = statistics.median(values)
            texts = [f"{value * 1e3:.1f} ms" for value in (normal, median, max(values))]
            beyond = f"{(median - normal) * 1e3:+.1f} ms"
            size = format_size(nbytes)
            if event == "fetch":
                beyond = f"{(state_mib << 20) / median / 1e9:.2f} GB/s"
            table.add_row(event, str(members), size, str(len(values)), *texts, beyond)
    Console(highlight=False, width=None if sys.stdout.isatty() else 160).print(table)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--members", type=int, nargs="+", default=[3, 8])
    parser.add_argument("--sizes", type=parse_size, nargs="+", default=[4 << 10, 1 << 20, 64 << 20])
    parser.add_argument(
        "--kinds", nargs="+", choices=["kill", "freeze"], default=["kill", "freeze"]
    )
    parser.add_argument("--events", type=int, default=10)
    parser.add_argument("--state-mib", type=int, default=0, help="shared state of the members")
    parser.add_argument(
        "--elsewhere", action="store_true", help="free the victim's memory at idle priority"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="all raw samples")
    args = parser.parse_args()
    if min(args.members) < 3:
        parser.error("--members: at least 3, so that two are left")
    print(f"load before: {os.getloadavg()[0]:.1f}, {os.cpu_count()} cores")
    rows = []
    for kind in args.kinds:
        for members in args.members:
            for nbytes in args.sizes:
                samples = asyncio.run(
                    measure(
                        kind,
                        members,
                        nbytes,
                        args.events,
                        args.state_mib,
                        elsewhere=args.elsewhere,
                    )
                )
                rows.append((kind, members, nbytes, samples))
    print_table(rows, args.state_mib)
    print(f"load after: {os.getloadavg()[0]:.1f}")
    if args.json:
        raw = [{"event": k, "members": m, "bytes": b, **samples} for k, m, b, samples in rows]
        args.json.write_text(json.dumps(raw))


if __name__ == "__main__":
    main()
