"""Normalizes the arguments of torch.distributed's calls. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch

from atoll import errors

Tensors = list[torch.Tensor]


def nanos_of(timeout: timedelta) -> int:
    """Converts a timeout to nanoseconds, with a minimum of one millisecond."""
    return max(1_000_000, int(timeout.total_seconds() * 1e9))


def as_list(tensors: torch.Tensor | Tensors) -> Tensors:
    """Wraps a single tensor in a list, and returns a list unchanged."""
    return [tensors] if isinstance(tensors, torch.Tensor) else tensors


def as_nested_list(tensors: list[Tensors] | Tensors) -> list[Tensors]:
    """Returns a list of lists of tensors, also if the caller gave a single list."""
    if tensors and isinstance(tensors[0], torch.Tensor):
        return [tensors]
    return tensors  # type: ignore[return-value]


def root_of(opts: Any, root: int | None) -> int:
    """Returns the root, given as a rank or in torch's options."""
    if root is not None:
        return root
    if isinstance(opts, int):
        return opts
    return 0 if opts is None else int(opts.rootRank)


def parts_of(
    name: str, tensor: torch.Tensor, sizes: Sequence[int], members: int
) -> Sequence[torch.Tensor]:
    """Splits a tensor's rows among the members by `sizes`, or evenly if `sizes` is empty.

    Raises TensorError if the rows cannot be split that way.
    """
    rows = tensor.shape[0] if tensor.dim() else 0
    if not sizes:
        if rows % members:
            raise errors.TensorError(
                f"{name} has {rows} rows; without splits it must be a multiple of {members}"
            )
        sizes = [rows // members] * members
    if len(sizes) != members or sum(sizes) != rows:
        raise errors.TensorError(
            f"{name}'s splits {list(sizes)} are not {members} numbers that add up to {rows} rows"
        )
    return torch.split(tensor, list(sizes))
