"""A joiner behind a wide line fetches from members whose uplinks are narrow: from all at once.

    make bench-uplinks               how much faster three holders are than one
    make bench-uplinks UPLINKS_ARGS="--mib 48 --holders 2 4"
    make bench-uplinks UPLINKS_ARGS="--holders 1 --mbit 100 1000 --dtypes float32 bfloat16"
                                     ... and what compressing saves on faster lines

Members in network namespaces, each with a line of its own (tc tbf), train meanwhile. Needs root.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import statistics
import subprocess
import sys
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import IO

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[1]))
import forked
from lines import HUB_ADDRESS, Lines, address_of, spaces

ISLAND = Path(__file__).with_name("uplink_island.py")
UPLINK_MBIT = 40
FETCHED = re.compile(r"fetched (\d+) bytes from (\d+) holders(?: \((.*?)\))? in ([0-9.]+) s")


def until(stream: IO[str] | None, text: str) -> str:
    """Return the line that has the text; the process's end is an error."""
    assert stream is not None
    seen = []
    for line in stream:
        seen.append(line)
        if text in line:
            return line
    raise AssertionError(f"no {text!r} in: {''.join(seen)}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetch:
    """What a joiner's fetch came to."""

    seconds: float
    received_bytes: int  # at the joiner's sockets, by the end of it
    percent: list[int]  # that each holder gave
    steps_per_s: float  # of the members, while the joiner fetched
    steps_before_per_s: float


def rate(steps: list[tuple[int, float]], begin: float, end: float) -> float:
    """Steps a second between two moments, from counts at other moments."""
    inside = [one for one in steps if begin <= one[1] <= end]
    if len(inside) < 2:
        return 0.0
    return (inside[-1][0] - inside[0][0]) / (inside[-1][1] - inside[0][1])


def fetch(
    holders: int,
    mib: int,
    *,
    mbit: int = UPLINK_MBIT,
    dtype: str = "float32",
    compress: str = "auto",
    watch_s: float = 0.0,
) -> Fetch:
    """A joiner's fetch. Checks what it got. watch_s: how long to look at the members before."""
    # The joiner's own line is as wide as all of theirs.
    lines = Lines(mbit=(mbit,) * holders + (8 * mbit,), sites=(0,) * (holders + 1))
    with spaces(lines) as (*names, hub), contextlib.ExitStack() as at_end:

        def start(space: str, *words: str, **environment: str) -> subprocess.Popen[str]:
            process = forked.Popen(
                [sys.executable, *words],
                namespace=space,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                env={**os.environ, "OMP_NUM_THREADS": "1", **environment},
            )
            at_end.callback(process.communicate)
            at_end.callback(process.kill)
            return process

        def island(rank: int, kind: str) -> subprocess.Popen[str]:
            return start(
                names[rank],
                *(str(ISLAND), str(mib), dtype, kind),
                ATOLL_COORDINATOR=f"{HUB_ADDRESS}:29400",
                ATOLL_JOB="reef",
                ATOLL_ISLAND=f"island-{rank}",
                ATOLL_INSECURE="1",  # the network is the test's own
                ATOLL_BIND_HOST="0.0.0.0",
                ATOLL_ADVERTISE_HOST=address_of(rank),
                ATOLL_METRICS_PORT="-1",
                ATOLL_PROBE="0",
                ATOLL_LINK_COMPRESS=compress,
            )

        coordinator = start(
            hub,
            *("-m", "atoll.coordinator", "--job", "reef", "--listen", f"{HUB_ADDRESS}:29400"),
            "--insecure",
            *("--store", "memory", "--min-islands", str(holders)),
        )
        until(coordinator.stdout, "listening")
        members = [island(rank, "member") for rank in range(holders)]
        held = {until(member.stdout, "holds").split()[1] for member in members}
        joiner = island(holders, "joiner")
        found = FETCHED.search(until(joiner.stdout, "shared state"))
        assert found is not None
        assert (int(found[1]), int(found[2])) == (mib << 20, holders)
        began, ended, received = map(float, until(joiner.stdout, "joined").split()[1:])
        assert {until(joiner.stdout, "holds").split()[1]} == held
        steps = [] if not watch_s else steps_until(members[0].stdout, ended)
        return Fetch(
            seconds=float(found[4]),
            received_bytes=int(received),
            percent=[int(share) for share in re.findall(r"\d+", found[3] or "100")],
            steps_per_s=rate(steps, began, ended),
            steps_before_per_s=rate(steps, began - watch_s, began),
        )


def steps_until(stream: IO[str] | None, end: float) -> list[tuple[int, float]]:
    """What a member said of its steps, up to this moment."""
    steps: list[tuple[int, float]] = []
    while not steps or steps[-1][1] < end:
        _, count, when = until(stream, "steps").split()
        steps.append((int(count), float(when)))
    return steps


def compare(mib: int, mbit: int, dtype: str, holders: int, repeats: int) -> None:
    """Prints what compressing saves a joiner, and what it costs the members."""
    for compress in ("never", "auto"):
        runs = [
            fetch(holders, mib, mbit=mbit, dtype=dtype, compress=compress, watch_s=2.0)
            for _ in range(repeats)
        ]
        seconds = statistics.median(run.seconds for run in runs)
        steps = statistics.median(run.steps_per_s for run in runs)
        before = statistics.median(run.steps_before_per_s for run in runs)
        print(
            f"{mbit} Mbit/s, {dtype}, {holders} holders, compressed {compress}: {seconds:.2f} s; "
            f"{steps:.0f} steps a second meanwhile, {before:.0f} before",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description="how much faster several narrow holders are")
    parser.add_argument("--mib", type=int, default=24, help="MiB of state")
    parser.add_argument(
        "--holders", "--donors", type=int, nargs="+", default=[3], help="beside one holder"
    )
    parser.add_argument("--mbit", type=int, nargs="+", help="compare compressing on such lines")
    parser.add_argument("--dtypes", nargs="+", default=["float32"], help="of the state, likewise")
    parser.add_argument("--repeats", type=int, default=3, help="runs of each, likewise")
    chosen = parser.parse_args()
    if chosen.mbit:
        for holders, mbit, dtype in product(chosen.holders, chosen.mbit, chosen.dtypes):
            compare(chosen.mib, mbit, dtype, holders, chosen.repeats)
        return
    one = fetch(1, chosen.mib).seconds
    print(f"1 holder: {one:.2f} s; its uplink alone {chosen.mib * 8.388608 / UPLINK_MBIT:.2f} s")
    for holders in chosen.holders:
        several = fetch(holders, chosen.mib)
        gave = ", ".join(f"{share} %" for share in several.percent)
        faster = one / several.seconds
        print(f"{holders} holders ({gave}): {several.seconds:.2f} s, {faster:.2f} times as fast")


if __name__ == "__main__":
    main()
