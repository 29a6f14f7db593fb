"""Checks in under five minutes whether this machine can drive links of 25 to 45 Gbit/s.

    make bench-links                       (or: .venv/bin/python bench/python/links.py)
    make bench-links LINKS_ARGS="--quick"

1. The building blocks by thread count: memcpy, bare AES-GCM, sockets, TLS, sums and codecs.
2. All-reduces between two processes over TCP and TLS, with one thread each and with several.
3. All-reduces of 4 and 8 members, compared with gloo and with bare sockets.

All ends run on this machine, so each of N processes has 1/N of the CPUs.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from atoll_launcher.measure.bench_request import format_size

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = ROOT / "build-bench"
VARIANTS = ["gloo", "tcp", "tls", "floor-256k"]
GOALS = {"tls": 25.0, "tcp": 45.0}
"""Gbit/s between two processes with 16 processors."""


def available_bytes() -> int:
    return os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def size_for(members: int, memory: int, max_bytes: int) -> int:
    """Returns the largest size, halving from `max_bytes`, at which three vectors for each of gloo's
    and atoll's members fit in half of the memory."""
    size = max_bytes
    while size > 1 << 20 and 2 * members * 3 * size > memory // 2:
        size //= 2
    return size


def run(
    command: list[Any], options: dict[str, list[Any]], title: str, threads: int | None = None
) -> str:
    """Runs a program, echoes its output as it arrives, and returns it."""
    words = [str(word) for word in command]
    for name, values in options.items():
        words += [f"--{name}", ",".join(map(str, values))]
    print(f"\n{title}\n", flush=True)
    env = dict(os.environ) | ({} if threads is None else {"ATOLL_LINK_THREADS": str(threads)})
    output = []
    with subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            output.append(line)
            print(line, end="", flush=True)
    if process.returncode != 0:
        raise SystemExit(f"error: {Path(words[0]).name} failed")
    return "".join(output)


def best_rates(table: str) -> dict[str, float]:
    """Returns the best rate of each transport in link_bench's table, in Gbit/s."""
    best: dict[str, float] = {}
    for line in table.splitlines()[1:]:
        _, _, transport, _, _, rate, *_ = line.split()
        best[transport] = max(best.get(transport, 0.0), float(rate))
    return best


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="64 MiB, one turn")
    args = parser.parse_args(arguments)
    processors = len(os.sched_getaffinity(0))
    max_bytes = (64 << 20) if args.quick else (1 << 30)
    turns = 1 if args.quick else 2

    powers = [1 << i for i in range(processors.bit_length())]
    parts = {"threads": powers, "turns": [turns]}
    run([PROGRAMS / "threads_bench"], parts, f"Parts, {processors} processors")

    size = size_for(2, available_bytes(), max_bytes)
    thread_counts = [count for count in powers if count <= max(2, processors // 2)]
    links = {
        "members": [2],
        "bytes": [size],
        "transports": ["tcp", "tls"],
        "threads": thread_counts,
    }
    title = f"Two processes, {format_size(size)}"
    pair = run([PROGRAMS / "link_bench"], links | {"turns": [1]}, title)

    for members in (4, 8):
        size = size_for(members, available_bytes(), max_bytes)
        command = [sys.executable, ROOT / "bench/python/allreduce.py", "--variants", *VARIANTS]
        ops = {"members": [members], "sizes": [size], "turns": [turns], "iterations": [2]}
        run(command, ops, f"{members} members", max(1, processors // members))
    print()
    for transport, rate in best_rates(pair).items():
        print(
            f"two processes, {transport}: {rate:.1f} Gbit/s each way, goal {GOALS[transport]:.0f}"
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
