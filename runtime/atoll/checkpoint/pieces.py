"""Locates a process's piece in a whole tensor, and assembles whole tensors from pieces."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from atoll.checkpoint.manifest import Piece

if TYPE_CHECKING:
    import torch


def pieces_of(named: Iterable[tuple[str, torch.Tensor]]) -> dict[str, Piece]:
    """Locates this process's piece of each DTensor, by name."""
    return {name: _piece_of(tensor) for name, tensor in named if hasattr(tensor, "to_local")}


def _piece_of(tensor: Any) -> Piece:
    from torch.distributed.tensor import Replicate, Shard

    offsets: tuple[int, ...] | None = None
    if {type(placement) for placement in tensor.placements} <= {Shard, Replicate}:
        # The hook that torch.distributed.checkpoint uses.
        (chunk,) = tensor.__create_chunk_list__()
        offsets = tuple(chunk.offsets)
    return Piece(shape=tuple(tensor.shape), offsets=offsets)


def rows_of(tensor: torch.Tensor, piece: Piece | None, *, dim: int, begin: int) -> Piece:
    """Locates the slice of this process's local tensor that starts at `begin` along `dim`.

    `piece` locates the local tensor within the whole one; None means that it is the whole one.
    """
    shape = tuple(tensor.shape)
    offsets = (0,) * len(shape) if piece is None else piece.offsets
    if offsets is not None:
        offsets = tuple(at + begin * (n == dim) for n, at in enumerate(offsets))
    return Piece(shape=shape, offsets=offsets)


def assembled(
    parts: Sequence[tuple[Mapping[str, Piece], Mapping[str, torch.Tensor]]],
) -> dict[str, torch.Tensor]:
    """Assembles whole tensors from each shard's (pieces, tensors).

    A tensor without a piece is not split, and is taken from the first shard. Raises ValueError if a
    piece is missing or does not fit.
    """
    result: dict[str, torch.Tensor] = {}
    boxes: dict[str, set[tuple[tuple[int, ...], tuple[int, ...]]]] = {}
    for pieces, tensors in parts:
        for name, tensor in tensors.items():
            piece = pieces.get(name)
            if name in result and (piece is None) != (name not in boxes):
                raise ValueError(f"{name} is split in one part and not in another")
            if piece is None:
                result.setdefault(name, tensor)
                continue
            if piece.offsets is None:
                raise ValueError(f"{name} is split in a way that cannot be put together")
            whole = result.setdefault(name, tensor.new_empty(piece.shape))
            shape = tuple(tensor.shape)
            if not _fits(piece, shape) or whole.shape != piece.shape or whole.dtype != tensor.dtype:
                raise ValueError(f"{name}: a piece of {list(shape)} does not fit the others")
            if tensor.numel():
                whole[tuple(map(slice, piece.offsets, _ends(piece.offsets, shape)))] = tensor
            boxes.setdefault(name, set()).add((piece.offsets, shape))
    for name, known in boxes.items():
        covered, expected = sum(math.prod(shape) for _, shape in known), result[name].numel()
        if covered != expected:
            raise ValueError(f"of {name} there are {covered} of {expected} elements")
    return result


def _ends(offsets: Sequence[int], shape: Sequence[int]) -> list[int]:
    return [offset + size for offset, size in zip(offsets, shape, strict=True)]


def _fits(piece: Piece, shape: Sequence[int]) -> bool:
    assert piece.offsets is not None  # the caller has checked it
    if not len(piece.shape) == len(piece.offsets) == len(shape):
        return False
    ends = _ends(piece.offsets, shape)
    return min(piece.offsets, default=0) >= 0 and all(map(int.__le__, ends, piece.shape))
