"""Encodes a `state_dict()` as JSON and bytes. Pickle would run code that other islands send.

Lists, string-keyed dictionaries and plain numbers map directly to JSON. Any other value becomes an
object whose key "$" names its type. A dictionary that contains "$" itself is stored as pairs.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

import numpy as np
import torch

from atoll.model.tensors import inner_tensors, is_wrapper, local_of
from atoll.storage.checkpoint.pieces import pieces_of

ALIGNMENT = 64
"""Tensors start at multiples of this, which is enough for every dtype, and for a vector load."""

_MARK = "$"

SLICE = "slice"
"""A snapshot's entry has this key if it holds only a slice of the object's bytes
(`atoll.script_state.objects.kept_slices`)."""


class Unsendable(Exception):
    """The state contains a value that cannot be serialized. The message gives its path and type."""


class Packed:
    """A value split into `json` and the concatenated bytes of its tensors."""

    def __init__(self, value: Any) -> None:
        """Lays out the value without copying its tensors. Raises Unsendable."""
        self.nbytes = 0
        """The size of all tensors together."""
        self._tensors: list[tuple[int, torch.Tensor]] = []
        self.json: Any = self._pack(value, "")

    def copy_into(self, flat: torch.Tensor, begin: int = 0) -> None:
        """Fills `flat` (uint8, on the host) with the tensors' current bytes from offset `begin`."""
        end = begin + flat.numel()
        for at, tensor in self._tensors:
            first, last = max(at, begin), min(at + tensor.nbytes, end)
            if (first, last) == (at, at + tensor.nbytes):
                part = flat[at - begin : last - begin].view(tensor.dtype)
                with torch.no_grad():
                    part.view(tensor.shape).copy_(tensor)
            elif first < last:
                own = tensor.reshape(-1).view(torch.uint8)
                flat[first - begin : last - begin].copy_(own[first - at : last - at])

    @property
    def tensors(self) -> list[torch.Tensor]:
        return [tensor for _, tensor in self._tensors]

    def _pack(self, value: Any, path: str) -> Any:
        match value:
            case None | bool() | str():
                return value
            case np.generic() if value.dtype.kind in "biuf":  # Its type decides how it rounds.
                return _marked("number", [value.dtype.name, self._pack(value.item(), path)])
            case np.generic():
                return self._pack(value.item(), path)
            case int():
                return int(value)
            case float():
                return float(value) if math.isfinite(value) else _marked("float", str(value))
            case bytes():
                return _marked("bytes", value.hex())
            case torch.Tensor():
                pieces = pieces_of([("piece", value)])  # for a reader that shards differently
                return self._tensor(value, path) | {k: asdict(v) for k, v in pieces.items()}
            case np.ndarray() if value.dtype.kind in "biuf":
                return _marked("array", self._tensor(torch.from_numpy(value.copy()), path))
            case Mapping():
                return self._mapping(value, path)
            case list():
                return self._items(value, path)
            case tuple() | set() | frozenset() | deque():
                type_name = next(
                    name for name, kind in _SEQUENCES.items() if isinstance(value, kind)
                )
                return _marked(type_name, self._items(value, path))
            case torch.dtype():
                return _marked("dtype", str(value).removeprefix("torch."))
            case _:
                kind = type(value)
                raise Unsendable(f"{path or 'it'} is a {kind.__module__}.{kind.__qualname__}")

    def _items(self, values: Any, path: str) -> list[Any]:
        return [  # The state of `random` has 625 integers.
            item if type(item) is int else self._pack(item, f"{path}[{index}]")
            for index, item in enumerate(values)
        ]

    def _mapping(self, value: Mapping[Any, Any], path: str) -> Any:
        kind = "counter" if isinstance(value, Counter) else "pairs"
        if kind == "pairs" and all(isinstance(key, str) for key in value) and _MARK not in value:
            return {
                str(key): self._pack(item, f"{path}.{key}" if path else str(key))
                for key, item in value.items()
            }
        pairs = [
            [self._pack(key, f"{path}'s key"), self._pack(item, f"{path}[{key!r}]")]
            for key, item in value.items()
        ]
        return _marked(kind, pairs)

    def _tensor(self, value: torch.Tensor, path: str) -> dict[str, Any]:
        tensor = local_of(value).detach()
        if is_wrapper(tensor):
            return self._wrapper(tensor, path)
        if tensor.layout != torch.strided:
            raise Unsendable(f"{path or 'it'} is a tensor that is not made of plain numbers")
        at = -(-self.nbytes // ALIGNMENT) * ALIGNMENT
        self.nbytes = at + tensor.nbytes
        self._tensors.append((at, tensor))
        kind = str(tensor.dtype).removeprefix("torch.")
        return {_MARK: "tensor", "dtype": kind, "shape": list(tensor.shape), "at": at}

    def _wrapper(self, tensor: Any, path: str) -> dict[str, Any]:
        """Packs a subclass such as an 8-bit moment, by the protocol that torch.compile uses."""
        kind, context = type(tensor), tensor.__tensor_flatten__()[1]
        arguments = [inner_tensors(tensor), context, tensor.shape, tensor.stride()]
        return _marked("wrapper", [kind.__module__, kind.__name__, self._items(arguments, path)])


def unpacked(json: Any, flat: torch.Tensor) -> Any:
    """Decodes a packed value, whose tensors become views of `flat`. Raises ValueError, TypeError,
    KeyError or RuntimeError for malformed input."""
    if isinstance(json, list):
        return [unpacked(item, flat) for item in json]
    if not isinstance(json, dict):
        return json
    if _MARK not in json:
        return {key: unpacked(item, flat) for key, item in json.items()}
    content: Any = json.get("of")
    match json[_MARK]:
        case "tensor":
            return _view(json, flat)
        case "wrapper":
            module, name, arguments = content
            return _wrapper_class(module, name).__tensor_unflatten__(*unpacked(arguments, flat))
        case "array":
            return _view(content, flat).numpy()
        case "number":
            name, number = unpacked(content, flat)
            return np.dtype(name).type(number)
        case "float":
            return float(content)
        case "bytes":
            return bytes.fromhex(content)
        case "dtype":
            return dtype_of(content)
        case "pairs":
            return {unpacked(key, flat): unpacked(item, flat) for key, item in content}
        case "counter":
            return Counter({unpacked(key, flat): unpacked(item, flat) for key, item in content})
        case kind:
            return _SEQUENCES[kind](unpacked(content, flat))


_SEQUENCES: dict[str, type[Any]] = {
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
    "deque": deque,
}


def shard_like(value: Any, own: Any) -> Any:
    """Turns the tensors in `value` into DTensors wherever the current state `own` has DTensors."""
    if isinstance(value, torch.Tensor) and hasattr(own, "to_local"):
        from torch.distributed.tensor import DTensor

        return DTensor.from_local(
            value, own.device_mesh, own.placements, shape=own.shape, stride=own.stride()
        )
    if isinstance(value, dict) and isinstance(own, Mapping):
        return {key: shard_like(item, own.get(key)) for key, item in value.items()}
    if isinstance(value, list) and isinstance(own, list) and len(own) == len(value):
        return [shard_like(item, before) for item, before in zip(value, own, strict=True)]
    return value


def _wrapper_class(module: str, name: str) -> Any:
    """Finds a subclass of Tensor that the script has imported. A sender can name nothing else."""
    kind = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    is_tensor = isinstance(kind, type) and issubclass(kind, torch.Tensor)
    if not is_tensor or not hasattr(kind, "__tensor_unflatten__"):
        raise ValueError(f"it has tensors of {module}.{name}, which this script does not use")
    return kind


def _marked(kind: str, content: Any) -> dict[str, Any]:
    return {_MARK: kind, "of": content}


def dtype_of(name: object) -> torch.dtype:
    """Returns the dtype of a name such as "bfloat16". Raises ValueError for other names."""
    dtype = getattr(torch, str(name), None)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"{name} is not a dtype")
    return dtype


def _view(json: Mapping[str, Any], flat: torch.Tensor) -> torch.Tensor:
    dtype, shape, at = dtype_of(json["dtype"]), [int(size) for size in json["shape"]], json["at"]
    nbytes = math.prod(shape) * dtype.itemsize
    if not 0 <= at <= at + nbytes <= flat.numel():
        raise ValueError(f"a tensor of {nbytes} bytes at {at} of {flat.numel()}")
    return flat[at : at + nbytes].view(dtype).view(shape)
