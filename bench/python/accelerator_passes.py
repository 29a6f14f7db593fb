"""How fast an accelerator does the passes of an outer round, beside a plain copy of its memory.

    python bench/python/accelerator_passes.py [--numbers 1000000000]

bandwidth   bytes read and written a second: the median of many runs
of a copy   that, by what torch's own copy reaches in the same run
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable

import torch

from atoll import _core
from atoll.accelerator import codecs, digests, vectors
from atoll.accelerator.host_memory import pinned
from atoll.methods.vectors import passes

RUNS = 15


def seconds(work: Callable[[], object]) -> float:
    """Returns the median time of many runs, after two that warm up."""
    times = []
    for _ in range(RUNS + 2):
        begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        begin.record()
        work()
        end.record()
        end.synchronize()
        times.append(begin.elapsed_time(end) / 1000)
    return statistics.median(times[2:])


def cases(numbers: int) -> dict[str, tuple[float, Callable[[], object]]]:
    """Returns, by name, the bytes that a pass moves for each number, and the pass."""
    device = torch.device("cuda")
    a, b, c, d, e = (torch.randn(numbers, device=device) for _ in range(5))
    model = [one.to(torch.bfloat16) for one in a.split(50_000_000)]
    begins = range(0, numbers, 50_000_000)
    places = [passes.place(one, at, one.dtype) for one, at in zip(model, begins, strict=True)]

    found: dict[str, tuple[float, Callable[[], object]]] = {
        "copy": (8, lambda: b.copy_(a)),
        "Delta, of bf16 parameters": (10, lambda: vectors.take_delta(a, places, c)),
        "parameters from theta": (6, lambda: vectors.hand_out(a, places)),
        "outer step with momentum": (
            20,
            lambda: vectors.take_outer_step(a, b, c, d, e, eta=0.7, mu=0.9, inverse_weight=0.5),
        ),
        "digests": (4, lambda: digests.digests_of(a)),
        "weighted sum": (12, lambda: vectors.add_weighted(c, a, 0.37)),
        "quotient": (8, lambda: vectors.divide(c, 1.01)),
    }
    for codec in sorted(codecs.CODECS):
        size = _core.encoded_bytes(codec, numbers)
        bytes_, each = torch.empty(size, dtype=torch.uint8, device=device), size / numbers
        codecs.encode(codec, a, bytes_)

        def encode(codec: str = codec, bytes_: torch.Tensor = bytes_) -> None:
            codecs.encode(codec, a, bytes_, weight=0.37)

        def decode(codec: str = codec, bytes_: torch.Tensor = bytes_) -> None:
            codecs.decode(codec, bytes_, d)

        def feed_back(codec: str = codec) -> None:
            codecs.feed_back(codec, c, e, c, e, weight=0.37)

        found[f"{codec}: encode"] = 4 + each, encode
        found[f"{codec}: decode"] = 4 + each, decode
        found[f"{codec}: error feedback"] = 16, feed_back
    host = pinned(min(numbers, 1 << 28), dtype=torch.float32)
    found["to the host"] = 4 * host.numel() / numbers, lambda: host.copy_(a[: host.numel()])
    found["from the host"] = 4 * host.numel() / numbers, lambda: a[: host.numel()].copy_(host)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--numbers", type=int, default=1_000_000_000, help="(1000000000)")
    args = parser.parse_args()
    if not torch.cuda.is_available():
        raise SystemExit("this measures an accelerator, and there is none")
    print(f"{torch.cuda.get_device_name()}, {args.numbers / 1e6:,.0f} M numbers, fp32\n")
    print("| pass | time | bandwidth | of a copy |\n|---|---|---|---|")
    copied = 0.0
    for name, (nbytes, work) in cases(args.numbers).items():
        took = seconds(work)
        rate = nbytes * args.numbers / took
        copied = copied or rate
        print(f"| {name} | {took * 1e3:.2f} ms | {rate / 1e9:,.0f} GB/s | {rate / copied:.0%} |")


if __name__ == "__main__":
    main()
