"""Vectors and their encodings where the vectors lie: on the host, or on an accelerator.

The same bits in both places. Tensors: fp32 [numel], uint8 [encoded bytes]. Thread: any; on an
accelerator behind what its present stream has to do.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

CODECS = frozenset({"int8", "fp4", "two_bit"})
"""Accelerators have kernels for these codecs."""


def encode(codec: str, x: torch.Tensor, out: torch.Tensor, *, weight: float = 1.0) -> None:
    """out = the encoding of weight * x."""
    if x.is_cuda:
        from atoll.accelerator import codecs

        codecs.encode(codec, x, out, weight=weight)
        return
    from atoll import _core

    numbers = x if weight == 1 else x * weight
    _core.encode(codec, numbers, numbers.numel(), out)


def decode(codec: str, encoded: torch.Tensor, out: torch.Tensor, *, adds: bool = False) -> None:
    """out = what the bytes stand for; adds: out + that."""
    if out.is_cuda:
        from atoll.accelerator import codecs

        codecs.decode(codec, encoded, out, adds=adds)
        return
    from atoll import _core

    run = _core.decode_add if adds else _core.decode
    run(codec, encoded, out.numel(), out)


def add_weighted(total: torch.Tensor, own: torch.Tensor, weight: float, *, adds: bool) -> None:
    """total = weight * own; adds: more by that."""
    if total.is_cuda:
        from atoll.accelerator import vectors

        vectors.add_weighted(total, own, weight, adds=adds)
    elif adds:
        total += own * weight
    else:
        total.copy_(own * weight)


def divide(total: torch.Tensor, divisor: float) -> None:
    """Divides in place, in 64 bits, and rounds once."""
    if total.is_cuda:
        from atoll.accelerator import vectors

        vectors.divide(total, divisor)
    else:
        total.copy_(total.double() / divisor)
