"""What a launcher knows of the job's newest checkpoint before any of its scripts has started.

It looks only at folders, because a bucket is rarely one site's own and its driver loads slowly.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Mapping

from atoll.control.membership.events import CoordinatorSnapshot
from atoll.control.monitoring.overview import for_another_run
from atoll.control.store.memory import MemoryStore
from atoll.errors import AtollError
from atoll.storage.checkpoint import catalog, marks, other_sites, rollbacks
from atoll.storage.checkpoint.storage import Storage, open_storage


def local_root(location: str) -> Storage | None:
    is_folder = bool(location) and "://" not in location.removeprefix("file://")
    return open_storage(location) if is_folder else None


def newest_rank(root: Storage | None) -> int:
    """Returns the `rollbacks.rank_of` the newest checkpoint there, or 0."""
    with contextlib.suppress(OSError, AtollError):
        if root is not None and (entries := root.folders()):
            found = catalog.survey(root.url)
            rounds = (one.key[0] if one.is_sound else one.whole_before for one in found)
            return rollbacks.rank_of(rollbacks.generation(*entries), max(rounds, default=0))
    return 0


class HostMemory(MemoryStore):
    """The store of a hosting launcher that was given none. It keeps two things beside the local
    checkpoints: which other sites have stored a later round than this launcher's islands, and the
    history of the status page."""

    def __init__(self, root: Storage, own: Collection[str]) -> None:
        super().__init__()
        self._root, self._own = root, own
        self._has_checkpoint = False
        self.elsewhere: Mapping[str, int] = other_sites.stored_elsewhere(root)

    async def save(self, snapshot: CoordinatorSnapshot) -> None:
        await super().save(snapshot)
        self._has_checkpoint = bool(snapshot.stored)
        stored = snapshot.stored if snapshot.training == 1 else {}
        here = max((rank for name, rank in stored.items() if name in self._own), default=0)
        elsewhere = {name: rank for name, rank in stored.items() if rank > here}
        if elsewhere != self.elsewhere:
            self.elsewhere = elsewhere
            with contextlib.suppress(OSError):  # The islands report a disk that fails.
                # This waits for the disk, which is busy with the local checkpoint just now.
                await asyncio.to_thread(other_sites.note_stored_elsewhere, self._root, elsewhere)

    async def keep(self, history: str) -> None:
        await super().keep(history)
        if self._has_checkpoint:
            with contextlib.suppress(OSError):
                data = for_another_run(history).encode()
                await asyncio.to_thread(self._root.put_mark, marks.HISTORY, data)

    async def kept(self) -> str:
        history = await super().kept()
        with contextlib.suppress(OSError, UnicodeError):
            if not history and self._root.names():  # Without a checkpoint, the job begins anew.
                return self._root.mark(marks.HISTORY).decode()
        return history
