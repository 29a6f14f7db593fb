"""Gives schedules, scalers, optimizers and random generators one interface to their state.

Thread: the user's, between two steps.
"""

from __future__ import annotations

import hashlib
import json
import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from atoll import errors
from atoll.model.objects.packed import Packed, shard_like
from atoll.model.optimizers import local_optimizer, positions_of, stepped_by, undo_casts
from atoll.model.tensors import is_wrapper, local_of
from atoll.model.weights.finding import with_whole_state

LOAD_ERRORS = (KeyError, TypeError, ValueError, AttributeError, IndexError, RuntimeError)
"""The errors that objects raise when given a state that does not fit them."""

POSITIONS = "atoll.positions"
"""Lists which of a divided optimizer's parameters a process has."""

UNCAST = "atoll.uncast"
"""Lists the tensors of an optimizer's state whose dtype is not their parameter's."""


class Stateful(ABC):
    """An adapter that reads and loads the state of one kind of object.

    Attributes:
        grows: The state is small before training and large afterwards.
        sets_rate: The object computes the inner learning rate, possibly from its previous value.
    """

    grows = False
    sets_rate = False

    @abstractmethod
    def state(self) -> Any:
        """Returns the state as numbers, text and tensors, without copying it."""

    @abstractmethod
    def load(self, state: Any, stream: str | None) -> None:
        """Loads a state. Raises one of `LOAD_ERRORS` if it does not fit.

        `stream` is None for the island's own state. Otherwise it is a name unique to this island,
        from which random generators derive a new seed.
        """


class _WithStateDict(Stateful):
    def __init__(self, obj: Any) -> None:
        self._obj = obj
        # These attributes mark a schedule or a container of schedules.
        self.sets_rate = hasattr(obj, "get_last_lr") or hasattr(obj, "schedulers")

    def state(self) -> Any:
        return self._obj.state_dict()

    def load(self, state: Any, stream: str | None) -> None:
        if not isinstance(self._obj, torch.nn.Module):  # It may keep the snapshot's tensors.
            state = tree_map_only(torch.Tensor, torch.clone, state)
        if state:  # a disabled gradient scaler has no state
            self._obj.load_state_dict(shard_like(state, self._obj.state_dict()))


class BesideModel(Stateful):
    """An object that may hold tensors of the model, as some averages do. Those stay as they are.
    `memory` returns their `memory_of`."""

    def __init__(self, obj: Any, memory: Callable[[], set[int]]) -> None:
        self._obj, self._memory, self._whole = obj, memory, stateful_of("it", obj)

    def state(self) -> Any:
        return self._whole.state()

    def load(self, state: Any, stream: str | None) -> None:
        is_module = isinstance(self._obj, torch.nn.Module)
        tensors = self._obj.state_dict().items() if is_module else ()
        own, memory = {n: value for n, value in tensors if torch.is_tensor(value)}, self._memory()
        if memory.isdisjoint(map(memory_of, own.values())):
            return self._whole.load(state, stream)
        for name, tensor in own.items():
            if memory_of(tensor) not in memory:
                local_of(tensor).copy_(state[name])


class _Optimizer(_WithStateDict):
    """An optimizer, or this process's part of one that is divided among processes."""

    grows = True

    def __init__(self, obj: torch.optim.Optimizer) -> None:
        super().__init__(local_optimizer(obj))
        self._whole = obj

    def state(self) -> Any:
        _copy_settings(self._whole, self._obj)
        state, parameters = self._obj.state_dict(), stepped_by(self._obj)
        uncast = [
            [index, key]
            for index, entries in _by_parameter(state).items()
            for key, value in entries.items()
            if torch.is_tensor(value) and key != "step" and value.dtype != parameters[index].dtype
        ]
        if self._obj is not self._whole:
            state[POSITIONS] = positions_of(self._whole)
        return {**state, UNCAST: uncast} if uncast else state

    def load(self, state: Any, stream: str | None) -> None:
        parameters, uncast = stepped_by(self._obj), state.pop(UNCAST, ())
        state.pop(POSITIONS, None)
        if len(state.get("param_groups", ())) > len(self._obj.param_groups):
            # The script adds the other groups in mid-run, and they begin without moments.
            state["param_groups"] = state["param_groups"][: len(self._obj.param_groups)]
            for index in [index for index in _by_parameter(state) if index >= len(parameters)]:
                del state["state"][index]
            uncast = [entry for entry in uncast if entry[0] < len(parameters)]
        for index, entries in _by_parameter(state).items():
            for key, value in entries.items():
                if getattr(value, "shape", None) == local_of(parameters[index]).shape:
                    entries[key] = shard_like(value, parameters[index])
        groups = [*self._obj.param_groups]
        # Switches like `fused` and `foreach` depend on the machine, so they keep their values.
        switches = [{k: v for k, v in g.items() if v is None or v is bool(v)} for g in groups]
        for saved, own in zip(state.get("param_groups", ()), switches, strict=False):
            saved.update(own)  # They decide on which device torch puts `step`.
        self._obj.load_state_dict(state)
        # torch has made new groups, but the script may set its rate in the former ones.
        for group, loaded, before in zip(groups, self._obj.param_groups, switches, strict=True):
            settings = loaded | before
            group.clear()
            group.update(settings)
        self._obj.param_groups[:] = groups
        undo_casts(self._obj, _by_parameter(state), uncast)
        _copy_settings(self._obj, self._whole)


def _by_parameter(state: Any) -> dict[int, dict[str, Any]]:
    """Returns the entries of an optimizer's `state_dict()` that belong to a parameter."""
    return {index: own for index, own in state.get("state", {}).items() if isinstance(index, int)}


def _copy_settings(source: torch.optim.Optimizer, target: torch.optim.Optimizer) -> None:
    if source is not target:
        for group, other in zip(source.param_groups, target.param_groups, strict=True):
            other.update({key: value for key, value in group.items() if key != "params"})


@dataclass(eq=False)
class _Generator(Stateful):
    """A random generator. It is reseeded on other islands, which must not draw the same noise."""

    read: Callable[[], Any]
    resume: Callable[[Any], object]
    seed: Callable[[int], object]

    def state(self) -> Any:
        return self.read()

    def load(self, state: Any, stream: str | None) -> None:
        if stream is None:
            self.resume(state)
        else:
            self.seed(_seed_of(state, stream))


def _generator_of(obj: Any) -> _Generator | None:
    """The modules `random` and `numpy.random` stand for their global generators."""
    if isinstance(obj, torch.Generator):
        return _Generator(
            obj.get_state, lambda state: obj.set_state(state.clone()), obj.manual_seed
        )
    if isinstance(obj, np.random.Generator):
        bits: Any = obj.bit_generator
        resume = partial(setattr, bits, "state")
        return _Generator(lambda: bits.state, resume, lambda seed: resume(type(bits)(seed).state))
    if isinstance(obj, np.random.RandomState) or obj is np.random:
        read = partial(obj.get_state, legacy=False)
        return _Generator(read, obj.set_state, lambda seed: obj.seed([*divmod(seed, 1 << 32)]))
    if isinstance(obj, random.Random) or obj is random:
        return _Generator(obj.getstate, obj.setstate, obj.seed)
    return None


def has_state(value: object) -> bool:
    """Returns whether it is an object with `state_dict()`, or a random generator."""
    calls = (getattr(type(value), name, None) for name in ("state_dict", "load_state_dict"))
    return all(map(callable, calls)) or is_generator(value)


def is_generator(value: object) -> bool:
    kinds = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
    return issubclass(type(value), kinds) and not isinstance(value, random.SystemRandom)


def memory_of(tensor: torch.Tensor) -> int:
    """Returns a number that a tensor shares with its views, and with no other."""
    try:
        local = local_of(tensor)
        return (not is_wrapper(local) and local.untyped_storage().data_ptr()) or id(tensor)
    except (RuntimeError, ValueError):  # It is sparse or lazy, or a CUDA graph has overwritten it.
        return id(tensor)


def stateful_of(name: object, obj: Any) -> Stateful:
    """Returns the adapter for an object. Raises MisuseError if there is none."""
    if not isinstance(name, str) or not name:
        raise errors.MisuseError(
            f'keep: each object needs a name, as in {{"schedule": ...}}, not {name!r}'
        )
    if isinstance(obj, Stateful):
        return obj
    if isinstance(obj, torch.optim.Optimizer):
        return _Optimizer(obj)
    if all(callable(getattr(obj, call, None)) for call in ("state_dict", "load_state_dict")):
        return _WithStateDict(with_whole_state(obj))
    if (generator := _generator_of(obj)) is not None:
        return generator
    raise errors.MisuseError(
        f"keep: {name} is a {type(obj).__name__}, which has no state_dict() and "
        "load_state_dict(), and is no random generator"
    )


def reseed(generator: object, stream: str, *, upper: int) -> None:
    """Seeds a generator by its state and a stream's name. The seed's upper 31 bits are given."""
    state = stateful_of("generator", generator).state()
    seed_generator(generator, upper << 32 | _seed_of(state, stream) & 0xFFFFFFFF)


def seed_generator(generator: object, seed: int) -> None:
    """Seeds a generator of any kind."""
    adapter = stateful_of("generator", generator)
    assert isinstance(adapter, _Generator)
    adapter.seed(seed)


def _seed_of(state: Any, stream: str) -> int:
    """Derives a 63-bit seed from a generator's state and the stream's name."""
    packed = Packed(state)
    data = torch.empty(packed.nbytes, dtype=torch.uint8, device="cpu")
    packed.copy_into(data)
    hasher = hashlib.sha256(json.dumps([packed.json, stream]).encode())
    hasher.update(data.numpy().tobytes())
    return int.from_bytes(hasher.digest()[:8], "little") >> 1
