"""Serves a member's own objects beside the shared state, for joiners to start from.

The shared state is equal on all members, so a joiner fetches it from all at once. What is here
comes from one member, and lies in several places behind the shared state's buffers:

    shared manifest, shared tensors ...,
    size of the own manifest (8 bytes), own manifest, own data,
    and these three for every further place

Thread: any for `Beside`, the user's for `fetch_from`.
"""

from __future__ import annotations

import struct
import threading
import time
from typing import TYPE_CHECKING, Any, Protocol

from atoll import errors
from atoll.accelerator import host_memory
from atoll.state.fetch import Chunk, ChunkFetch
from atoll.state.latecomers import HOLDER_FAULTS
from atoll.state.manifest import (
    MAX_MANIFEST_BYTES,
    Manifest,
    bytes_of,
    decode,
    describe,
    encode,
)
from atoll.state.transfer import Transfer, left

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import torch

    from atoll import _core
    from atoll.collectives.in_flight import Collectives
    from atoll.membership.messages import PeerId

_SIZE = struct.Struct("<Q")
_HEAD = ("size", "manifest")
"""This header precedes the data."""

_BUFFERS = len(_HEAD) + 1

PLACES = 2
"""Kept objects (`atoll.methods.keeping.following`) alternate between the first two places, so that
writing one leaves the other intact. Other users take the places behind them."""

_EMPTY = {"empty": True}
"""Values of a place with nothing in it, before one that has something."""


class Publisher(Protocol):
    """An engine, or what stands before it."""

    def publish(
        self,
        op_number: int,
        buffers: Sequence[tuple[torch.Tensor, int]],
        keep_alive: Any,
        keeps_former: bool = True,
    ) -> None: ...
    def drop_unread(self) -> None: ...
    def withheld(self) -> int: ...


class Beside:
    """Publishes a shared state and what is beside it, whichever of them is new."""

    def __init__(self, engine: Callable[[], _core.Engine]) -> None:
        self._engine = engine
        self._lock = threading.Lock()
        self._shared: tuple[int, Sequence[tuple[torch.Tensor, int]], Any] | None = None
        self._keeps_former = True
        self._own: list[list[torch.Tensor]] = []

    def publish(
        self,
        op_number: int,
        buffers: Sequence[tuple[torch.Tensor, int]],
        keep_alive: Any,
        keeps_former: bool = True,
    ) -> None:
        """Publishes a new revision of the shared state, like `Engine.publish`."""
        with self._lock:
            self._shared = op_number, buffers, keep_alive
            self._keeps_former = keeps_former
            self._publish()

    def put(self, place: int, values: dict[str, Any], data: torch.Tensor) -> None:
        """This is served in that place from now on. values: JSON. data: [n] uint8, on the
        host, which nobody writes to any more."""

        buffers = _buffers(values, data)
        with self._lock:
            missing = range(len(self._own), max(PLACES, place + 1))
            self._own += [_buffers(_EMPTY, data[:0]) for _ in missing]
            self._own[place] = buffers
            if self._shared is not None:
                self._publish()

    def clear(self, place: int) -> None:
        """There is nothing in that place any more; others hear of it with the next `put`."""
        with self._lock:
            if place < len(self._own):
                self._own[place] = _buffers(_EMPTY, self._own[place][2][:0])

    def drop_unread(self) -> None:
        """Lets go of former revisions that nobody reads any more."""
        self._engine().drop_unread()

    def withheld(self) -> int:
        """Returns how often others have asked for tensors that were published without their
        bytes."""
        return self._engine().stats().withheld

    def unpublish(self) -> None:
        """Nothing is served before the next `publish`."""
        with self._lock:
            self._shared = None
            self._engine().unpublish()

    def _publish(self) -> None:
        assert self._shared is not None
        op_number, buffers, keep_alive = self._shared
        held = list(self._own)
        own = [(buffer, buffer.numel()) for place in held for buffer in place]
        self._engine().publish(op_number, [*buffers, *own], (*keep_alive, held), self._keeps_former)


def _buffers(values: dict[str, Any], data: torch.Tensor) -> list[torch.Tensor]:
    import torch

    data = data if data.numel() else torch.zeros(1, dtype=torch.uint8, device="cpu")
    manifest = encode(
        Manifest(op_number=0, values=values, tensors=(describe("own", bytes_of(data)),))
    )
    size = torch.frombuffer(bytearray(_SIZE.pack(len(manifest))), dtype=torch.uint8)
    header = torch.frombuffer(bytearray(manifest), dtype=torch.uint8)
    return [size, header, data]


def fetch_from(
    collectives: Collectives,
    holder: PeerId,
    *,
    after: int,
    place: int,
    wanted: Callable[[dict[str, Any]], bool],
    most_bytes: int,
    end: float,
) -> tuple[dict[str, Any], torch.Tensor] | None:
    """Returns what a member serves beside its shared state: the values, and the data on the host.

    after: buffers of the shared state. place: where it lies behind them. wanted: whether these
    values are what is waited for. None: it serves nothing now, or something else, or is gone.
    Raises MismatchError when the data are more than `most_bytes`, and what ended the session.
    """
    import torch

    after += _BUFFERS * place
    found = _manifest(collectives, holder, after, end)
    if found is None or found[1].values == _EMPTY or not wanted(found[1].values):
        return None
    manifest = found[1]
    nbytes = sum(entry.nbytes for entry in manifest.tensors)
    if len(manifest.tensors) != 1 or nbytes > most_bytes:
        raise errors.MismatchError(
            f"a member keeps {nbytes} bytes beside the shared state, more than {most_bytes}"
        )
    target = host_memory.zeros(nbytes, dtype=torch.uint8)
    here: set[Chunk] = set()
    while found is not None and found[1] == manifest:
        chunk_fetch = ChunkFetch(manifest, [holder], here.__contains__)
        transfer = Transfer(
            collectives, chunk_fetch, [target], found[0], end, first=after + len(_HEAD)
        )
        if transfer.run():
            return manifest.values, target
        if time.monotonic() > end:
            return None
        # A new revision of the shared state moves what is beside it under that number.
        here.update(chunk_fetch.tally.fetched)
        found = _manifest(collectives, holder, after, end)
    return None


def look(
    collectives: Collectives, holder: PeerId, *, after: int, place: int, end: float
) -> dict[str, Any]:
    """The values of what a member serves in this place; empty when there is nothing. Raises what
    ended the session."""
    found = _manifest(collectives, holder, after + _BUFFERS * place, end)
    return {} if found is None else found[1].values


def _manifest(
    collectives: Collectives, holder: PeerId, after: int, end: float
) -> tuple[int, Manifest] | None:
    """(revision of the shared state that it is beside, manifest)."""
    import torch

    def read(buffer: int, nbytes: int, op_number: int | None) -> tuple[int, bytes]:
        target = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        handle = collectives.fetch(
            holder,
            op_number=op_number,
            buffer=buffer,
            offset=0,
            target=target,
            timeout_s=left(end),
        )
        return handle.wait().op_number, target.numpy().tobytes()

    try:
        op_number, _ = read(0, 1, None)
        _, size = read(after, _SIZE.size, op_number)
        nbytes = min(_SIZE.unpack(size)[0], MAX_MANIFEST_BYTES)
        return op_number, decode(read(after + 1, nbytes, op_number)[1])
    except (*HOLDER_FAULTS, ValueError):  # the latter when it has changed between two requests
        return None
