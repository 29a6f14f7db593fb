"""An island that holds a state, or a joiner that fetches it and says how it went.

    uplink_island.py MIB DTYPE KIND        KIND: member, joiner; ATOLL_* set

A member trains all the while: some milliseconds of computing and a small all-reduce, in turn. It
says every quarter of a second how many steps there were, and when (seconds of the system's
monotonic clock).
"""

from __future__ import annotations

import logging
import sys
import time

import torch

import atoll
from atoll.control.membership import Membership

_SAY_S = 0.25


def _reaches_all(now: Membership) -> bool:
    return bool(now.current_holders) and now.current_holders <= now.linked


def main() -> None:
    mib, dtype, kind = int(sys.argv[1]), getattr(torch, sys.argv[2]), sys.argv[3]
    logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="%(message)s")
    generator = torch.Generator().manual_seed(7)
    weights = torch.zeros((mib << 20) // dtype.itemsize, dtype=dtype)
    if kind == "member":
        weights.normal_(generator=generator, std=0.02)
    with atoll.join() as session:
        if kind == "joiner":
            # It would begin with the first that it reaches, and give the others less.
            session._client.wait(_reaches_all, 60)
        began = time.monotonic()
        state = atoll.SharedTensors(session, {"weights": weights})
        if kind == "joiner":
            received = sum(link.received_bytes for link in session.engine.stats().links)
            print(f"joined {began:.3f} {time.monotonic():.3f} {received}")
        print("holds", f"{weights.double().abs().sum().item():.6f}", flush=True)
        steps, said = 0, 0.0
        layer = torch.randn(384, 384)
        while kind == "member":
            layer @ layer
            session.all_reduce(torch.ones(4), channel=7).wait()
            steps += 1
            if time.monotonic() > said + _SAY_S:
                said = time.monotonic()
                print(f"steps {steps} {said:.3f}", flush=True)
    del state


if __name__ == "__main__":
    main()
