"""The names and capability flags that torch.distributed queries on a process group."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import GroupName, Store


class GroupMetadata(dist.ProcessGroup):
    """The non-communicating part of `ProcessGroup`. torch's C++ calls the camel-case methods."""

    def __init__(self, options: dict[str, object]) -> None:
        super().__init__(0, 1)  # type: ignore[call-arg]
        self._options = options
        self._store: Store | None = None
        self._names = {"name": "", "desc": ""}

    def name(self) -> str:
        """Returns the backend's name."""
        return "atoll"

    getBackendName = _get_backend_name = name

    @property
    def options(self) -> dict[str, object]:
        """The options that `init_process_group(pg_options=...)` was given."""
        return self._options

    @property
    def supports_splitting(self) -> bool:
        """True: `torch.distributed.split_group` works with this group."""
        return True

    @property
    def supports_coalescing(self) -> bool:
        """False: batched sends and receives run as separate calls."""
        return False

    @property
    def supports_time_estimate(self) -> bool:
        """False: the group does not predict how long ops take."""
        return False

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        """Returns False, because buffers need no special allocator."""
        return False

    def get_group_store(self) -> Store:
        """Returns the rendezvous store."""
        assert self._store is not None
        return self._store

    @property
    def _device_types(self) -> list[torch.device]:
        devices = [torch.device("cpu")]
        if torch.cuda.is_available():
            devices.append(torch.device("cuda"))
        return devices

    def _get_backend(self, device: torch.device) -> Any:
        """Returns this group, which is its own backend for every device."""
        return self

    def _set_sequence_number_for_group(self) -> None:
        """Does nothing, because the engine numbers its ops itself."""

    def eager_connect_single_device(self, device: torch.device | None) -> None:
        """Does nothing, because all members are connected when the group is formed."""

    # --- name and description ---------------------------------------------------------------------

    def getGroupName(self) -> str:
        """Returns the group's name in torch's registry."""
        return self._names["name"]

    def setGroupName(self, name: str) -> None:
        """Sets the group's name."""
        self._names["name"] = name

    def getGroupDesc(self) -> str:
        """Returns the group's description."""
        return self._names["desc"]

    def setGroupDesc(self, desc: str) -> None:
        """Sets the group's description."""
        self._names["desc"] = desc

    _set_group_name = setGroupName
    _set_group_desc = setGroupDesc

    @property
    def group_name(self) -> GroupName:
        """The group's name in torch's registry."""
        return GroupName(self._names["name"])

    @property
    def group_desc(self) -> str:
        """The group's description."""
        return self._names["desc"]
