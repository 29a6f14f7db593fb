"""Implements `atoll.model.weights.finding.Engines`."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from atoll.model.libraries.deepspeed import zero
from atoll.system.libraries import releases


def engine_in(model: torch.nn.Module, inner: object, found: Sequence[object]) -> object:
    """Returns the engine in which `inner` trains the model, or None. Raises MisuseError."""
    if found:
        releases.require(releases.DEEPSPEED)
    return zero.engine_of(model, inner, found)


def weights_of(model: torch.nn.Module, engine: object) -> zero.Zero:
    return zero.Zero(model, engine)


def has_copies(model: torch.nn.Module) -> bool:
    return any(map(zero.is_copy, model.parameters()))


def with_partitions(module: torch.nn.Module) -> object:
    is_sharded = any(hasattr(parameter, "ds_tensor") for parameter in module.parameters())
    return zero.Partitions(module) if is_sharded else module
