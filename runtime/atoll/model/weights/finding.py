"""Chooses the implementation of `Weights` for a model, and remembers it while a method trains it.

Thread: any.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any, Protocol
from weakref import WeakValueDictionary

import torch
from torch.nn.parallel import DataParallel, DistributedDataParallel

from atoll.errors import MisuseError
from atoll.model.weights import ddp, fsdp
from atoll.model.weights.plain import Weights

_WRAPPER_LEVELS = frozenset(("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"))
_ENGINE = "deepspeed.runtime.engine"

_held = WeakValueDictionary[int, Weights]()
"""By the id of a model, which its weights keep alive."""


class Engines(Protocol):
    """A library whose engine takes a model's weights away."""

    def engine_in(
        self, model: torch.nn.Module, inner: object, found: Sequence[object]
    ) -> object: ...
    def weights_of(self, model: torch.nn.Module, engine: object) -> Weights: ...
    def has_copies(self, model: torch.nn.Module) -> bool: ...
    def with_partitions(self, module: torch.nn.Module) -> object: ...


def weights_of(model: torch.nn.Module) -> Weights:
    """Returns where the model's weights live. Only `hold` finds DeepSpeed's."""
    return _held.get(id(model)) or _without_engine(model)


def hold(
    model: torch.nn.Module, inner: Any, instances_of: Callable[[type], Sequence[Any]]
) -> Weights:
    """Returns the weights that the unwrapped optimizer `inner` trains. `weights_of` returns them
    too, for as long as the caller keeps them. Raises MisuseError.

    A model has no reference to its DeepSpeed engine, so `instances_of` must search the heap.
    """
    engine = None
    if kind := _engine_class():
        engines = [module for module in model.modules() if isinstance(module, kind)]
        engine = _deepspeed().engine_in(model, inner, [*engines, *instances_of(kind)])
    held = _held.get(id(model))
    if held is None or held.inner is not inner or held.engine is not engine:
        held = _without_engine(model) if engine is None else _deepspeed().weights_of(model, engine)
        held.inner, _held[id(model)] = inner, held
    return held


def weights_stepped_by(inner: object) -> Weights | None:
    """Returns the held weights whose unwrapped optimizer this is."""
    held = (ref() for ref in _held.valuerefs())  # `values` fails if another thread adds one.
    return next(
        (weights for weights in held if weights is not None and weights.inner is inner), None
    )


def require_reachable(model: torch.nn.Module) -> None:
    """Raises MisuseError if DeepSpeed keeps the weights, and `hold` has not found them."""
    if _engine_class() and id(model) not in _held and _deepspeed().has_copies(model):
        raise MisuseError(
            "DeepSpeed keeps this model's weights, which only a method with rounds reaches; use "
            "atoll.Auto, or a model without a DeepSpeed engine"
        )


def with_whole_state(kept: Any) -> Any:
    """Returns an object of `keep=`, or a stand-in if its `state_dict()` would lack its weights."""
    may_be_sharded = isinstance(kept, torch.nn.Module) and _engine_class()
    return _deepspeed().with_partitions(kept) if may_be_sharded else kept


def is_wrapper_level(level: str, parent: torch.nn.Module | None = None) -> bool:
    """Returns whether a wrapper has inserted this level into the names, below `parent`."""
    if level != "module" or parent is None:
        return level in _WRAPPER_LEVELS
    return isinstance(parent, (DataParallel, DistributedDataParallel, _engine_class() or ()))


def _engine_class() -> type | None:
    return getattr(sys.modules.get(_ENGINE), "DeepSpeedEngine", None)


def _deepspeed() -> Engines:
    """Only a script that has imported DeepSpeed needs its home."""
    from atoll.model.libraries.deepspeed import engines

    return engines


def _without_engine(model: torch.nn.Module) -> Weights:
    if fsdp.is_in(model):
        return fsdp.Fsdp(model)
    return ddp.Ddp(model) if ddp.ignored_in(model) else Weights(model)
