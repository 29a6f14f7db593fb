"""SparseLoCo's passes for a residual on an accelerator, bit-identical to the core's.

The accelerator picks the top k of each chunk, and only those cross the bus. The core quantizes
them, because its sums have a fixed order. Received payloads cross the bus still encoded.

Thread: one at a time. Kernels run on the current stream.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from atoll import _core
from atoll.accelerator.host_memory import pinned
from atoll.accelerator.kernels import sparse as kernels
from atoll.accelerator.launches import launch

if TYPE_CHECKING:
    from atoll.methods.sparse import Bytes, Section, SparseLayout


class SparsePasses:
    """Implements `encode` and `add_payload` of `atoll.methods.sparse` for one layout."""

    def __init__(self, layout: SparseLayout, device: torch.device) -> None:
        pin = device.type == "cuda"
        self._places = pinned(layout.entries, dtype=torch.int16, on=pin)
        self._values = pinned(layout.entries, dtype=torch.float32, on=pin)
        self._first_entry: dict[int, int] = {}  # a section's first entry, by its first byte
        entries = 0
        for part in layout.parts:
            self._first_entry[part.begin] = entries
            entries += part.entries

    def encode(self, e: torch.Tensor, layout: SparseLayout) -> Bytes:
        places, values = (
            torch.empty_like(x, device=e.device) for x in (self._places, self._values)
        )
        for part in layout.parts:
            _start(kernels.pick, e, part, layout.k, places, values, self._first_entry[part.begin])
        self._places.copy_(places)
        self._values.copy_(values)
        payload = np.empty(layout.payload_bytes, dtype=np.uint8)

        def pack(part: Section) -> None:
            at, out = self._first_entry[part.begin], payload[part.begin :]
            _core.pack_sparse(self._places[at:], self._values[at:], part.entries, out)

        layout.map_sections(pack)
        return payload

    def add_payload(
        self, total: torch.Tensor, payload: Bytes, layout: SparseLayout, factor: float
    ) -> None:
        on_device = torch.from_numpy(payload).to(total.device)
        padded_k = 1 << (layout.k - 1).bit_length()
        for part in layout.parts:
            section = on_device, part.begin, part.entries, factor
            _start(kernels.add, total, part, layout.k, *section, padded_k=padded_k, num_warps=1)


def _start(
    kernel: Any, vector: torch.Tensor, part: Section, k: int, *more: Any, **fixed: Any
) -> None:
    """Starts a program for each chunk of a tensor."""
    grid = part.grid
    matrix = vector[grid.begin :], grid.rows, grid.columns
    launch(kernel, grid.chunks, vector.device, *matrix, *more, k=k, width=grid.width, **fixed)
