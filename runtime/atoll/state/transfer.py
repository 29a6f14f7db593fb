"""One revision of the shared state from its holders into this peer's memory.

Thread: the user's. The reactor receives, without the interpreter, while this thread verifies what
came before (the digest runs without the interpreter lock); so verifying adds no time as long as
requests are under way.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from atoll import errors
from atoll.state.fetch import Chunk, ChunkFetch, Request
from atoll.state.latecomers import HOLDER_FAULTS, Latecomers, Reached
from atoll.state.manifest import (
    MAX_MANIFEST_BYTES,
    Manifest,
    bytes_of,
    decode,
    digest,
    digest_of_zeros,
    majority,
)

if TYPE_CHECKING:
    import torch

    from atoll.collectives.handle import Handle
    from atoll.collectives.in_flight import Collectives
    from atoll.membership.messages import PeerId

logger = logging.getLogger(__name__)

_REQUEST_TIMEOUT_S = 60.0
"""One chunk of 1 MiB at 140 kbit/s; a slower holder is not asked again."""

_LOOK_S = 0.1
"""A fetch looks for new and for stalled holders at this interval."""

_DRAIN_S = 10.0
"""Aborted requests get this long to end; each ends at once unless the engine hangs."""


class Receiver(Protocol):
    """Defines where a state goes. Called by the user's thread only."""

    def finder(self, targets: list[torch.Tensor]) -> Callable[[Chunk], bool]:
        """Returns what says whether this peer has a chunk, which need not be fetched then, and puts
        it where `adopt` expects it. targets: as `targets` returned them."""

    def catch_up(self, manifest: Manifest, holders: Sequence[PeerId], end: float) -> None:
        """These members have that state, and this peer may have an earlier one: it may bring what
        `finder` finds nearer to theirs, until `end`."""

    def targets(self, manifest: Manifest) -> list[torch.Tensor]:
        """Returns the uint8 tensors to receive into. Raises MismatchError when the manifest is not
        that of the same model and method."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetched:
    """Says what a fetch came to. `chunks`: those that were sent, others were here already."""

    manifest: Manifest
    encoded: bytes
    bytes_from: dict[PeerId, int]
    kept_bytes: int
    chunks: tuple[Chunk, ...]
    corrupt: int
    seconds: float

    @property
    def fetched_bytes(self) -> int:
        return sum(self.bytes_from.values())

    def __str__(self) -> str:
        rate = self.fetched_bytes / max(1e-9, self.seconds)
        gave = sorted((count for count in self.bytes_from.values() if count), reverse=True)
        shares = ", ".join(f"{100 * count / self.fetched_bytes:.0f} %" for count in gave)
        return (
            f"revision {self.manifest.op_number}: fetched {self.fetched_bytes} bytes from "
            f"{len(gave)} holders{f' ({shares})' if len(gave) > 1 else ''} in {self.seconds:.3f}"
            f" s ({rate / 1e6:.0f} MB/s), had {self.kept_bytes} already"
        )


def fetch(
    collectives: Collectives,
    receiver: Receiver,
    holders: frozenset[PeerId],
    *,
    op_number: int | None,
    unless: bytes = b"",
    reached: Reached = frozenset,
    end: float,
) -> Fetched | bytes | None:
    """Fetches one revision (None: any) from these holders into the receiver's targets.

    Returns the manifest's bytes when they equal `unless`, and None when the holders do not serve
    the revision; the targets are then of arbitrary content. reached: holders that there are links
    with now; new ones help. end: time.monotonic() of the latest
    answer. Raises MismatchError, and what ended the session.
    """
    found = manifests(collectives, holders, op_number, end)
    chosen = majority(list(found.values()))
    if chosen is None:
        return None
    manifest = decode(chosen)
    if op_number is not None and manifest.op_number != op_number:
        return None
    if chosen == unless:
        return chosen
    agreeing = [peer for peer, data in found.items() if data == chosen]
    receiver.catch_up(manifest, agreeing, end)
    targets = receiver.targets(manifest)
    have = receiver.finder(targets)
    began = time.monotonic()
    chunk_fetch = ChunkFetch(manifest, agreeing, have)
    late = Latecomers(
        collectives, reached, known=holders, manifest=chosen, op_number=manifest.op_number
    )
    if not Transfer(collectives, chunk_fetch, targets, manifest.op_number, end, late=late).run():
        return None
    return Fetched(
        manifest=manifest,
        encoded=chosen,
        bytes_from=chunk_fetch.tally.bytes_from,
        kept_bytes=chunk_fetch.tally.kept_bytes,
        chunks=tuple(chunk_fetch.tally.fetched),
        corrupt=chunk_fetch.tally.corrupt,
        seconds=time.monotonic() - began,
    )


def put_here(present: list[torch.Tensor], targets: list[torch.Tensor], chunk: Chunk) -> bool:
    """Puts a chunk that is here already, or that is all zeros, where it belongs."""
    if chunk.digest == digest_of_zeros(chunk.length):
        targets[chunk.tensor][chunk.offset : chunk.offset + chunk.length].zero_()
        return True
    if chunk.tensor >= len(present):
        return False
    part = slice(chunk.offset, chunk.offset + chunk.length)
    own = present[chunk.tensor][part]
    if own.numel() != chunk.length or digest(bytes_of(own)) != chunk.digest:
        return False
    targets[chunk.tensor][part].copy_(own)
    return True


def manifests(
    collectives: Collectives, holders: frozenset[PeerId], op_number: int | None, end: float
) -> dict[PeerId, bytes]:
    """Returns what each of these members serves under this revision (None: any), if it does."""
    import torch

    asked = []
    for holder in sorted(holders):
        target = torch.empty(MAX_MANIFEST_BYTES, dtype=torch.uint8, device="cpu")
        handle = collectives.fetch(
            holder, op_number=op_number, buffer=0, offset=0, target=target, timeout_s=left(end)
        )
        asked.append((holder, target, handle))
    found = {}
    for holder, target, handle in asked:
        length = _length(handle)
        if length is None:
            continue
        data = bytes(target[:length].numpy())
        try:
            decode(data)
        except ValueError as error:
            logger.warning("holder %s serves no state: %s", holder.hex()[:8], error)
            continue
        found[holder] = data
    return found


def _length(handle: Handle[torch.Tensor]) -> int | None:
    try:
        return handle.wait().sequence
    except HOLDER_FAULTS:
        return None


def left(end: float) -> float:
    """Seconds that one request may take."""
    return max(0.001, min(_REQUEST_TIMEOUT_S, end - time.monotonic()))


class Transfer:
    """Drives a ChunkFetch to its end. Nothing is under way any more when `run` returns."""

    def __init__(
        self,
        collectives: Collectives,
        chunk_fetch: ChunkFetch,
        targets: list[torch.Tensor],
        op_number: int,
        end: float,
        *,
        first: int = 1,
        late: Latecomers | None = None,
    ) -> None:
        """first: the holders' buffer that has the manifest's first tensor. late: holders that may
        yet come."""
        self._collectives = collectives
        self._fetch = chunk_fetch
        self._targets = targets
        self._op_number = op_number
        self._end = end
        self._first = first
        self._late = late
        self._looked_at = time.monotonic()
        self._under_way: dict[Request, Handle[torch.Tensor]] = {}
        # In the order in which they end; filled by the control thread.
        self._over: queue.SimpleQueue[Request] = queue.SimpleQueue()

    def run(self) -> bool:
        """True when every chunk is there and verified."""
        try:
            while True:
                self._welcome()
                for request in self._fetch.take(time.monotonic()):
                    self._send(request)
                if not self._under_way:
                    return self._fetch.complete
                with contextlib.suppress(queue.Empty):
                    self._settle(self._over.get(timeout=_LOOK_S))
                for request in self._fetch.dawdling(time.monotonic()):
                    self._under_way[request].abort()
        finally:
            self._drain()

    def _welcome(self) -> None:
        now = time.monotonic()
        if self._late is not None and now - self._looked_at >= _LOOK_S:
            self._looked_at = now
            for holder in self._late.take(left(self._end)):
                self._fetch.welcome(holder)

    def _send(self, request: Request) -> None:
        chunk = request.chunk
        handle = self._collectives.fetch(
            request.holder,
            op_number=self._op_number,
            buffer=self._first + chunk.tensor,
            offset=chunk.offset,
            target=self._targets[chunk.tensor][chunk.offset : chunk.offset + chunk.length],
            timeout_s=left(self._end),
        )
        self._under_way[request] = handle
        handle.add_done_callback(self._told(request))

    def _told(self, request: Request) -> Callable[[object], None]:
        return lambda _: self._over.put(request)

    def _settle(self, request: Request) -> None:
        handle = self._under_way.pop(request)
        try:
            handle.wait()
        except errors.OpAborted:
            self._fetch.released(request, time.monotonic())
        except HOLDER_FAULTS:
            self._fetch.failed(request)
        else:
            found = digest(bytes_of(handle.target))
            if not self._fetch.arrived(request, found, time.monotonic()):
                logger.warning("holder %s served a corrupt chunk", request.holder.hex()[:8])

    def _drain(self) -> None:
        """Waits after an error until the engine no longer writes into the targets."""
        for handle in self._under_way.values():
            handle.abort()
        give_up = time.monotonic() + _DRAIN_S
        while self._under_way and time.monotonic() < give_up:
            with contextlib.suppress(queue.Empty):
                self._under_way.pop(self._over.get(timeout=_LOOK_S), None)
