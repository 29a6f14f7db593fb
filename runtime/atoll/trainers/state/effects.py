"""Tells whether a piece of a script's code has kept anything, such as a batch's outputs.

It follows the attributes of some objects, and the global and enclosing variables that the script's
functions use. The training libraries keep no outputs themselves, so it enters only their modules'
children and hooks. It sees neither files nor the global variables of installed packages.

Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import Dataset

from atoll.restoring import frames
from atoll.trainers.state.attributes import is_of_script

_SCALARS = (type(None), int, float, str, bytes, np.generic)
_CONTAINERS = (dict, set, frozenset, *frames.SEQUENCES)
_SILENT = ("deepspeed", "datasets", "tokenizers", "logging", "tqdm", "threading", "_thread", "_io")
"""These packages' objects change by themselves, and no metric is computed from them."""
_MOST_ITEMS = 256
"""A longer container holds samples. Only the identities of its items are compared."""
_MOST_BYTES = 64 << 20
"""A larger array holds samples. Only its identity is compared."""


class Holdings:
    """What some objects hold at one moment. Two are equal if nothing has changed in between."""

    def __init__(self, owners: Iterable[object]) -> None:
        self._marks: list[object] = []
        self._seen: dict[int, object] = {}  # A freed object's id could be another's next time.
        waiting = [part for owner in owners for part in _attributes_of(owner)]
        while waiting:
            value = waiting.pop()
            if not issubclass(type(value), torch.nn.Parameter):  # FSDP2 swaps them.
                self._marks.append(id(value))
                if id(value) not in self._seen:
                    self._seen[id(value)] = value
                    self._marks.append(_mark_of(value))
                    waiting += _parts_of(value)

    def is_like(self, other: Holdings) -> bool:
        return self._marks == other._marks


def _mark_of(value: Any) -> object:
    """Returns what changes when the value is changed in place."""
    kind = type(value)
    if issubclass(kind, torch.Tensor):
        return value.detach().double().sum().item() if value.is_inference() else value._version
    if issubclass(kind, np.ndarray) and value.nbytes <= _MOST_BYTES:
        return xxhash.xxh3_64_intdigest(value.tobytes())
    if issubclass(kind, _CONTAINERS):
        return hash((*map(id, dict.values(value) if issubclass(kind, dict) else value),))
    return None


def _parts_of(value: Any) -> Iterable[object]:
    kind = type(value)
    if issubclass(kind, (*_SCALARS, torch.Tensor, np.ndarray, Dataset)):
        return ()
    if issubclass(kind, _CONTAINERS):
        items = dict.values(value) if issubclass(kind, dict) else value
        return [*items] if len(items) <= _MOST_ITEMS else ()
    if kind is MethodType:
        return value.__self__, value.__func__
    if kind in (staticmethod, classmethod):
        return [value.__func__]
    if kind is partial:
        return value.func, value.args, value.keywords
    if kind is FunctionType:
        is_own = frames.is_of_script(value)
        used = [read() for read, _ in frames.variables_of(value)] if is_own else []
        return *used, value.__defaults__, vars(value).get("__wrapped__")
    if issubclass(kind, ModuleType | type):
        return frames.parts_of(value).values() if frames.is_of_script(value) else ()
    if any(map(_is_foreign, kind.__mro__)):
        return _attributes_of(value)
    if issubclass(kind, torch.nn.Module):
        return *value.children(), value._forward_hooks, value._forward_pre_hooks
    return ()


def _attributes_of(owner: object) -> Iterator[object]:
    yield from frames.parts_of(owner).values()
    for kind in filter(frames.is_of_script, type(owner).__mro__):
        yield from (part for name, part in vars(kind).items() if name != "__init__")


def _is_foreign(kind: type) -> bool:
    is_named = isinstance(kind.__module__, str)  # A proxy's class has a property there.
    return is_named and is_of_script(kind) and kind.__module__.partition(".")[0] not in _SILENT
