"""Gives schedules, scalers, optimizers and random generators one interface to their state.

Thread: the user's, between two steps.
"""

from __future__ import annotations

import hashlib
import json
import random
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

from atoll import errors
from atoll.methods.keeping.packed import Packed, like

if TYPE_CHECKING:
    import torch

MISFITS = (KeyError, TypeError, ValueError, AttributeError, IndexError, RuntimeError)
"""The errors that objects raise when given a state that does not fit them."""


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
    def __init__(self, of: Any) -> None:
        self._of = of
        # These attributes mark a schedule or a container of schedules.
        self.sets_rate = hasattr(of, "get_last_lr") or hasattr(of, "schedulers")

    def state(self) -> Any:
        return self._of.state_dict()

    def load(self, state: Any, stream: str | None) -> None:
        if state:  # a disabled gradient scaler has no state
            self._of.load_state_dict(like(state, self._of.state_dict()))


class _Optimizer(_WithStateDict):
    grows = True

    def load(self, state: Any, stream: str | None) -> None:
        parameters = [one for group in self._of.param_groups for one in group["params"]]
        for index, entries in state["state"].items():
            for key, value in entries.items():
                if getattr(value, "shape", None) == local_shape(parameters[index]):
                    entries[key] = like(value, parameters[index])
        groups = self._of.param_groups
        # Switches like `fused` and `foreach` depend on the machine, so they keep their values.
        choices = [{k: v for k, v in one.items() if v is None or v is bool(v)} for one in groups]
        self._of.load_state_dict(state)
        for group, before in zip(self._of.param_groups, choices, strict=True):
            group.update(before)


class _Generator(Stateful):
    """A random generator. It is reseeded on other islands, which must not draw the same noise."""

    def load(self, state: Any, stream: str | None) -> None:
        if stream is None:
            self.go_on(state)
        else:
            self.begin(_seed_of(state, stream))

    @abstractmethod
    def go_on(self, state: Any) -> None: ...
    @abstractmethod
    def begin(self, seed: int) -> None: ...


class _TorchGenerator(_Generator):
    def __init__(self, of: torch.Generator) -> None:
        self._of = of

    def state(self) -> Any:
        return self._of.get_state()

    def go_on(self, state: Any) -> None:
        self._of.set_state(state.clone())

    def begin(self, seed: int) -> None:
        self._of.manual_seed(seed)


class _NumpyGenerator(_Generator):
    def __init__(self, of: Any) -> None:
        self._bits = of.bit_generator

    def state(self) -> Any:
        return self._bits.state

    def go_on(self, state: Any) -> None:
        self._bits.state = state

    def begin(self, seed: int) -> None:
        self._bits.state = type(self._bits)(seed).state


class _PythonRandom(_Generator):
    """`random.Random`, or the module itself."""

    def __init__(self, of: Any) -> None:
        self._of = of

    def state(self) -> Any:
        return self._of.getstate()

    def go_on(self, state: Any) -> None:
        self._of.setstate(state)

    def begin(self, seed: int) -> None:
        self._of.seed(seed)


class _NumpyRandomState(_Generator):
    """`numpy.random.RandomState`, or the module `numpy.random` itself."""

    def __init__(self, of: Any) -> None:
        self._of = of

    def state(self) -> Any:
        return self._of.get_state(legacy=False)

    def go_on(self, state: Any) -> None:
        self._of.set_state(state)

    def begin(self, seed: int) -> None:
        self._of.seed([seed >> 32, seed & 0xFFFFFFFF])


def stateful_of(name: object, each: Any) -> Stateful:
    """Returns the adapter for an object. Raises MisuseError if there is none."""
    import numpy as np
    import torch

    if not isinstance(name, str) or not name:
        raise errors.MisuseError(
            f'keep: name what is kept, as in {{"schedule": ...}}, not {name!r}'
        )
    if isinstance(each, Stateful):
        return each
    if isinstance(each, torch.optim.Optimizer):
        return _Optimizer(each)
    if callable(getattr(each, "state_dict", None)) and callable(
        getattr(each, "load_state_dict", None)
    ):
        return _WithStateDict(each)
    if isinstance(each, torch.Generator):
        return _TorchGenerator(each)
    if isinstance(each, np.random.Generator):
        return _NumpyGenerator(each)
    if isinstance(each, np.random.RandomState) or each is np.random:
        return _NumpyRandomState(each)
    if isinstance(each, random.Random) or each is random:
        return _PythonRandom(each)
    raise errors.MisuseError(
        f"keep: {name} is a {type(each).__name__}, which has no state_dict() and "
        "load_state_dict(), and is no random generator"
    )


def local_shape(parameter: torch.Tensor) -> Any:
    """Returns the shape of this process's part."""
    local = getattr(parameter, "to_local", None)
    return parameter.shape if local is None else local().shape


def _seed_of(state: Any, stream: str) -> int:
    """Derives a 63-bit seed from a generator's state and the stream's name."""
    import torch

    packed = Packed(state)
    data = torch.empty(packed.nbytes, dtype=torch.uint8, device="cpu")
    packed.copy_into(data)
    found = hashlib.sha256(json.dumps([packed.json, stream]).encode())
    found.update(data.numpy().tobytes())
    return int.from_bytes(found.digest()[:8], "little") >> 1
