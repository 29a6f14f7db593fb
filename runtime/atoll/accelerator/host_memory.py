"""Large buffers in the host's memory, and copies into them.

torch's own pinned memory (`pin_memory=True`) takes the next power of two: 8 GiB for 4.1. Its
ordinary memory comes in small pages, whose first use costs more than a copy. Thread: any.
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

_LARGE_BYTES = 2 << 20
"""The size of a large page; smaller buffers gain nothing from this module."""
_STAGED_BYTES = 64 << 20


def pinned(*shape: int, dtype: torch.dtype, on: bool = True) -> torch.Tensor:
    """Returns zeros in pinned memory, rounded up to a page. on: False for ordinary memory, which
    is written once, so that no exchange waits for its pages."""
    return _mapped(shape, dtype, pin=True) if on else zeros(*shape, dtype=dtype).zero_()


def zeros(*shape: int, dtype: torch.dtype) -> torch.Tensor:
    """Returns zeros in ordinary memory; large ones take it only when they are written."""
    return _mapped(shape, dtype, pin=False)


def _mapped(shape: tuple[int, ...], dtype: torch.dtype, *, pin: bool) -> torch.Tensor:
    import torch

    nbytes = math.prod(shape) * dtype.itemsize
    if nbytes < (1 if pin else _LARGE_BYTES):
        return torch.zeros(shape, dtype=dtype, device="cpu")
    pages = Pages(-1, nbytes, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # Not every kernel has large pages.
        pages.madvise(mmap.MADV_HUGEPAGE)
    return pages.tensor(pin=pin).view(dtype).view(shape)


def copied(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a contiguous copy on the host, of the tensor as the current stream leaves it.

    `Tensor.cpu()` takes seconds for gigabytes, and can hold up the training thread for as long.
    This goes through a small pinned buffer instead, in a stream of its own.
    """
    import torch

    tensor, copy = tensor.detach(), zeros(*tensor.shape, dtype=tensor.dtype)
    if not tensor.is_cuda or tensor.nbytes < _LARGE_BYTES:
        return copy.copy_(tensor)
    source, target = (one.contiguous().view(-1).view(torch.uint8) for one in (tensor, copy))
    staged = torch.empty(_STAGED_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)
    stream = torch.Stream(tensor.device)
    stream.wait_stream(torch.accelerator.current_stream(tensor.device))
    with stream:
        for at in range(0, len(source), _STAGED_BYTES):
            part = source[at : at + _STAGED_BYTES]
            target[at : at + _STAGED_BYTES] = staged[: len(part)].copy_(part)
    return copy


def host_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Returns [nbytes] uint8 on the host: of a contiguous host tensor its own memory."""
    import torch

    on_host = copied(tensor) if tensor.is_cuda else tensor.detach().cpu()
    return on_host.contiguous().reshape(-1).view(torch.uint8)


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
