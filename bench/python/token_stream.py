"""How fast islands read token files, and whether their training loops wait for it.

    make bench-tokens TOKENS_ARGS="--rate 1.0 --mb 2000 --files 1 10"

Islands of one process on this machine go through one set of files on its disk. In one row they
train at `--rate` GB of tokens a second, all together: a step computes until the next batch is due.
In the next one they take batches as fast as they come. A GB is one of stored tokens, uint16; the
loop gets four times as much, int64.

next: the processor time of `next(batches)`, the median. blocked: how long it waited for what was
not read yet, in parts of the loop's time, and the longest time. Waiting for a processor that other
programs have is in neither. cpu: processor time of all of an island's threads for a GB, and beside
it that of copying as many bytes in memory, and of reading the files from beginning to end.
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
    """Random tokens, not the same in any two blocks."""
    folder.mkdir(parents=True, exist_ok=True)
    chance = np.random.default_rng(0)
    for number in range(count):
        tokens = chance.integers(0, 50_000, megabytes * 10**6 // 2 // count, dtype=np.uint16)
        tokens.tofile(folder / f"{number:06}.bin")


class Spent:
    """Says where this thread's time went, as the kernel counts it."""

    def __init__(self) -> None:
        self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)

    def now(self) -> tuple[float, float]:
        """Seconds on a processor, and seconds of waiting for something else than a processor."""
        while True:
            for_one = self._waited_ns()
            on_one, at = time.thread_time(), time.perf_counter()
            if self._waited_ns() == for_one:  # or it lost the processor between two clocks
                return on_one, at - on_one - for_one / 1e9

    def _waited_ns(self) -> int:
        """The time that the thread has waited for a processor."""
        return int(os.pread(self._file, 100, 0).split()[1])


def cpu_of(work: Callable[[], object], repeats: int = 5) -> float:
    """Median processor time of a call, in seconds."""
    spent = []
    for _ in range(repeats):
        began = time.process_time()
        work()
        spent.append(time.process_time() - began)
    return statistics.median(spent)


def floor(folder: Path) -> tuple[float, float]:
    """Processor seconds for copying a GB in memory, and for reading one from the files."""
    source = np.ones(GB // 4, np.uint8)
    target = np.zeros_like(source)
    copy = 4 * cpu_of(lambda: np.copyto(target, source))
    start = -target.ctypes.data % 4096
    buffer = [memoryview(target)[start : start + CHUNK]]
    paths = sorted(folder.iterdir())
    whole = sum(path.stat().st_size for path in paths)

    def read() -> None:
        for path in paths:
            with path.open("rb", buffering=0) as file:
                for at in range(0, path.stat().st_size, CHUNK):
                    os.preadv(file.fileno(), buffer, at)

    return copy, cpu_of(read) * GB / whole


def island(args: argparse.Namespace) -> None:
    """One island: writes its numbers into the folder `--out`."""
    torch.set_num_threads(1)
    model = torch.nn.Linear(8, 8)
    work = torch.ones(128, 128)
    data = atoll.TokenFiles(args.data, LENGTH)
    spent, taken, blocked = Spent(), [], []
    batch_bytes = args.batch_size * LENGTH * 2
    with atoll.join({"metrics_port": -1}) as session:
        inner = torch.optim.SGD(model.parameters(), lr=0.0)
        outer = atoll.DiLoCo(session, model, inner, sync_every=args.sync_every)
        batches = iter(session.batches(data, batch_size=args.batch_size, epochs=args.epochs))
        next(batches)
        outer.step()
        began, cpu = time.perf_counter(), time.process_time()
        due = began
        while True:
            before = spent.now()
            if next(batches, None) is None:
                break
            after = spent.now()
            taken.append(after[0] - before[0])
            blocked.append(after[1] - before[1])
            if args.rate:
                due += batch_bytes / (args.rate * GB / args.islands)
                while time.perf_counter() < due:
                    work @ work
            outer.step()
        whole, cpu = time.perf_counter() - began, time.process_time() - cpu
    read = len(taken) * batch_bytes
    found = {
        "rate": read / whole / GB,
        "next_ms": statistics.median(taken) * 1e3,
        "blocked": sum(blocked) / whole,
        "longest_ms": max(blocked) * 1e3,
        "cpu": cpu / read * GB,
        "memory": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
    }
    (args.out / os.environ["ATOLL_ISLAND"]).write_text(json.dumps(found))


def run(folder: Path, args: argparse.Namespace, rate: float) -> dict[str, float]:
    """One job. Rates are those of all islands together, the rest their mean."""
    with tempfile.TemporaryDirectory() as out:
        command = [sys.executable, "-m", "atoll_launcher", "run", "--standalone", "--plain"]
        command += [f"--islands={args.islands}", f"--min-islands={args.islands}", "--threads=1"]
        command += [f"--log-dir={out}/logs", __file__, "--out", out, "--data", str(folder)]
        command += [f"--rate={rate}", f"--islands={args.islands}", f"--epochs={args.epochs}"]
        command += [f"--batch-size={args.batch_size}", f"--sync-every={args.sync_every}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        found = [json.loads(path.read_text()) for path in Path(out).glob("island-*")]
        if done.returncode or len(found) != args.islands:
            raise SystemExit(done.stdout + done.stderr)
    together = {key: statistics.mean(one[key] for one in found) for key in found[0]}
    together["longest_ms"] = max(one["longest_ms"] for one in found)
    return together | {"rate": sum(one["rate"] for one in found)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--rate", type=float, default=1.0, help="GB of tokens a second of all islands (1)")
    add("--mb", type=int, default=2000, help="megabytes in the files (2000)")
    add("--files", type=int, nargs="+", default=[1, 10, 100], help="so many files (1 10 100)")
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
                one = {key: statistics.median(each[key] for each in runs) for key in runs[0]}
                print(
                    f"| {count} | {rate or 'all'} | {one['rate']:.2f} | {one['next_ms']:.3f} ms "
                    f"| {one['blocked']:.2%} | {one['longest_ms']:.1f} ms | {one['cpu']:.2f} "
                    f"| {copy:.2f}; {read:.2f} | {one['memory']:.0f} MiB |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
