"""Shares out a host's memory and disk among the large buffers of a method.

The outer state comes first, and followers may get what is left of the memory. All other copies are
in files, whose pages the kernel keeps in memory while it has room. The files have no names, so they
end with their process. A copy for which training waits borrows memory instead, if it is small or if
a file would be slow.

Thread: any.
"""

from __future__ import annotations

import contextlib
import logging
import math
import mmap
import os
import shutil
import tempfile
import threading
import time
import weakref
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.system.accelerator import host_memory
from atoll.system.machine import memory_bytes
from atoll.transport.state.lease import Lease

if TYPE_CHECKING:
    import torch

    from atoll.system.config import SessionSettings

logger = logging.getLogger(__name__)

USABLE = 0.9
"""The rest of the memory is left to the script and the kernel."""
SMALL_BYTES = 1 << 20
"""Smaller buffers come from memory, and are not counted."""
_QUICK_BYTES = 1 << 30
"""Memory that is used again fills three times as fast as a new file. A process may borrow this much
for a copy on any host."""
_QUICK_BYTES_PER_S, _TRIAL_BYTES = 2e9, 64 << 20
"""At this rate, checkpoints of 8 B parameters in eight processes stall training for 8 s in 600. A
file system without huge pages stays below it, which the first bytes of a file show."""
_UNWRITTEN = 0.15
"""Linux slows a writer down to the disk's speed once this part of the available memory is dirty."""


class HostBudget:
    """One peer's even share of its host."""

    def __init__(self, settings: SessionSettings, needed_bytes: int, siblings: int = 1) -> None:
        """`needed_bytes` is the most that this peer's outer state takes. Its process runs so many
        `siblings`."""
        self._peers = siblings * int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
        self._needed_bytes = needed_bytes
        places = (settings.checkpoint_folder, settings.log_dir, tempfile.gettempdir())
        self._folder = next(Path(one) for one in places if one and "://" not in str(one))
        self._granted: Counter[str] = Counter()  # by use
        self._lock = threading.RLock()  # A grant can end while this thread holds it.
        self._has_warned = False

    def grant(self, nbytes: int, use: str = "copies", most_bytes: float = math.inf) -> Lease | None:
        """Reserves memory for as long as the result lives. Returns None if the host has no room,
        or if this `use` would hold more than `most_bytes`."""
        if nbytes < SMALL_BYTES:
            return Lease()
        total, available = memory_bytes()
        with self._lock:
            room = USABLE * total / self._peers - self._needed_bytes - self._granted.total()
            # The script, or another program, may have taken more than its tenth.
            if nbytes > min(room, USABLE * available / self._peers):
                return None
            if self._granted[use] + nbytes > most_bytes:
                return None
            self._granted[use] += nbytes
        weakref.finalize(grant := Lease(), self._end_grant, nbytes, use)
        return grant

    def zeros(self, nbytes: int, *, is_awaited: bool = False) -> torch.Tensor:
        """Returns uint8 [nbytes] for a copy that the job cannot do without. If it `is_awaited`,
        training stands still while it is filled."""
        if is_awaited and (data := self.quick_file(nbytes)) is not None:
            return data
        if (is_awaited or nbytes < SMALL_BYTES) and (data := self._memory(nbytes)) is not None:
            return data
        try:
            return self._file(nbytes)
        except OSError as error:
            if (data := self._memory(nbytes)) is not None:
                return data
            if not self._has_warned:
                logger.warning(
                    "cannot keep a copy of %d bytes in %s (%s), so it takes memory, which may "
                    "run out; make room there, or set ATOLL_CHECKPOINT_FOLDER",
                    *(nbytes, self._folder, error.strerror),
                )
            self._has_warned = True
            return _in_memory(nbytes)

    def spare_zeros(self, nbytes: int) -> torch.Tensor | None:
        """Works like `zeros` for a convenience. Returns None if the memory is short, and so is
        the disk."""
        data = self._spare_file(nbytes) if nbytes >= SMALL_BYTES else None
        return self._memory(nbytes) if data is None else data

    def quick_file(self, nbytes: int) -> torch.Tensor | None:
        """Returns a file for a large copy, unless it would be slow to fill."""
        suits = _QUICK_BYTES < nbytes < _UNWRITTEN * memory_bytes()[1] / self._peers
        if not suits or (data := self._spare_file(nbytes)) is None:
            return None
        trial, began_s = data[:_TRIAL_BYTES].numpy(), time.monotonic()
        trial.fill(0)
        return data if (time.monotonic() - began_s) * _QUICK_BYTES_PER_S < len(trial) else None

    def _spare_file(self, nbytes: int) -> torch.Tensor | None:
        """Returns None unless it leaves room for a checkpoint, which is about the need's size."""
        least_bytes = self._peers * self._needed_bytes
        with contextlib.suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            if shutil.disk_usage(self._folder).free > least_bytes + nbytes:
                data = self._file(nbytes)
                # The host's other processes may have made theirs meanwhile.
                return data if shutil.disk_usage(self._folder).free > least_bytes else None
        return None

    def _end_grant(self, nbytes: int, use: str) -> None:
        with self._lock:
            self._granted[use] -= nbytes

    def _memory(self, nbytes: int) -> torch.Tensor | None:
        if (grant := self.grant(nbytes)) is None:
            return None
        data = _in_memory(nbytes)
        weakref.finalize(data.untyped_storage(), bool, grant)
        return data

    def _file(self, nbytes: int) -> torch.Tensor:
        import torch

        self._folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=self._folder) as file:
            # A write to a page for which the disk has no room would raise SIGBUS.
            os.posix_fallocate(file.fileno(), 0, nbytes)
            pages = mmap.mmap(file.fileno(), nbytes)
        with contextlib.suppress(OSError):  # Not every kernel has huge pages.
            pages.madvise(mmap.MADV_HUGEPAGE)
        return torch.frombuffer(pages, dtype=torch.uint8)


class ReusableBuffer:
    """Memory for one copy after another, because faulting in new pages costs more than the copy.
    Between two uses the kernel may take it back."""

    def __init__(self, budget: HostBudget | None = None) -> None:
        """With a `budget`, a copy goes to a file if the last one is still in use, if a file is
        quick, or if the host has no room."""
        self._budget = budget
        self._unused: torch.Tensor | None = None
        self._is_lent = False

    def take(self, nbytes: int, lease: Lease) -> torch.Tensor:
        """Returns uint8 [nbytes] with any content. It is void once the `lease` has ended."""
        is_lent, budget = self._is_lent, self._budget
        data: torch.Tensor | None = None
        grant: Lease | None = None
        if not is_lent:
            data, self._unused = self._unused, None
        if budget is not None and (file := budget.quick_file(nbytes)) is not None:
            return file
        if budget is not None and (is_lent or not (grant := budget.grant(nbytes))):
            return budget.zeros(nbytes)
        if data is None or data.numel() < nbytes:
            data = _in_memory(nbytes)
        if not is_lent:
            self._is_lent = True
            weakref.finalize(lease, self._take_back, data, grant).atexit = False
        return data[:nbytes]

    def _take_back(self, data: torch.Tensor, grant: Lease | None) -> None:
        host_memory.release(data)
        self._unused, self._is_lent = data, False


def _in_memory(nbytes: int) -> torch.Tensor:
    import torch

    return host_memory.zeros(nbytes, dtype=torch.uint8)
