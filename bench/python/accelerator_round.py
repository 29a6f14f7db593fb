"""Measures how long a blocking round stalls two islands that share one accelerator.

    python bench/python/accelerator_round.py [--parameters 3000] [--cases diloco] [--link tls]

There is no training, and both islands end their rounds at the same moment. The run fails if their
states differ in any bit. Times are medians.

stall     from `outer.step()` until the accelerator holds the new parameters
wire      a bare host-to-host exchange of the round's bytes, in the same job
device    the method's peak device memory in bytes per parameter, and `atoll plan`'s prediction
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from groups import GroupError, atoll_group

from atoll.planning.job import Job, MethodChoice, accelerator_bytes_per_param

LAYERS = 96
WARM_UP = 2
TIMEOUT_S = 120

CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "localsgd": ("LocalSGD", {}),
    "diloco": ("DiLoCo", {}),
    "diloco-int8": ("DiLoCo", {"codec": "int8"}),
    "diloco-fp4": ("DiLoCo", {"codec": "fp4"}),
    "diloco-two_bit-ef": ("DiLoCo", {"codec": "two_bit", "error_feedback": True}),
    "sparseloco": ("SparseLoCo", {}),
}
STATES = {"device": (True, True), "host": (False, False), "mixed": (True, False)}
"""Whether each of the two islands keeps its outer state on the accelerator."""


def island(case: str, state: str, parameters: int, rounds: int) -> dict[str, Any]:
    """Runs one island's rounds, and returns its figures."""
    import torch

    import atoll

    torch.set_num_threads(max(1, len(os.sched_getaffinity(0)) // 2))
    torch.manual_seed(0)
    width = parameters // LAYERS // 2049
    layers = (torch.nn.Linear(width, 2048, device="cuda") for _ in range(LAYERS))
    model = torch.nn.Sequential(*layers)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    number = int(os.environ["ATOLL_ISLAND"].removeprefix("island-"))
    before, (method, options) = torch.cuda.memory_allocated(), CASES[case]
    with atoll.join({"metrics_port": -1}) as session:
        outer_device = "cuda" if STATES[state][number] else None
        outer = getattr(atoll, method)(
            session, model, inner, sync_every=1, outer_device=outer_device, **options
        )
        torch.manual_seed(number)

        def median_s(work: Callable[[int], object]) -> float:
            times = []
            for turn in range(WARM_UP + rounds):
                for parameter in model.parameters():
                    parameter.data.add_(torch.randn_like(parameter), alpha=1e-3)
                torch.cuda.synchronize()
                session.barrier()
                start_s = time.perf_counter()
                work(turn)
                torch.cuda.synchronize()
                times.append(time.perf_counter() - start_s)
            return statistics.median(times[WARM_UP:])

        stall_s = median_s(lambda _: outer.step())
        sent = torch.ones(int(outer.bytes_per_round(2)), dtype=torch.uint8)
        received, (partner,) = torch.zeros_like(sent), set(session.view.ids) - {session.peer_id}
        wire_s = median_s(lambda n: session.exchange(sent, received, partner=partner, tag=n).wait())
    return {
        "stall_s": stall_s,
        "wire_s": wire_s,
        "bytes": sent.nbytes,
        "device": (torch.cuda.max_memory_allocated() - before) / parameters,
        "digest": outer.rounds.shared.digest,
    }


def predicted(case: str, state: str, parameters: int) -> str:
    """Returns the planner's device bytes per parameter for the first island, or "none"."""
    method, options = CASES[case]
    if method == "LocalSGD" or "error_feedback" in options:
        return "none"
    choice, job = (
        MethodChoice(method=method.lower(), every=1, **options),
        Job(params=parameters, layers=1),
    )
    return f"{accelerator_bytes_per_param(choice, job, outer_device=STATES[state][0]):.1f}"


async def row(case: str, args: argparse.Namespace) -> str:
    request = {"case": case, "state": args.state, "parameters": int(args.parameters * 1e6)}
    async with atoll_group(args.link, 2, Path(__file__)) as group:
        first, second = await group.ask(request | {"rounds": args.rounds}, TIMEOUT_S, case)
    if first["digest"] != second["digest"]:
        raise GroupError(f"{case}: the islands' states differ")
    stall_s, wire_s = (max(first[key], second[key]) for key in ("stall_s", "wire_s"))
    return (
        f"| {case} | {stall_s:.3f} s | {wire_s:.3f} s, {first['bytes'] * 8e-9 / wire_s:.0f} Gbit/s "
        f"| {stall_s - wire_s:.3f} s | {first['device']:.1f}; {predicted(**request)} |"
    )


def main() -> None:
    if sys.argv[1:] == ["atoll"]:  # started as a member by groups.py
        print(json.dumps({"ready": True}), flush=True)
        print(json.dumps(island(**json.loads(input()))), flush=True)
        return
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--cases", nargs="+", choices=CASES, default=list(CASES), help="(all)")
    add("--parameters", type=float, default=1000, help="model size in millions (1000)")
    add("--state", choices=STATES, default="device", help="location of the outer state (device)")
    add("--link", choices=["shm", "tcp", "tls"], default="tcp", help="transport to use (tcp)")
    add("--rounds", type=int, default=5, help="measured rounds (5)")
    args = parser.parse_args()
    print(f"{args.parameters:,.0f} M parameters, state: {args.state}, link: {args.link}\n")
    print("| case | stall | wire | beyond the wire | device; predicted |\n|---|---|---|---|---|")
    try:
        for case in args.cases:
            print(asyncio.run(row(case, args)), flush=True)
    except GroupError as error:
        raise SystemExit(f"error: {error}") from None


if __name__ == "__main__":
    main()
