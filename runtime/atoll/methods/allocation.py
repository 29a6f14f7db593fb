"""L-GreCo: a compression setting for every layer (arXiv 2210.17357).

The fewest bytes whose total error is no worse than that of one setting for all layers. A setting
may be a number of bits, a rank or a k: only its error and its size count. Deterministic, decided by
one member and told to the others; it changes at the boundary of a round.

`Layered` is a flat vector whose layers travel in a codec each. All bytes decode, so what came from
others needs only the right length.

Thread: any.
"""

from __future__ import annotations

import math
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

from atoll.errors import MisuseError
from atoll.methods.vectors.passes import free_threads

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from torch import Tensor

BUCKETS = 10_000


def compression_error(x: Tensor, compress: Callable[[Tensor], Tensor]) -> float:
    """||x - C(x)||, the L2 norm (not squared) of what C loses of a layer's accumulated gradient."""
    return float((x - compress(x)).double().norm())


def budget(reference_errors: Sequence[float], *, alpha: float = 1.0) -> float:
    """E = alpha * sum over the layers of the uniform reference's errors."""
    return alpha * math.fsum(reference_errors)


def bucketed(error: float, total: float, *, buckets: int = BUCKETS) -> int:
    """Returns how many of the budget's buckets an error takes: rounded up, at least 1; buckets + 1
    if it is more than all of them."""
    if error > total:
        return buckets + 1
    return max(1, math.ceil(error / total * buckets)) if total > 0 else 1


def allocate(
    errors: Sequence[Sequence[float]],
    sizes: Sequence[Sequence[int]],
    *,
    total_error: float,
    reference: Sequence[int],
    buckets: int = BUCKETS,
) -> tuple[int, ...]:
    """The setting of each layer: an index into its row of `errors` (L2) and `sizes` (bytes).

    DP[l][b] = min over c of DP[l-1][b - err(l, c)] + size(l, c). Rounding errors up may leave no
    room even for `reference`, the uniform setting (an index for each layer): it is the answer then,
    and whenever nothing smaller is found. Of equal sizes, the smallest rounded error wins, then the
    lowest index in the last layers. Algorithm 1. Raises MisuseError for rows that do not fit, and
    for a total_error that the reference itself exceeds.
    """
    import numpy as np

    _check(errors, sizes, total_error, reference)
    nowhere = np.iinfo(np.int64).max // 2
    best = np.full(buckets + 1, nowhere, dtype=np.int64)  # exactly b buckets are used
    best[0] = 0
    choices = []
    for layer_errors, layer_sizes in zip(errors, sizes, strict=True):
        after = np.full_like(best, nowhere)
        choice = np.full(buckets + 1, -1, dtype=np.int32)
        for index, (error, size) in enumerate(zip(layer_errors, layer_sizes, strict=True)):
            used = bucketed(error, total_error, buckets=buckets)
            if used > buckets:
                continue
            candidate = best[:-used] + size
            better = (candidate < after[used:]) & (best[:-used] < nowhere)
            after[used:][better] = candidate[better]
            choice[used:][better] = index
        best = after
        choices.append(choice)
    at = int(best.argmin())  # the first of equals
    reference_size = sum(row[index] for row, index in zip(sizes, reference, strict=True))
    if best[at] >= reference_size:
        return tuple(reference)
    picked: list[int] = []
    for layer in range(len(choices) - 1, -1, -1):
        index = int(choices[layer][at])
        picked.append(index)
        at -= bucketed(errors[layer][index], total_error, buckets=buckets)
    return tuple(reversed(picked))


def _check(
    errors: Sequence[Sequence[float]],
    sizes: Sequence[Sequence[int]],
    total_error: float,
    reference: Sequence[int],
) -> None:
    if not errors or [len(row) for row in errors] != [len(row) for row in sizes]:
        raise MisuseError("errors and sizes need one row a layer with one number a setting")
    if not all(math.isfinite(error) and error >= 0 for row in errors for error in row):
        raise MisuseError("errors must be finite numbers of at least 0")
    if len(reference) != len(errors):
        raise MisuseError(f"{len(reference)} reference settings for {len(errors)} layers")
    own = math.fsum(row[index] for row, index in zip(errors, reference, strict=True))
    if own > total_error * (1 + 1e-9):
        raise MisuseError(
            f"the reference's errors add up to {own:.6g}, more than the budget {total_error:.6g}"
        )


# --- layers in codecs of their own ----------------------------------------------------------------

CANDIDATES = ("two_bit", "fp4", "int4", "int8", "bf16")
"""A layer may travel in these codecs: 2.1, 4.1, 4.5, 8.1 and 16 bits a number."""


class Layered:
    """The codecs of the layers, in the vector's order. `nbytes`: of the whole vector, encoded."""

    def __init__(self, sizes: Sequence[int], codecs: Sequence[str]) -> None:
        """sizes: elements of each layer. codecs: as many, as in docs/codecs.md."""
        from atoll import _core

        self.codecs = tuple(codecs)
        self.sizes = tuple(sizes)
        encoded = [_core.encoded_bytes(c, n) for c, n in zip(self.codecs, self.sizes, strict=True)]
        self._places = list(pairwise(accumulate(encoded, initial=0)))
        self._parts = [slice(*pair) for pair in pairwise(accumulate(self.sizes, initial=0))]
        self.nbytes = sum(encoded)

    def encode(self, x: Tensor, wire: Tensor | None = None) -> Tensor:
        """x: [numel] fp32, contiguous; returns [nbytes] uint8: `wire`, or a new tensor."""
        import torch

        from atoll import _core

        if wire is None:
            wire = torch.empty(self.nbytes, dtype=torch.uint8, device="cpu")
        for codec, encoded, part in self.layers():
            _core.encode(codec, x[part], part.stop - part.start, wire[encoded])
        return wire

    def decode(self, wire: Tensor) -> Tensor:
        """wire: [nbytes] uint8, contiguous; returns [numel] fp32, the same bits everywhere."""
        import torch

        from atoll import _core

        x = torch.empty(sum(self.sizes), device="cpu", dtype=torch.float32)
        for codec, encoded, part in self.layers():
            _core.decode(codec, wire[encoded], part.stop - part.start, x[part])
        return x

    def decode_mean(
        self, wires: Sequence[tuple[Tensor, float]], out: Tensor, *, before: Tensor | None = None
    ) -> None:
        """out = sum(weight * decoded) / sum(weight) + before, over (wire, weight). It adds in their
        order and rounds each operation, so the bits are the same on every processor."""
        from atoll import _core

        total, threads = math.fsum(weight for _, weight in wires), free_threads()
        for codec, encoded, part in self.layers():
            own = [(wire[encoded], weight) for wire, weight in wires]
            base, count = None if before is None else before[part], part.stop - part.start
            _core.decode_mean(codec, own, total, base, out[part], count, threads=threads)

    def through(self, x: Tensor) -> Tensor:
        """C(x): what others decode of x."""
        return self.decode(self.encode(x))

    def errors(self, x: Tensor) -> Tensor:
        """||layer - C(layer)|| for every layer and candidate: [layers, candidates] float64."""
        import torch

        rows = torch.zeros(len(self.sizes), len(CANDIDATES), dtype=torch.float64, device="cpu")
        for row, part, numel in zip(rows, self._parts, self.sizes, strict=True):
            for place, codec in enumerate(CANDIDATES):
                row[place] = compression_error(x[part], Layered([numel], [codec]).through)
        return rows

    def layers(self) -> Iterator[tuple[str, slice, slice]]:
        """Yields the codec, the encoded bytes and the elements of each layer that has any."""
        for codec, place, part in zip(self.codecs, self._places, self._parts, strict=True):
            if part.stop > part.start:
                yield codec, slice(*place), part


def candidate_bytes(sizes: Sequence[int]) -> list[list[int]]:
    """Encoded bytes of every layer in every candidate."""
    from atoll import _core

    return [[_core.encoded_bytes(codec, numel) for codec in CANDIDATES] for numel in sizes]
