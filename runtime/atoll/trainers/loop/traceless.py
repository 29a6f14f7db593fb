"""Runs a script's code up to its loss, and then undoes what that has changed in memory.

It puts back the random generators, and what the given holders reach: modules, tensors, containers,
and the script's own objects, classes and the variables of its functions. A library's other objects
stay as they are, and so do files.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import contextlib
import io
import operator
import warnings
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NoReturn

import numpy as np
import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from atoll.data.generators import Saved, is_seedable
from atoll.model.objects.stateful import memory_of
from atoll.model.tensors import is_wrapper
from atoll.model.weights.finding import is_wrapper_level, weights_of
from atoll.restoring import frames
from atoll.restoring.draws import generators

_MOST_COPIED = 1 << 16
"""A tensor with more numbers is copied only when an op is about to write to it."""
_MOST_ENTERED = 1000
"""A longer container holds samples, so its items are not searched for state."""
_LEFT = ("_parameters", "_state_dict_pre_hooks", "_load_state_dict_pre_hooks")
"""FSDP2 changes these entries of a module. It adds its hooks only once, in the first pass."""
_DROPOUTS = {function for name, function in vars(functional).items() if "dropout" in name}
_DROPOUTS.add(functional.multi_head_attention_forward)


class Reached(BaseException):
    """Ends the script's code at its backward pass. The script's own handlers let it through."""

    def __init__(self, loss: torch.Tensor) -> None:
        self.loss = loss.detach()


def stop_at(loss: torch.Tensor, *_: Any, **__: Any) -> NoReturn:
    """Stands in for a library's `backward`."""
    raise Reached(loss)


@contextlib.contextmanager
def traceless(model: torch.nn.Module, holders: Iterable[object]) -> Iterator[None]:
    """Encloses forward passes, which run eagerly, silently and without dropout."""
    weights, silent = weights_of(model), io.StringIO()
    before = _Snapshot([model, *holders], has_weights=not (weights.gathers or weights.engine))
    try:
        with (
            warnings.catch_warnings(action="ignore"),
            contextlib.redirect_stdout(silent),
            contextlib.redirect_stderr(silent),
            torch.compiler.set_stance("force_eager"),
            _Ops(before),
        ):
            yield
    finally:
        weights.after_step()
        before.restore()


class _Ops(TorchFunctionMode):
    """Turns dropout off, stops at a backward pass, and tells a snapshot of writes."""

    def __init__(self, snapshot: _Snapshot) -> None:
        super().__init__()
        self._snapshot = snapshot

    def __torch_function__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(op, "__name__", ""), dict(kwargs or {})
        if op is torch.Tensor.backward:
            stop_at(args[0])
        if op in _DROPOUTS and "training" in kwargs:
            kwargs["training"] = False
        if "dropout_p" in kwargs:
            kwargs["dropout_p"] = 0.0
        is_in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
        written = args[0] if is_in_place and args else kwargs.get("out", ())
        for tensor in written if isinstance(written, list | tuple) else [written]:
            self._snapshot.before_write(tensor)
        return op(*args, **kwargs)


class _Snapshot:
    """The state that some objects reach. `has_weights` is false where a library may move the
    parameters in each forward pass."""

    def __init__(self, holders: list[object], *, has_weights: bool) -> None:
        self._has_weights, self._holders = has_weights, {*map(id, holders)}
        self._undo: list[Callable[[], object]] = [Saved(generators()).restore]
        self._large: defaultdict[int, list[torch.Tensor]] = defaultdict(list)
        waiting, seen = deque(holders), dict[int, object]()
        while waiting:
            if id(value := waiting.popleft()) not in seen:
                seen[id(value)] = value
                waiting.extend(self._keep(value))

    def before_write(self, written: object) -> None:
        if isinstance(written, torch.Tensor):
            for tensor in self._large.pop(memory_of(written), ()):
                self._undo.append(partial(tensor.copy_, tensor.to("cpu", copy=True)))

    @torch.no_grad()
    def restore(self) -> None:
        for undo in self._undo:
            undo()

    def _keep(self, value: Any) -> Iterable[object]:
        """Notes how to put a value back. Returns its parts."""
        kind = type(value)
        if issubclass(kind, torch.Tensor):
            self._keep_tensor(value)
        elif kind is np.ndarray and value.size <= _MOST_COPIED and value.flags.writeable:
            self._undo.append(partial(np.copyto, value, value.copy()))
        elif is_seedable(value):
            self._undo.append(Saved([value]).restore)
        elif issubclass(kind, (dict, list, deque, set, tuple)):
            if not issubclass(kind, tuple):
                self._undo.append(partial(_refill, value, _items_of(value)))
            items = dict.values(value) if issubclass(kind, dict) else value
            return [*items] if len(items) <= _MOST_ENTERED else ()
        elif kind is MethodType:
            return value.__self__, value.__func__
        elif kind is partial:
            return value.func, value.args, value.keywords
        elif kind is FunctionType and frames.is_of_script(value):
            variables = [(put, get()) for get, put in frames.variables_of(value)]
            self._undo += [partial(put, before) for put, before in variables]
            return [before for _, before in variables]
        elif issubclass(kind, type) and frames.is_of_script(value):
            own = frames.parts_of(dict(vars(value)))
            numbers = {name: part for name, part in own.items() if type(part) in (int, float, bool)}
            self._undo += [partial(setattr, value, *item) for item in numbers.items()]
            return [*own.values(), vars(value).get("__call__"), vars(value).get("__getitem__")]
        elif not issubclass(kind, type | ModuleType | FunctionType):
            return self._keep_object(value)
        return ()

    def _keep_object(self, value: Any) -> Iterable[object]:
        kind = type(value)
        if issubclass(kind, torch.nn.Module):
            if any(is_wrapper_level(name, value) for name in value._modules):
                return [*value.children()]  # Such a wrapper sets itself up in its first pass.
            attributes = {name: part for name, part in vars(value).items() if name not in _LEFT}
            self._undo.append(partial(_refill, vars(value), _items_of(vars(value))))
            return [*attributes.values(), *value._parameters.values(), *kind.__mro__]
        is_own = id(value) in self._holders or kind is SimpleNamespace or frames.is_of_script(kind)
        return [vars(value), *kind.__mro__] if is_own and kind.__dictoffset__ else ()

    def _keep_tensor(self, tensor: torch.Tensor) -> None:
        is_plain = tensor.layout is torch.strided and not (is_wrapper(tensor) or tensor.is_meta)
        owner = tensor if tensor._base is None else tensor._base  # FSDP1 leaves views in modules.
        is_weight = isinstance(tensor, torch.nn.Parameter) or isinstance(owner, torch.nn.Parameter)
        is_moved = is_weight and not self._has_weights
        if is_plain and not (is_moved or torch.nn.parameter.is_lazy(tensor)):
            data = tensor.data
            self._undo.append(partial(self._rebind, tensor, data, tensor.requires_grad))
            if data.numel() > _MOST_COPIED:
                self._large[memory_of(data)].append(data)
            elif data.untyped_storage().size():
                self._undo.append(partial(_rewrite, data, data.clone()))

    def _rebind(self, tensor: torch.Tensor, data: torch.Tensor, requires_grad: bool) -> None:
        if memory_of(tensor) != memory_of(data) and data.numel():
            # FSDP1 casts the buffers only once, in the first pass.
            tensor.data = data if self._has_weights else data.to(tensor)
        # `is_leaf` raises for one of the views from `split` once their base has changed.
        if tensor.requires_grad != requires_grad and tensor.is_leaf:
            tensor.requires_grad_(requires_grad)


def _items_of(container: Any) -> list[Any]:
    if isinstance(container, dict):
        return [part for item in [*container.items()] for part in item]
    return [*container]


def _refill(container: Any, items: list[Any]) -> None:
    now = _items_of(container)
    if len(now) != len(items) or not all(map(operator.is_, now, items)):
        container.clear()
        if isinstance(container, dict):
            container.update(dict(zip(items[::2], items[1::2], strict=True)))
        else:
            (container.update if isinstance(container, set) else container.extend)(items)


def _rewrite(tensor: torch.Tensor, before: torch.Tensor) -> None:
    if not tensor.equal(before) and 0 not in tensor.stride():
        tensor.copy_(before)
