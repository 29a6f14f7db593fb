"""Fetches the replicas' state from the replicas that keep training (`atoll.replicas.offer`).

Thread: the user's, and one of its own that does the work.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

import torch

from atoll import errors
from atoll.accelerator import host_memory
from atoll.state.fetch import ChunkFetch
from atoll.state.manifest import Manifest, TensorEntry, decode
from atoll.state.transfer import Fetched, Transfer, manifests, put_here

if TYPE_CHECKING:
    from atoll.collectives.in_flight import Collectives
    from atoll.membership.messages import PeerId
    from atoll.state.standing import Standing

logger = logging.getLogger(__name__)

_LOOK_S = 0.01
"""The interval at which members are asked for further tensors."""

_PART_BYTES = 64 << 20
"""`progress` advances after this many bytes, or after one larger tensor."""


@dataclass(slots=True, kw_only=True)
class FetchedState:
    """Holds the part of a state that has arrived: the first tensors of `manifest`."""

    manifest: Manifest
    tensors: list[torch.Tensor] = field(default_factory=list)
    bytes_from: Counter[PeerId] = field(default_factory=Counter)
    kept_bytes: int = 0
    corrupt: int = 0

    @property
    def is_whole(self) -> bool:
        return len(self.tensors) == int(self.manifest.values["state"]["count"])

    @property
    def progress(self) -> tuple[int, int]:
        """The revision at which the step after this state began, and the tensors that are here."""
        return int(self.manifest.values["state"]["began"]), len(self.tensors)


class StateFetch:
    """A thread that fetches the state from before step `began`, or a later one. `progress`: as that
    of what was fetched."""

    def __init__(
        self,
        ops: Collectives,
        standing: Standing,
        check: Callable[[Manifest], None],
        rooms: Mapping[str, torch.Tensor],
        began: int,
        end: float,
    ) -> None:
        """check: raises MismatchError for what is not this job's. rooms: memory for some of the
        tensors, by name, for memory that was never touched costs more than a copy. end:
        time.monotonic() of the latest end."""
        self._ops, self._standing, self._check = ops, standing, check
        self._rooms, self._began, self._end = rooms, began, end
        self.progress = began, 0
        self._stopped = threading.Event()
        self._found: FetchedState | None = None
        self._fault: errors.AtollError | None = None
        self._thread = threading.Thread(target=self._run, name="atoll-state", daemon=True)
        self._thread.start()

    def taken(self) -> FetchedState | None:
        """Returns the state once it is complete, else None. Raises the transfer's error."""
        if self._fault is not None:
            raise self._fault
        return self._found

    def stop(self) -> None:
        """Returns when the thread does nothing any more."""
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        began_s, found = time.monotonic(), None
        try:
            while found is None or not found.is_whole:
                if self._stopped.is_set():
                    return
                if time.monotonic() > self._end:
                    raise errors.StateUnavailable("no member served the state in time")
                found = self._more(found)
                if found is not None:
                    self.progress = found.progress
        except errors.AtollError as error:
            self._fault = error
            return
        fetched = Fetched(
            manifest=found.manifest,
            encoded=b"",
            bytes_from=dict(found.bytes_from),
            kept_bytes=found.kept_bytes,
            chunks=(),
            corrupt=found.corrupt,
            seconds=time.monotonic() - began_s,
        )
        logger.info("shared state: %s", fetched)
        self._standing.observe(fetched)
        self._found = found

    def _more(self, before: FetchedState | None) -> FetchedState | None:
        """Fetches the tensors that follow `before`, or waits a moment."""
        served = manifests(self._ops, self._standing.holders, None, self._end)
        found = {peer: decode(data) for peer, data in served.items()}
        enough = [manifest for manifest in found.values() if self._is_enough(manifest)]
        # Members that have heard of this peer in different steps serve different states.
        same = [
            m for m in enough if before and m.values["state"] == before.manifest.values["state"]
        ]
        best = max(same or enough, key=lambda manifest: len(manifest.tensors), default=None)
        if best is None:
            self._stopped.wait(_LOOK_S)
            return before
        self._check(best)
        if before is None or before.manifest.values["state"] != best.values["state"]:
            before = FetchedState(manifest=best)  # another one, when the one before was given up
        begin = end = len(before.tensors)
        size = 0
        while end < len(best.tensors) and size < _PART_BYTES:
            size += best.tensors[end].nbytes
            end += 1
        part = best.tensors[begin:end]
        if not part:
            self._stopped.wait(_LOOK_S)
            return before
        holders = [
            peer
            for peer, manifest in found.items()
            if manifest.op_number == best.op_number and manifest.tensors[begin:end] == part
        ]
        targets = [self._room(entry) for entry in part]
        chunks = ChunkFetch(
            Manifest(op_number=best.op_number, values={}, tensors=part),
            holders,
            partial(put_here, [], targets),
        )
        first = 1 + begin  # behind the manifest
        if Transfer(self._ops, chunks, targets, best.op_number, self._end, first=first).run():
            before.manifest = best
            before.tensors += targets
            before.bytes_from.update(chunks.tally.bytes_from)
            before.kept_bytes += chunks.tally.kept_bytes
            before.corrupt += chunks.tally.corrupt
        return before

    def _room(self, entry: TensorEntry) -> torch.Tensor:
        room = self._rooms.get(entry.name)
        if room is not None and room.numel() == entry.nbytes:
            return room
        return host_memory.zeros(entry.nbytes, dtype=torch.uint8)

    def _is_enough(self, manifest: Manifest) -> bool:
        copy = manifest.values.get("state")
        return isinstance(copy, dict) and int(copy.get("began", -1)) >= self._began
