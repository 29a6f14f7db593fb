"""Compares the goodput of a real quorum job under `atoll chaos` with its prediction.

    OMP_NUM_THREADS=1 python bench/python/jobs/goodput.py --minutes 10 --speeds 1 1 0.5 0.25

Processes, exchanges and SIGKILLs are real. A step sleeps, as a host does while its accelerator
computes. A step is useful if the job's journal records its sample as part of the model. The
prediction is that of `atoll plan`, given the run's actual lifetimes and restart times.
"""

from __future__ import annotations

import argparse
import json
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np

import atoll
from atoll.data import journal, ledger
from atoll.methods.planning.goodput import FailureModel, goodput

SAMPLES = 1 << 24
ATOLL = [sys.executable, "-m", "atoll_launcher"]


def island(args: argparse.Namespace) -> None:
    """Runs one island. Logs when it obtained the state, and when each step began and ended."""
    import torch

    model = torch.nn.Sequential(*(torch.nn.Linear(256, 256, bias=False) for _ in range(4)))
    inner = torch.optim.SGD(model.parameters())
    with atoll.join({"metrics_port": -1}) as session:
        step_s = args.step_s / args.speeds[int(session.island.rpartition("-")[2])]
        options = {"sync_every": args.every, "delay_steps": args.delay_steps, "quorum": 1}
        outer = getattr(atoll, args.method)(session, model, inner, **options)
        with (args.island / f"{session.peer_id.hex()}.steps").open("w", buffering=1) as lines:
            print(time.time(), file=lines)
            for _ in session.batches(range(SAMPLES), batch_size=1):
                began_s = time.time()
                for parameter in model.parameters():
                    parameter.data.mul_(0.9999)
                time.sleep(step_s)
                print([began_s, time.time()], file=lines)
                outer.step()


@dataclass(frozen=True, slots=True)
class Lifetime:
    """One process after its state fetch. Its first `useful` steps reached the model."""

    ready_s: float
    steps: list[tuple[float, float]]
    useful: int

    @property
    def end_s(self) -> float:
        """A process dies, on average, in the middle of the step after its last one."""
        return 1.5 * self.steps[-1][1] - 0.5 * self.steps[-1][0] if self.steps else self.ready_s


def run(args: argparse.Namespace, folder: Path) -> tuple[float, float, int]:
    """Runs the job; returns when chaos began and ended, and its kills."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    command = [*ATOLL, "run", "--standalone", f"--islands={len(args.speeds)}", "--threads=1"]
    command += ["--plain", "--max-restarts=1000", f"--listen={address}", f"--log-dir={folder}"]
    command += [__file__, *sys.argv[1:], f"--island={folder}"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as job:
        try:
            while len(list(folder.glob("*.steps"))) < len(args.speeds):
                if job.poll() is not None:
                    raise SystemExit("the job has ended before it trained")
                time.sleep(0.1)
            began_s = time.time()
            chaos = [*ATOLL, "chaos", address, "--faults=kill", f"--seed={args.seed}"]
            chaos += [f"--mtbf={args.kill_s}s", f"--duration={60 * args.minutes}s"]
            output = subprocess.check_output([*chaos, "--json"], text=True)
            ended_s = time.time()
            time.sleep(3 * args.every * args.step_s)  # let the last steps reach the model
        finally:
            job.send_signal(signal.SIGINT)
    faults = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    return began_s, ended_s, sum(bool(fault["island"]) for fault in faults)


def read_lifetimes(folder: Path) -> list[Lifetime]:
    journals = journal.read(folder)
    if problems := journal.audit(journals, samples=SAMPLES, passes=0).problems:
        raise SystemExit("\n".join(problems))
    useful: Counter[str] = Counter()
    for entry in {one.round: one for records in journals.values() for one in records}.values():
        useful.update({peer: ledger.count(spans) for peer, spans in entry.used.items()})
    lines = {path.stem: path.read_text().splitlines() for path in folder.glob("*.steps")}
    return [
        Lifetime(float(records[0]), list(map(json.loads, records[1:])), useful[peer])
        for peer, records in lines.items()
        if records
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--method", default="DiLoCo", help="a class of atoll that takes a quorum (DiLoCo)")
    add("--speeds", nargs="+", type=float, default=[1, 1, 0.5, 0.25], help="(1 1 0.5 0.25)")
    add("--step-s", type=float, default=0.1, help="step time at speed 1 (0.1)")
    add("--every", type=int, default=20, help="steps of a round (20)")
    add("--delay-steps", type=int, default=4, help="tau (4)")
    add("--kill-s", type=float, default=30, help="mean time between two kills (30)")
    add("--minutes", type=float, default=10, help="(10)")
    add("--seed", type=int, default=1, help="seed for the kills (1)")
    add("--island", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.island:
        island(args)
        return
    with tempfile.TemporaryDirectory() as folder:
        began_s, ended_s, kills = run(args, Path(folder))
        lives = read_lifetimes(Path(folder))

    def within(begin: float, end: float) -> float:
        return max(0.0, min(end, ended_s) - max(begin, began_s))

    total_s = len(args.speeds) * (ended_s - began_s)
    alive_s = sum(within(life.ready_s, life.end_s) for life in lives)
    useful_s = sum(within(*step) for life in lives for step in life.steps[: life.useful])
    waits_s = [
        within(one[1], following[0]) for life in lives for one, following in pairwise(life.steps)
    ]
    first_s = [life.steps[0][0] - life.ready_s for life in lives if life.steps]
    losses = max(1, kills)
    faults = FailureModel(
        mtbf_s=alive_s / losses, restart_s=(total_s - alive_s) / losses, pause_s=0
    )
    paces_s = args.step_s / np.array(args.speeds)
    predicted = goodput("quorum", paces_s, faults, every=args.every, wait_s=0).goodput
    grace_s = atoll.Quorum().gamma * args.delay_steps * args.step_s
    print(f"{kills} kills: --mtbf {faults.mtbf_s:.0f}s --restart {faults.restart_s:.1f}s")
    print("states equal, no sample twice")
    print(f"in the model, of the time from state fetch to death: {useful_s / alive_s:.1%}")
    print(f"longest wait between two steps: {max(waits_s):.3f} s; grace time {grace_s:.3f} s")
    print(f"longest wait of a joiner for its first samples: {max(first_s):.3f} s")
    print(f"goodput: {useful_s / total_s:.1%}; predicted {predicted:.1%}")


if __name__ == "__main__":
    main()
