"""Memory of the host from and to which an accelerator copies by itself.

torch's own (`pin_memory=True`) takes the next power of two: 8 GiB for 4.1. Thread: any.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
from functools import partial
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch


def pinned(*shape: int, dtype: torch.dtype, on: bool = True) -> torch.Tensor:
    """Returns zeros in pinned memory, rounded up to a page. on: False for ordinary memory."""
    import torch

    nbytes = math.prod(shape) * dtype.itemsize
    if not on or nbytes == 0:
        return torch.zeros(shape, dtype=dtype, device="cpu")
    pages = Pages(-1, nbytes, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # Large pages pin faster, where the kernel has them.
        pages.madvise(mmap.MADV_HUGEPAGE)
    return pages.tensor(pin=True).view(dtype).view(shape)


class Pages(mmap.mmap):
    """Mapped memory that is unpinned before it is unmapped."""

    _pinned_by: int | None = None

    def tensor(self, *, pin: bool) -> torch.Tensor:
        """Returns the memory as uint8. Raises RuntimeError if the accelerator refuses to pin it."""
        import torch

        flat = torch.frombuffer(self, dtype=torch.uint8)
        if pin:
            # A forked data loader would get a copy of all pinned pages at once.
            self.madvise(mmap.MADV_DONTFORK)
            runtime: Any = torch.cuda.cudart
            torch.cuda.check_error(runtime().cudaHostRegister(flat.data_ptr(), flat.nbytes, 0))
            self._unpin = partial(runtime().cudaHostUnregister, flat.data_ptr())
            self._pinned_by = os.getpid()
        return flat

    def __del__(self) -> None:
        if self._pinned_by == os.getpid():
            self._unpin()
