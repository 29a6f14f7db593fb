"""Serves a shared state that lies on an accelerator, from where the engine cannot read it.

The engine publishes its manifest, and tensors without a byte. When a peer asks for these, a thread
copies the state to the host and publishes it whole; the peer tries again. Training and exchanges do
not wait for that.

Thread: any.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING

from atoll.accelerator.host_memory import copied
from atoll.errors import AtollError
from atoll.state.manifest import CHUNK_BYTES, chunks, digest_of_zeros

if TYPE_CHECKING:
    import torch

    from atoll.state.beside import Publisher
    from atoll.state.fetch import Chunk

_LOOK_S = 0.05
"""The thread checks for requests at this interval."""
_GRACE_S = 0.5
"""A copy stays the newest revision for this time at least, so that a far peer can begin to fetch
it. From then on the engine keeps it for as long as the peer asks."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Offer:
    """One revision. header: its manifest, on the host. tensors: uint8. lease: keeps these as they
    are."""

    engine: Publisher
    op_number: int
    header: torch.Tensor
    tensors: Sequence[torch.Tensor]
    lease: object
    keeps_former: bool

    def publish(self, there: Sequence[torch.Tensor]) -> None:
        """there: what the engine is to serve of the tensors, on the host."""
        buffers = [self.header, *there]
        self.engine.publish(
            self.op_number,
            [(buffer, buffer.numel()) for buffer in buffers],
            (buffers,),
            self.keeps_former,
        )

    def nothing(self) -> list[torch.Tensor]:
        """Returns an empty buffer for each tensor."""
        return [self.header[:0]] * len(self.tensors)


class Arrival:
    """A state that is received for an accelerator. Chunks that are there already do not come to the
    host."""

    def __init__(self, present: Sequence[torch.Tensor]) -> None:
        """present: what the accelerator has now, uint8 each; not written to before `put`."""
        from atoll.methods.vectors.passes import digests_of

        self._present = present
        self._digests = [digests_of(one) for one in present]
        self._here: dict[int, dict[int, bool]] = {}
        """Says by tensor and offset whether a chunk is here, or else is zeros."""

    def has(self, chunk: Chunk) -> bool:
        """Whether this chunk need not be received."""
        own = self._digests[chunk.tensor]
        is_here = own[chunk.offset // CHUNK_BYTES] == chunk.digest
        if not is_here and chunk.digest != digest_of_zeros(chunk.length):
            return False
        self._here.setdefault(chunk.tensor, {})[chunk.offset] = is_here
        return True

    def put(self, tensor: int, received: torch.Tensor, target: torch.Tensor) -> None:
        """target, on the accelerator = this tensor of the state. received: on the host, but for the
        chunks that did not need to be."""
        known = self._here.get(tensor, {})

        def source(part: tuple[int, int]) -> bool | None:
            return known.get(part[0])

        for which, run in groupby(chunks(target.nbytes), key=source):
            parts = list(run)
            place = slice(parts[0][0], sum(parts[-1]))
            if which is None:
                target[place].copy_(received[place])
            elif which:
                target[place].copy_(self._present[tensor][place])
            else:
                target[place].zero_()


class OnDemand:
    """Publishes each revision, and its tensors when a peer has asked for them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._offer: Offer | None = None
        self._held_until_s = 0.0  # Newer revisions wait until then.
        self._is_published = False
        self._withheld = 0
        self._thread: threading.Thread | None = None

    def offer(self, offer: Offer) -> None:
        """Makes this the state to serve."""
        with self._lock:
            self._offer, self._is_published = offer, False
            self._publish()
            if self._thread is None:
                self._thread = threading.Thread(
                    target=_serve, args=(weakref.ref(self),), name="atoll-serving", daemon=False
                )
                self._thread.start()

    def look(self) -> None:
        """Brings the state to the host if a peer wants it. Newer revisions wait meanwhile, or
        rounds that are shorter than a copy would never let it be served."""
        if self._offer is None:
            return
        is_wanted = self._offer.engine.withheld() != self._withheld
        with self._lock:
            self._publish()
            if not (is_wanted and self._is_published):
                return
            offer, self._held_until_s = self._offer, math.inf
        try:
            offer.publish([copied(one) for one in offer.tensors])
            self._withheld = offer.engine.withheld()
        finally:
            self._held_until_s = time.monotonic() + _GRACE_S

    def _publish(self) -> None:
        if self._offer and not self._is_published and time.monotonic() >= self._held_until_s:
            self._offer.publish(self._offer.nothing())
            self._is_published = True


def _serve(server: weakref.ref[OnDemand]) -> None:
    # A daemon thread would abort the process if the interpreter ended in the middle of a copy.
    while threading.main_thread().is_alive() and (now := server()) is not None:
        try:
            now.look()
        except AtollError:  # the session is over
            return
        del now
        time.sleep(_LOOK_S)
