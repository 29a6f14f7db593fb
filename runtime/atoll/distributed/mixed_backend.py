"""The process group for a backend such as "cpu:gloo,cuda:atoll".

torch dispatches by device only between backends written in C++. A backend written in Python
replaces the whole group, so this group forwards calls for gloo's devices itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, Store

from atoll.distributed.calls import TorchCalls
from atoll.distributed.group import ProcessGroup


class MixedBackendGroup(ProcessGroup):
    """Routes each call to gloo or to atoll by the device of its tensors. Barriers use atoll.

    Args:
        devices: The device types whose tensors go to gloo.
    """

    def __init__(
        self, devices: Collection[str], *, timeout: timedelta, options: Mapping[str, object] | None
    ) -> None:
        super().__init__(timeout=timeout, options=options)
        self.gloo_devices = frozenset(devices)
        self.gloo: Any = None

    def configure(self, store: Store, rank: int, world_size: int) -> None:
        """Forms both groups."""
        super().configure(store, rank, world_size)
        gloo_store = PrefixStore("gloo", store)
        timeout = timedelta(microseconds=self._timeout_ns // 1000)
        backend = dist.ProcessGroupGloo(gloo_store, rank, world_size, timeout)
        kind = dist.ProcessGroup.BackendType.GLOO
        self.gloo = dist.ProcessGroup(gloo_store, rank, world_size)
        self.gloo._set_default_backend(kind)
        for device in self.gloo_devices:
            self.gloo._register_backend(torch.device(device), kind, backend)

    def _get_backend(self, device: torch.device) -> Any:
        return self.gloo._get_backend(device) if device.type in self.gloo_devices else self

    def _leave(self, why: str, **kwargs: Any) -> None:
        self.gloo = None
        super()._leave(why, **kwargs)


def _device_type(values: Iterable[object]) -> str | None:
    """Returns the device type of the first tensor in possibly nested arguments."""
    for value in values:
        if isinstance(value, torch.Tensor):
            return value.device.type
        if isinstance(value, list | tuple) and (device_type := _device_type(value)):
            return device_type
    return None


def _make_dispatcher(name: str) -> Callable[..., Any]:
    def call(self: MixedBackendGroup, *args: Any, **kwargs: Any) -> Any:
        if self.gloo is not None and _device_type((*args, *kwargs.values())) in self.gloo_devices:
            return getattr(self.gloo, name)(*args, **kwargs)
        return getattr(TorchCalls, name)(self, *args, **kwargs)

    return call


for _name, _method in vars(TorchCalls).items():
    if callable(_method) and hasattr(dist.ProcessGroup, _name):
        setattr(MixedBackendGroup, _name, _make_dispatcher(_name))
