"""Measures how fast islands read token files, and whether their training loops wait for data.

    OMP_NUM_THREADS=1 python bench/python/storage/token_stream.py --rate 1.0 --mb 2000

Single-process islands on this machine read one set of files from its disk. In one row they consume
`--rate` GB of tokens per second in total, computing until each batch is due. In the next they take
batches as fast as possible. GB refers to stored uint16 tokens; the loop receives int64, four times
as much.

    next        the median CPU time of `next(batches)`
    blocked     the fraction of the loop's time spent waiting for data, not for a CPU
    longest     the longest such wait
    cpu         the CPU time per GB of all of an island's threads
    copy; read  the same for a copy in memory, and for reading the files sequentially
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

import atoll

LENGTH = 2048
GB = 10**9
CHUNK = 1 << 20


def write_files(folder: Path, *, megabytes: int, count: int) -> None:
    """Writes `count` files of random tokens."""
    folder.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    for number in range(count):
        tokens = rng.integers(0, 50_000, megabytes * 10**6 // 2 // count, dtype=np.uint16)
        tokens.tofile(folder / f"{number:06}.bin")


class ThreadClock:
    """Reads the kernel's accounting of this thread's time."""

    def __init__(self) -> None:
        self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)

    def now(self) -> tuple[float, float]:
        """Returns the seconds spent on a CPU, and those spent blocked on anything but a CPU."""
        while True:
            queued_ns = self._waited_ns()
            cpu_s, wall_s = time.thread_time(), time.perf_counter()
            if self._waited_ns() == queued_ns:  # retry if preempted between the clocks
                return cpu_s, wall_s - cpu_s - queued_ns / 1e9

    def _waited_ns(self) -> int:
        """Returns the time that the thread has spent waiting for a CPU."""
        return int(os.pread(self._file, 100, 0).split()[1])


def median_cpu_s(work: Callable[[], object], repeats: int = 5) -> float:
    """Returns the median CPU seconds of a call."""
    spent = []
    for _ in range(repeats):
        start_s = time.process_time()
        work()
        spent.append(time.process_time() - start_s)
    return statistics.median(spent)


def floor(folder: Path) -> tuple[float, float]:
    """Returns the CPU seconds for copying a GB in memory, and for reading one from the files."""
    source = np.ones(GB // 4, np.uint8)
    target = np.zeros_like(source)
    copy = 4 * median_cpu_s(lambda: np.copyto(target, source))
    start = -target.ctypes.data % 4096
    buffer = [memoryview(target)[start : start + CHUNK]]
    paths = sorted(folder.iterdir())
    total_bytes = sum(path.stat().st_size for path in paths)

    def read() -> None:
        for path in paths:
            with path.open("rb", buffering=0) as file:
                for at in range(0, path.stat().st_size, CHUNK):
                    os.preadv(file.fileno(), buffer, at)

    return copy, median_cpu_s(read) * GB / total_bytes


def island(args: argparse.Namespace) -> None:
    """Runs one island and writes its figures into the folder `--out`."""
    torch.set_num_threads(1)
    model = torch.nn.Linear(8, 8)
    work = torch.ones(128, 128)
    data = atoll.TokenFiles(args.data, LENGTH)
    clock, taken, blocked = ThreadClock(), [], []
    batch_bytes = args.batch_size * LENGTH * 2
    with atoll.join({"metrics_port": -1}) as session:
        inner = torch.optim.SGD(model.parameters(), lr=0.0)
        outer = atoll.DiLoCo(session, model, inner, sync_every=args.sync_every)
        batches = iter(session.batches(data, batch_size=args.batch_size, epochs=args.epochs))
        next(batches)
        outer.step()
        start_s, cpu = time.perf_counter(), time.process_time()
        due = start_s
        while True:
            before = clock.now()
            if next(batches, None) is None:
                break
            after = clock.now()
            taken.append(after[0] - before[0])
            blocked.append(after[1] - before[1])
            if args.rate:
                due += batch_bytes / (args.rate * GB / args.islands)
                while time.perf_counter() < due:
                    work @ work
            outer.step()
        elapsed_s, cpu = time.perf_counter() - start_s, time.process_time() - cpu
    read = len(taken) * batch_bytes
    figures = {
        "rate": read / elapsed_s / GB,
        "next_ms": statistics.median(taken) * 1e3,
        "blocked": sum(blocked) / elapsed_s,
        "longest_ms": max(blocked) * 1e3,
        "cpu": cpu / read * GB,
        "memory": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
    }
    (args.out / os.environ["ATOLL_ISLAND"]).write_text(json.dumps(figures))


def run(folder: Path, args: argparse.Namespace, rate: float) -> dict[str, float]:
    """Runs one job. Returns the islands' total rate, their longest wait, and otherwise means."""
    with tempfile.TemporaryDirectory() as out:
        command = [sys.executable, "-m", "atoll_launcher", "run", "--standalone", "--plain"]
        command += [f"--islands={args.islands}", f"--min-islands={args.islands}", "--threads=1"]
        command += [f"--log-dir={out}/logs", __file__, "--out", out, "--data", str(folder)]
        command += [f"--rate={rate}", f"--islands={args.islands}", f"--epochs={args.epochs}"]
        command += [f"--batch-size={args.batch_size}", f"--sync-every={args.sync_every}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        figures = [json.loads(path.read_text()) for path in Path(out).glob("island-*")]
        if done.returncode or len(figures) != args.islands:
            raise SystemExit(done.stdout + done.stderr)
    combined = {key: statistics.mean(result[key] for result in figures) for key in figures[0]}
    combined["longest_ms"] = max(result["longest_ms"] for result in figures)
    return combined | {"rate": sum(result["rate"] for result in figures)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--rate", type=float, default=1.0, help="GB of tokens a second of all islands (1)")
    add("--mb", type=int, default=2000, help="megabytes in the files (2000)")
    add("--files", type=int, nargs="+", default=[1, 10, 100], help="numbers of files (1 10 100)")
    add("--epochs", type=int, default=3, help="passes over them (3)")
    add("--islands", type=int, default=2, help="(2)")
    add("--batch-size", type=int, default=64, help="sequences of 2,048 tokens (64)")
    add("--sync-every", type=int, default=100, help="steps of a round (100)")
    add("--repeats", type=int, default=3, help="jobs of each row, of which the medians count (3)")
    add("--out", type=Path, help=argparse.SUPPRESS)
    add("--data", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.out:
        island(args)
        return
    print("| files | asked | GB/s | next | blocked | longest | cpu, s/GB | copy; read | memory |")
    print("|---|---|---|---|---|---|---|---|---|")
    for count in args.files:
        with tempfile.TemporaryDirectory(prefix="atoll-tokens-") as name:
            write_files(Path(name), megabytes=args.mb, count=count)
            copy, read = floor(Path(name))
            for rate in (args.rate, 0.0):
                runs = [run(Path(name), args, rate) for _ in range(args.repeats)]
                result = {key: statistics.median(each[key] for each in runs) for key in runs[0]}
                print(
                    f"| {count} | {rate or 'all'} | {result['rate']:.2f} "
                    f"| {result['next_ms']:.3f} ms | {result['blocked']:.2%} "
                    f"| {result['longest_ms']:.1f} ms | {result['cpu']:.2f} "
                    f"| {copy:.2f}; {read:.2f} | {result['memory']:.0f} MiB |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
