"""Reads and sets the variables of a running script, by paths such as `best` or `self.waited`.

Thread: the user's. Any thread may read.
"""

from __future__ import annotations

import ast
import ctypes
import dis
import gc
import inspect
import linecache
import random
import re
import sys
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import islice, pairwise
from types import CodeType, FrameType, FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils._pytree import tree_leaves

from atoll.model.packed import Packed, Unsendable, shard_like
from atoll.model.stateful import stateful_of
from atoll.model.tensors import is_wrapper, local_of, sample_of
from atoll.session.script_loops import is_library

UNBOUND: Any = object()
"""The value of a variable that has none yet."""
GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_ABSENT = object()
_SCALARS = (type(None), bool, int, float, str, np.generic)
_SEQUENCES = (list, tuple, deque)
_PART = re.compile(r"\.?(\w+)|\[('[^']*'|\"[^\"]*\"|-?\d+)\]")
_TIMES = re.compile(r"time|elapsed|duration|seconds|_s$|^t0$|^start$")
_DEPTH, _ITEMS = 3, 8
"""A mark covers so many levels of an object, and so many items at each."""
_OBJECTS = 64
"""A longer list of objects is data."""


class Variable:
    """A path in the innermost of some frames that knows its first name."""

    def __init__(self, path: str, frames: Sequence[FrameType]) -> None:
        self.path = path
        (self._root, _), *self._parts = _PART.findall(path)
        own = (one for one in frames if self._root in _locals_of(one.f_code))
        outer = (one for one in frames if self._root in one.f_globals)
        self._frame = next(own, None) or next(outer, frames[0])

    def get(self, *, parts: int | None = None) -> Any:
        """Returns its value, or that of its first `parts`. It runs no property of the script's."""
        with _namespace(self._frame, self._root) as names:
            value = names.get(self._root, UNBOUND)
        for attribute, key in self._parts[:parts]:
            if value is UNBOUND or value is _ABSENT:
                break
            if attribute:
                own = vars(value).get("_modules", {}) if isinstance(value, torch.nn.Module) else {}
                found = inspect.getattr_static(value, attribute, own.get(attribute, _ABSENT))
                is_slot = inspect.ismemberdescriptor(found)
                value = getattr(value, attribute, _ABSENT) if is_slot else found
            elif isinstance(value, dict | list | tuple | torch.nn.Sequential | torch.nn.ModuleList):
                try:
                    value = (
                        dict.get(value, _key(key), _ABSENT)
                        if isinstance(value, dict)
                        else value[_key(key)]
                    )
                except (IndexError, TypeError):
                    value = _ABSENT
            else:
                value = _ABSENT
        return UNBOUND if value is _ABSENT else value

    def set(self, value: Any) -> None:
        if not self._parts:
            with _namespace(self._frame, self._root, writes=True) as names:
                names[self._root] = value
        elif (owner := self.get(parts=-1)) is not UNBOUND:
            attribute, key = self._parts[-1]
            setattr(owner, attribute, value) if attribute else owner.__setitem__(_key(key), value)

    def parts(self) -> list[Variable]:
        """Returns the attributes of a record, or the items of a list or dictionary of objects."""
        value = self.get()
        is_plain = is_record(value) and not has_state(value)
        ends = [f".{name}" for name in vars(value)] if is_plain else []
        ends += [f"[{key!r}]" for key, _ in objects_in(value)]
        return [Variable(self.path + end, [self._frame]) for end in ends if is_path("a" + end)]

    def refers_to(self) -> dict[str, bool]:
        """Returns the paths that it uses, if it is one of the script's functions or methods, each
        with whether it is read before it is assigned."""
        function = self.get()
        if not isinstance(function, FunctionType) or is_library(function.__code__.co_filename):
            return {}
        paths: dict[str, bool] = {}
        is_beside, code = function.__globals__ is self._frame.f_globals, function.__code__
        for before, one in pairwise(dis.get_instructions(code)):
            is_outer = one.opname.endswith("_GLOBAL") or one.argval in code.co_freevars
            if one.opname.endswith(("_GLOBAL", "_DEREF")) and is_outer and is_beside:
                paths.setdefault(one.argval, one.opname.startswith("LOAD"))
            elif (
                one.opname.endswith(("_ATTR", "_METHOD")) and before.argval == self._root == "self"
            ):
                paths.setdefault(f"self.{one.argval}", one.opname.startswith("LOAD"))
            elif one.opname == "STORE_ATTR" and self._root == "self":  # as in `self.steps += 1`
                paths.setdefault(f"self.{one.argval}", True)
        return paths


def is_path(text: object) -> bool:
    return isinstance(text, str) and bool(re.match(r"[^\W\d]", text)) and not _PART.sub("", text)


def is_named(name: str, frames: Sequence[FrameType]) -> bool:
    """Returns whether any of the frames has such a variable, or will have."""
    codes = ((*_locals_of(one.f_code), *one.f_code.co_names, *one.f_globals) for one in frames)
    return any(name in names for names in codes)


_PARSING = threading.Lock()


@lru_cache(maxsize=8)
def _parsed(source: str) -> ast.Module | None:
    # Python 3.11 raises SystemError if a collection lets another thread parse meanwhile.
    with _PARSING:
        is_collecting = gc.isenabled()
        gc.disable()
        try:
            return ast.parse(source)
        except SyntaxError:  # The file has been edited since it was started.
            return None
        finally:
            if is_collecting:
                gc.enable()


def source_of(frame: FrameType) -> ast.Module | None:
    """Returns the syntax of a frame's file, if that can be read."""
    lines = linecache.getlines(frame.f_code.co_filename, frame.f_globals)
    return _parsed("".join(lines)) if lines else None


# --- values ---------------------------------------------------------------------------------------


def has_state(value: object) -> bool:
    """Returns whether `stateful_of` takes it."""
    return isinstance(value, GENERATORS) or (
        callable(getattr(type(value), "state_dict", None))
        and callable(getattr(type(value), "load_state_dict", None))
    )


def is_record(value: object) -> bool:
    """Returns whether it is an instance of one of the script's classes, or a namespace."""
    if isinstance(value, type | FunctionType) or not hasattr(value, "__dict__"):
        return False
    file = getattr(sys.modules.get(type(value).__module__), "__file__", None)
    is_own = type(value).__module__ == "__main__" or bool(file and not is_library(file))
    return is_own or type(value) is SimpleNamespace or type(value).__name__ == "Namespace"


def objects_in(value: object) -> list[tuple[Any, Any]]:
    """Returns the keys and items of a list or dictionary of objects, such as schedules or hooks."""
    if not isinstance(value, list | tuple | dict) or len(value) > _OBJECTS:
        return []
    items = [*value.items()] if isinstance(value, dict) else [*enumerate(value)]
    return items if all(has_state(one) or is_record(one) for _, one in items) else []


def leaves_of(value: Any, most: int) -> list[Any]:
    """Returns the first values within a record's attributes, or within nested containers."""
    waiting, leaves = [vars(value) if is_record(value) else value], []
    for one in islice(waiting, 2 * most):  # The list grows.
        if isinstance(one, (dict, *_SEQUENCES)):
            waiting += islice(one.values() if isinstance(one, dict) else one, most)
        else:
            leaves.append(one)
    return leaves + waiting[2 * most : 3 * most]


def saved(value: Any, is_known: Callable[[object], bool], depth: int = _DEPTH) -> dict[str, Any]:
    """Returns what `restored` takes, without copying tensors. Of a record it has the attributes
    that are data, and not those that are restored in other ways."""
    if has_state(value):
        return {"class": type(value).__name__, "state": stateful_of("it", value).state()}
    if is_record(value):
        parts = {
            name: saved(one, is_known, depth - 1)
            for name, one in vars(value).items()
            if not is_known(one)
            and (has_state(one) or _can_pack(one) or (depth > 0 and _is_part(one, is_known)))
        }
        return {"class": type(value).__name__, "attributes": parts}
    if objects := objects_in(value):
        own = [[key, saved(one, is_known, depth - 1)] for key, one in objects if not is_known(one)]
        return {"class": type(value).__name__, "items": own}
    tensors = (one for one in tree_leaves(value) if torch.is_tensor(one))
    return {"value": value, "on_device": not all(one.is_cpu for one in tensors)}


def restored(own: Any, state: dict[str, Any], stream: str | None, device: torch.device) -> Any:
    """Returns a variable's new value, which is `own` wherever that can be changed in place. Raises
    one of `LOAD_ERRORS` if it does not fit."""
    if "value" in state:
        return _like(own, state["value"], device if state["on_device"] else torch.device("cpu"))
    if type(own).__name__ != state["class"]:
        raise TypeError(f"it is a {state['class']} in the job")
    if "state" in state:
        stateful_of("it", own).load(state["state"], stream)
    for key, part in state.get("items", ()):
        restored(own[key], part, stream, device)
    for name, part in state.get("attributes", {}).items():
        vars(own)[name] = restored(vars(own).get(name), part, stream, device)
    return own


def mark_of(value: Any, is_known: Callable[[object], bool]) -> str:
    """Returns a number as text, a digest of a sample of other data, and "" for anything else."""
    if value is UNBOUND or (isinstance(value, _SCALARS) and not isinstance(value, str)):
        return "unset" if value is UNBOUND else repr(value)[:40]
    leaves = [*_leaves(value, is_known, _DEPTH)]
    return "#" + xxhash.xxh3_64_hexdigest(repr(leaves).encode()) if leaves else ""


def _leaves(value: Any, is_known: Callable[[object], bool], depth: int) -> Iterator[object]:
    if isinstance(value, _SCALARS):
        yield value
    elif is_known(value) or (is_record(value) and hasattr(value, "__getitem__")):
        return  # A data set may keep caches.
    elif isinstance(value, np.ndarray):
        yield value.flat[:: value.size // _ITEMS + 1].tolist() if value.dtype != object else None
    elif torch.is_tensor(value):
        local = local_of(value)
        if local.layout is torch.strided and not (local.is_meta or is_wrapper(local)):
            yield sample_of(value).tolist() if local.untyped_storage().size() else None
    elif depth:
        items: Collection[Any] = ()
        if isinstance(value, torch.nn.Module):
            items = [*value.parameters(), *value.buffers()]
        elif isinstance(value, (dict, *_SEQUENCES)):
            yield len(value)
            items = [*value.values()] if isinstance(value, dict) else value
        elif is_record(value) or has_state(value):
            own = getattr(value, "__dict__", {}).items()
            items = [one for name, one in own if not _TIMES.search(name) and _is_data(one)]
        step = (
            1
            if is_record(value) and not isinstance(value, torch.nn.Module)
            else len(items) // _ITEMS + 1
        )
        for item in islice(reversed(items), 0, None, step):  # type: ignore[call-overload]
            yield from _leaves(item, is_known, depth - 1)


def _is_data(value: object) -> bool:
    """An object within an object is more likely a part of the program than of the training."""
    return has_state(value) or not is_record(value)


def _is_part(value: object, is_known: Callable[[object], bool]) -> bool:
    """Returns whether an attribute has state of its object's, unlike a data set, the script's
    arguments or a reference to the trainer."""
    if not is_record(value):
        objects = [one for _, one in objects_in(value)]
        return bool(objects) and not any(hasattr(one, "__getitem__") for one in objects)
    is_given = hasattr(value, "__getitem__") or type(value).__name__ == "Namespace"
    return not is_given and not any(map(is_known, vars(value).values()))


def _like(own: Any, value: Any, device: torch.device) -> Any:
    if torch.is_tensor(value):
        is_alike = torch.is_tensor(own) and local_of(own).shape == value.shape
        if not is_alike or own.grad_fn is not None or own.dtype != value.dtype or not own.dim():
            return shard_like(value.to(device, copy=True), own)
        local_of(own).detach().copy_(value)
        return own
    if isinstance(value, dict):
        target = own if isinstance(own, dict) else {}
        items = {key: _like(target.get(key), item, device) for key, item in value.items()}
        target.clear()
        dict.update(target, items) if type(target).__name__ == "Counter" else target.update(items)
        return target
    if isinstance(value, _SEQUENCES):
        before = (
            own if isinstance(own, _SEQUENCES) and len(own) == len(value) else [None] * len(value)
        )
        parts = [_like(old, item, device) for old, item in zip(before, value, strict=True)]
        if not isinstance(own, list | deque):
            return type(value)(parts)
        own.clear()
        own.extend(parts)
        return own
    return value.copy() if isinstance(value, np.ndarray) else value


def _can_pack(value: object) -> bool:
    try:
        Packed(value)
    except Unsendable:
        return False
    return True


def _key(text: str) -> Any:
    return text[1:-1] if text[0] in "'\"" else int(text)


def _locals_of(code: CodeType) -> tuple[str, ...]:
    is_function = code.co_flags & inspect.CO_OPTIMIZED
    return (*code.co_varnames, *code.co_cellvars, *code.co_freevars) if is_function else ()


@contextmanager
def _namespace(frame: FrameType, name: str, *, writes: bool = False) -> Iterator[dict[str, Any]]:
    """Gives the dictionary that has a frame's variable."""
    if name not in _locals_of(frame.f_code):
        yield frame.f_globals
        return
    names = frame.f_locals
    yield names
    if sys.version_info < (3, 13):  # Until PEP 667 it is a copy, which debuggers write back so.
        if writes:
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
        names.clear()  # It would keep the step's activations alive.
