"""A replica serves the state to members that have not got it yet, while it trains on.

There are two things under one revision: where the job stands, which a newcomer needs to take part
in the running step; and the state, which it needs for work of its own. The state is served from
where it lies, for forward and backward only read it. What newcomers have not got when a step is
about to change it is copied first.

Thread: the user's.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import torch

from atoll.accelerator.host_memory import copied, host_bytes
from atoll.replicas.position import EVERYTHING, received
from atoll.state.lease import Lease
from atoll.state.manifest import Manifest, TensorEntry, bytes_of, describe, encode

if TYPE_CHECKING:
    from atoll import _core
    from atoll.membership.messages import PeerId

_PART_BYTES = 256 << 20
"""The served state grows by this many bytes at a time, while the rest is hashed."""

_SENDING_S = 0.1
"""The longest that a step waits for chunks that are being sent. A late chunk arrives with a wrong
hash, and is asked for again."""


class Offer:
    """Serves one replica's state. Hashes and holds nothing while everybody has the state."""

    def __init__(self, engine: Callable[[], _core.Engine]) -> None:
        self._engine = engine
        self._lock = threading.Lock()
        self._place: tuple[int, Mapping[str, Any]] | None = None
        self._state: _State | None = None
        self._for: frozenset[PeerId] = frozenset()
        self._leases: list[threading.Event] = []

    @property
    def has_place(self) -> bool:
        """Whether `place` has been called since everybody had the state."""
        return self._place is not None

    @property
    def began(self) -> int | None:
        """The revision at which the step after the served state began, if a state is served."""
        return None if self._state is None else int(self._state.values["began"])

    def suffices(self, missing: frozenset[PeerId]) -> bool:
        """Whether what is served is the state of a step that they have all taken part in."""
        is_spoilt = self._state is not None and self._state.is_spoilt
        return missing <= self._for and not is_spoilt

    def show(
        self,
        missing: frozenset[PeerId],
        values: Mapping[str, Any],
        tensors: Mapping[str, torch.Tensor],
    ) -> None:
        """Serves these tensors to these members; nobody writes to them before `settle`. values:
        JSON that belongs to them, `began` among it."""
        self._stop()
        self._for |= missing
        state = _State(values, tensors)
        with self._lock:
            self._state = state
        state.begin(lambda: self._more(state))

    def place(self, op_number: int, values: Mapping[str, Any]) -> None:
        """Serves this under that revision, and the state beside it. values: JSON."""
        with self._lock:
            if self._place is None or self._place[0] != op_number:
                self._place = op_number, values
                self._publish()

    def settle(self, notes: Iterable[int]) -> None:
        """Copies what joiners still need, before the optimizer overwrites it. `notes` are the
        joiners' last notes (`position.received`)."""
        state = self._state
        if state is None or not state.is_live:
            return
        began = int(state.values["began"])
        if not state.keep(min((received(note, began) for note in notes), default=EVERYTHING)):
            return  # nobody asks for any of it
        with self._lock:
            leases, self._leases = self._leases, []
            if self._place is not None:
                self._publish()
        end = time.monotonic() + _SENDING_S
        for lease in leases:
            lease.wait(max(0.0, end - time.monotonic()))

    def close(self) -> None:
        """Stops serving, and frees the copies."""
        if self._place is None and self._state is None:
            return
        self._stop()
        with self._lock:
            self._place = self._state = None
            self._leases.clear()
            self._engine().unpublish()
        self._for = frozenset()

    # --- within -----------------------------------------------------------------------------------

    def _stop(self) -> None:
        if self._state is not None:
            self._state.stop()

    def _more(self, state: _State) -> None:
        """Publishes the tensors hashed so far. The state's thread calls it."""
        with self._lock:
            if state is self._state and self._place is not None:
                self._publish()

    def _publish(self) -> None:
        assert self._place is not None
        op_number, values = self._place
        state = self._state
        served = [] if state is None else list(state.served)
        manifest = Manifest(
            op_number=op_number,
            values={**values, "state": None if state is None else state.values},
            tensors=tuple(entry for entry, _ in served),
        )
        header = torch.frombuffer(bytearray(encode(manifest)), dtype=torch.uint8)
        buffers = [header, *(buffer for _, buffer in served)]
        places = [(each, each.numel()) for each in buffers]
        token, returned = Lease(), threading.Event()
        weakref.finalize(token, returned.set)
        self._leases.append(returned)
        self._engine().publish(op_number, places, (buffers, token))


class _State:
    """The state after one step. `served`: of its tensors, what is hashed. `is_live`: it is the very
    memory that is trained in. `is_spoilt`: somebody has written to the rest, as programs do that
    evaluate averaged weights in the model's place."""

    def __init__(self, values: Mapping[str, Any], tensors: Mapping[str, torch.Tensor]) -> None:
        self.values = {**values, "count": len(tensors)}
        self.served: list[tuple[TensorEntry, torch.Tensor]] = []
        self.is_live, self.is_spoilt = True, False
        self._tensors = tensors
        self._ends = [_ends(tensor) for tensor in tensors.values()]
        self._in_place: set[str] = set()
        self._given_up = False
        self._thread: threading.Thread | None = None
        # What the optimizer has done to them last may still be under way on an accelerator.
        devices = {tensor.device for tensor in tensors.values() if tensor.device.type != "cpu"}
        self._written = [torch.accelerator.current_stream(d).record_event() for d in devices]

    def begin(self, more: Callable[[], None]) -> None:
        """more: called by the thread when there is more to serve."""
        self._thread = threading.Thread(
            target=self._run, args=(more,), name="atoll-state", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        """Returns when the thread reads the tensors no more."""
        self._given_up = True
        if self._thread is not None:
            self._thread.join()

    def keep(self, first: int) -> int:
        """Copies the tensors from this one on, for nobody needs those before; returns how many they
        are."""
        if self._thread is not None:
            self._thread.join()
        self.is_live = False
        for index in range(first, len(self.served)):
            entry, buffer = self.served[index]
            if entry.name in self._in_place:
                self.served[index] = entry, copied(buffer)
        return max(0, int(self.values["count"]) - first)

    def _run(self, more: Callable[[], None]) -> None:
        for event in self._written:
            event.synchronize()
        told, done = 0, 0
        for (name, tensor), ends in zip(self._tensors.items(), self._ends, strict=True):
            if self._given_up:
                return
            data = host_bytes(tensor)
            entry = describe(name, bytes_of(data))
            if _ends(data.view(tensor.dtype)) != ends:
                self.is_spoilt = True
                return
            if data.data_ptr() == tensor.data_ptr():  # of an accelerator's it is a copy
                self._in_place.add(name)
            self.served.append((entry, data))
            done += data.numel()
            if done >= told + _PART_BYTES:
                told = done
                more()
        self._tensors = {}
        more()


def _ends(tensor: torch.Tensor) -> bytes:
    """The first and the last element."""
    flat = tensor.detach().reshape(-1)
    both = flat[:: max(1, flat.numel() - 1)] if flat.numel() else flat
    return both.cpu().contiguous().view(torch.uint8).numpy().tobytes()
