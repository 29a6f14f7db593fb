"""Saves and restores random generators, so that reading a data set ahead of time changes no run."""

from __future__ import annotations

import contextlib
import functools
import itertools
import random
import types
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch

KINDS = (random.Random, np.random.RandomState, np.random.Generator, torch.Generator)
_MAX_OBJECTS = 2000
_MAX_ITEMS = 64
"""A longer container holds samples, not transforms."""


class Saved:
    """The states of some generators, by default the global ones of Python, NumPy and torch's
    CPU."""

    def __init__(self, generators: Iterable[Any] | None = None) -> None:
        every = (random, np.random, torch.default_generator) if generators is None else generators
        self._states = [(one, state_of(one)) for one in every]

    @property
    def have_drawn(self) -> bool:
        return any(state_of(one) != state for one, state in self._states)

    def restore(self) -> None:
        for one, state in self._states:
            if isinstance(one, torch.Generator):
                one.set_state(torch.tensor(state, dtype=torch.uint8, device="cpu"))
            elif isinstance(one, np.random.Generator):
                one.bit_generator.state = state
            else:
                (one.setstate if hasattr(one, "setstate") else one.set_state)(state)


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seeds the global generators for the block."""
    before = Saved()
    random.seed(seed)
    np.random.seed(seed % (1 << 32))
    torch.default_generator.manual_seed(seed)
    try:
        yield
    finally:
        before.restore()


def generators_of(data: object) -> Iterator[Any]:
    """Yields the generators in an object's attributes, and those that its functions refer to."""
    found = (one for one in reachable(data) if isinstance(one, KINDS))
    return (one for one in found if not isinstance(one, random.SystemRandom))


def reachable(data: object, enters: Callable[[Any], bool] = lambda _: True) -> Iterator[Any]:
    """Yields an object, its attributes and what its functions refer to, nearest first."""
    waiting = deque([data])
    seen: dict[int, object] = {}
    while waiting and len(seen) < _MAX_OBJECTS:
        if id(one := waiting.popleft()) not in seen and enters(one):
            seen[id(one)] = one
            yield one
            if not isinstance(one, KINDS):
                waiting.extend(itertools.islice(_parts_of(one), _MAX_ITEMS))


def _parts_of(one: Any) -> Iterator[Any]:
    if type(one) in (list, tuple, dict):
        yield from list(itertools.islice(one.values() if type(one) is dict else one, _MAX_ITEMS))
    elif isinstance(one, types.MethodType):
        yield from (one.__self__, one.__func__)
    elif isinstance(one, functools.partial):
        yield from (one.func, *one.args, *one.keywords.values())
    elif isinstance(one, types.FunctionType):
        yield from one.__defaults__ or ()
        for cell in one.__closure__ or ():
            with contextlib.suppress(ValueError):  # The variable has no value yet.
                yield cell.cell_contents
        yield from map(one.__globals__.get, one.__code__.co_names)
    elif not isinstance(one, type | types.ModuleType | torch.Tensor):
        yield from (getattr(type(one), n, None) for n in ("__getitem__", "__iter__", "__call__"))
        yield from list(getattr(one, "__dict__", {}).values())


def state_of(one: Any) -> Any:
    """Returns a generator's state as plain values."""
    if isinstance(one, torch.Generator):
        return one.get_state().tolist()
    if isinstance(one, np.random.Generator):
        return one.bit_generator.state
    if hasattr(one, "getstate"):
        return one.getstate()
    state = one.get_state()
    return (state[0], state[1].tolist(), *state[2:]) if isinstance(state, tuple) else state
