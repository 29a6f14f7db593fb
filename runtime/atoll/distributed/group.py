"""`atoll.distributed.ProcessGroup`: a torch process group that runs on atoll's engine."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch.distributed.distributed_c10d import GroupName, PrefixStore, Store

from atoll import errors
from atoll.distributed.calls import TorchCalls, nanos_of
from atoll.distributed.fixed import FixedGroup
from atoll.distributed.host import HostCalls
from atoll.distributed.pairs import PointToPoint
from atoll.distributed.staging import CallQueue
from atoll.system.config import session_settings

DEFAULT_TIMEOUT = timedelta(minutes=30)
FLUSH_S = 5.0


class ProcessGroup(TorchCalls):
    """A group of processes or threads for use with torch.distributed's functions.

        dist.init_process_group("atoll")                # the default group

        group = atoll.distributed.ProcessGroup()        # or create one directly
        group.configure(store, rank, world_size)        # call again to change the members

    Losing a member ends the group. Ops in flight fail immediately with GroupBroken, which names the
    member, and so does every later call until the next `configure`. A timeout fails only one op, on
    all members, and the group remains usable.

    Thread: calls on one group must not overlap. Any thread may wait for a work.
    """

    def __init__(
        self,
        *,
        timeout: timedelta = DEFAULT_TIMEOUT,
        options: Mapping[str, object] | None = None,
    ) -> None:
        """Creates a group without members. Raises ConfigError for invalid options.

        Args:
            timeout: The default timeout of ops.
            options: Settings by name, as for `atoll.join` (bind_host, tls_dir, ...). The rest come
                from the ATOLL_* variables.
        """
        super().__init__(0, 1)  # type: ignore[call-arg]
        self._options = dict(options or {})
        self._store: Store | None = None
        self._names = {"name": "", "desc": ""}
        self._timeout_ns = nanos_of(timeout)
        self._settings = session_settings(self._options)
        self._splits = 0
        self._queue = CallQueue()
        self._finalizer: weakref.finalize[..., Any] | None = None

    # --- lifecycle --------------------------------------------------------------------------------

    def configure(self, store: Store, rank: int, world_size: int) -> None:
        """Forms the group with new members. Any previous group ends, and its ops fail.

        Waits for all members, for at most `form_timeout_s` or the group's timeout. On failure the
        group is closed, and DeadlineExceeded, CannotJoin or GroupBroken names those at fault.

        Args:
            store: The rendezvous store. Use a new prefix unless all members also took part in the
                previous call.
        """
        self._leave("it is formed anew")
        limit_s = min(self._settings.form_timeout_s, self._timeout_ns / 1e9)
        fixed = FixedGroup.form(
            store, rank=rank, size=world_size, timeout_s=limit_s, settings=self._settings
        )
        # Leave the group when this object is collected or the interpreter exits.
        self._finalizer = weakref.finalize(self, fixed.close, "dropped")
        self._store, self._splits = store, 0
        self._host, self._pairs = HostCalls(fixed), PointToPoint(fixed)
        self._fixed = fixed

    def abort(self) -> None:
        """Leaves at once. Ops that need this member fail on all, and here with OpAborted."""
        self._leave("aborted", fault=errors.OpAborted("this process group was aborted"))

    def shutdown(self) -> None:
        """Leaves the group. Idempotent.

        Small buffered sends get `FLUSH_S` seconds to be received. Other ops in flight fail.
        """
        if self._fixed is not None and self._fixed.any_source_fault is None:
            self._pairs.flush(FLUSH_S)
        self._leave("shut down")

    def split_group(
        self,
        new_ranks: Sequence[int],
        timeout: timedelta | None = None,
        opts: Any = None,
        group_name: str | None = None,
        group_desc: str | None = None,
        device_types: Any = None,
    ) -> ProcessGroup | None:
        """Returns a subgroup of `new_ranks`, in that order, or None on ranks that are not in it.

        Every member must call this. Members may pass disjoint lists to create several subgroups in
        one call.
        """
        self._require_formed().check()
        self._splits += 1
        if self.rank() not in new_ranks:
            return None
        ranks = "-".join(map(str, new_ranks))
        name = group_name or f"{self.group_name}:split:{self._splits}:{ranks}"
        subgroup = ProcessGroup(
            timeout=timeout or timedelta(microseconds=self._timeout_ns // 1000),
            options=self._options if opts is None else opts,
        )
        subgroup.setGroupName(name)
        subgroup.setGroupDesc(group_desc or f"{self.group_desc}:split:{self._splits}")
        store = PrefixStore(f"split/{self._splits}/{ranks}", self.get_group_store())
        subgroup.configure(store, list(new_ranks).index(self.rank()), len(new_ranks))
        return subgroup

    def errored(self) -> errors.AtollError | None:
        """Returns the error that prevents collectives, or None while they work."""
        return None if self._fixed is None else self._fixed.fault

    def set_timeout(self, timeout: timedelta) -> None:
        """Sets the default timeout of later ops."""
        self._timeout_ns = nanos_of(timeout)

    _set_default_timeout = set_timeout

    def rank(self) -> int:
        """Returns this member's rank."""
        return 0 if self._fixed is None else self._fixed.rank

    def size(self) -> int:
        """Returns the number of members."""
        return 1 if self._fixed is None else self._fixed.size

    getRank, getSize = rank, size  # torch's C++ calls these names

    # --- what torch.distributed queries -----------------------------------------------------------

    def name(self) -> str:
        """Returns the backend's name."""
        return "atoll"

    getBackendName = _get_backend_name = name
    """The same as `name`. torch's C++ calls the camel-case methods."""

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

    # --- internals --------------------------------------------------------------------------------

    def _leave(self, why: str, *, fault: errors.AtollError | None = None) -> None:
        if self._fixed is not None:
            self._fixed.close(why, fault=fault)
            if self._finalizer is not None:
                self._finalizer.detach()
            self._queue.close()
            self._queue = CallQueue()
