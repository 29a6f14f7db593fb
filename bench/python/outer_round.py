"""What a round costs an island, whatever the network does: processor time, as copies of the model.

    make bench-outer                     (or: .venv/bin/python bench/python/outer_round.py)
    make bench-outer OUTER_ARGS="--parameters 10 --cases diloco noloco"

Two islands of one process on this machine exchange a model that nobody trains, over shared memory.
Each has one thread for torch. Counted is the processor time of all of an island's threads from one
round's end to the next, the median; a copy of the model is timed in the same process, between the
rounds. The floor are the copies that the method's vectors come to if each is read and written once
in every step of the round. Memory is what the island has in use at most, beyond the model.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

import atoll

TENSORS = 196
WARM_UP = 2
PAGE = os.sysconf("SC_PAGE_SIZE")


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    method: str = "DiLoCo"
    options: dict[str, Any] = field(default_factory=dict)
    floor: float = 0.0


# Delta reads theta and the model, and is written: 1.5 copies; the exchange 1; handing out theta 1.
_ALWAYS = 3.5


CASES = {
    "localsgd": Case(method="LocalSGD", floor=_ALWAYS + 1.5),
    "diloco": Case(floor=_ALWAYS + 2.5),
    "diloco int8": Case(options={"codec": "int8"}, floor=_ALWAYS + 2.5),
    # Delta and the residual become a message and a residual.
    "diloco int8 ef": Case(options={"codec": "int8", "error_feedback": True}, floor=_ALWAYS + 4.5),
    # h is read and written, and so is the mean of all h.
    "diloco int8 ef21": Case(
        options={"codec": "int8", "error_feedback": "ef21"}, floor=_ALWAYS + 5.5
    ),
    "streaming fp4": Case(
        method="StreamingDiLoCo",
        options={"fragments": 1, "delay_steps": 0, "codec": "fp4"},
        floor=_ALWAYS + 2.5,
    ),
    # The residual is read with Delta, the sum is read once more to find what is largest.
    "sparseloco": Case(method="SparseLoCo", floor=_ALWAYS + 2.0),
    # Two vectors are exchanged, and the step reads the partner's as well.
    "noloco": Case(method="NoLoCo", floor=_ALWAYS + 4.5),
}


def make_model(parameters: int) -> torch.nn.Module:
    """Matrices and vectors by turns, as layers have them."""
    rows = 1024
    width = max(1, parameters // (TENSORS // 2) // (rows + 1))
    return torch.nn.Sequential(*(torch.nn.Linear(width, rows) for _ in range(TENSORS // 2)))


def in_use() -> int:
    """Bytes of this process that are its own or shared, at present."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * PAGE


def peak() -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("VmHWM"):
            return int(line.split()[1]) << 10
    return 0


def island(name: str, parameters: int, rounds: int, out: Path) -> None:
    """One island: writes its numbers to `out`."""
    torch.set_num_threads(1)
    model = make_model(parameters)
    numel = sum(parameter.numel() for parameter in model.parameters())
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    source, target = torch.ones(numel), torch.zeros(numel)
    target.copy_(source)
    before = in_use()
    case = CASES[name]
    spent, copies = [], []
    with atoll.join({"metrics_port": -1}) as session:
        outer = getattr(atoll, case.method)(session, model, inner, sync_every=1, **case.options)
        for _ in range(WARM_UP + rounds):
            # Other threads may exchange meanwhile, which belongs to the round and not to the copy.
            began, own_began = time.process_time(), time.thread_time()
            target.copy_(source)
            copies.append(time.thread_time() - own_began)
            with torch.no_grad():  # something to exchange
                for parameter in model.parameters():
                    parameter.mul_(0.99)
            own_s = time.thread_time() - own_began
            outer.step()
            spent.append(time.process_time() - began - own_s)
    found = {
        "cpu_s": statistics.median(spent[WARM_UP:]),
        "copy_s": statistics.median(copies[WARM_UP:]),
        "bytes": (peak() - before) / numel,
    }
    (out / os.environ["ATOLL_ISLAND"]).write_text(json.dumps(found))


def run(name: str, args: argparse.Namespace) -> dict[str, float]:
    """The mean of both islands."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "atoll_launcher", "run", "--standalone", "--islands=2"]
        command += ["--min-islands=2", "--threads=1", "--plain", f"--log-dir={folder}/logs"]
        command += [__file__, "--island", name, folder]
        command += [f"--parameters={args.parameters}", f"--rounds={args.rounds}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        found = [json.loads(path.read_text()) for path in Path(folder).glob("island-*")]
        if done.returncode or len(found) != 2:
            raise SystemExit(done.stdout + done.stderr)
    return {key: statistics.mean(one[key] for one in found) for key in found[0]}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--cases", nargs="+", choices=CASES, default=list(CASES), help="(all)")
    add("--parameters", type=float, default=100, help="of the model, in millions (100)")
    add("--rounds", type=int, default=5, help="that are counted (5)")
    add("--island", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.island:
        name, out = args.island
        island(name, int(args.parameters * 1e6), args.rounds, Path(out))
        return
    print(
        "| method | processor time of a round | copies of the model | floor | bytes a parameter |"
    )
    print("|---|---|---|---|---|")
    for name in args.cases:
        one = run(name, args)
        copies = one["cpu_s"] / one["copy_s"]
        told = [name, f"{one['cpu_s']:.3f} s", f"{copies:.1f}", f"{CASES[name].floor:g}"]
        print("|", " | ".join([*told, f"{one['bytes']:.0f}"]), "|", flush=True)


if __name__ == "__main__":
    main()
