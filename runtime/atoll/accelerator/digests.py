"""Computes the chunk digests of `atoll.state.manifest` (XXH3-128) on an accelerator.

Thread: any. It runs on the current stream and waits for it.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

import numpy as np

from atoll.accelerator.kernels import digests as kernels
from atoll.accelerator.launches import launch, programs_for
from atoll.state.manifest import CHUNK_BYTES, bytes_of, digest

if TYPE_CHECKING:
    import torch

_SECRET = (
    0xBE4BA423396CFEB8, 0x1CAD21F72C81017C, 0xDB979083E96DD4DE, 0x1F67B3B7A4A44072,
    0x78E5C0CC4EE679CB, 0x2172FFCC7DD05A82, 0x8E2443F7744608B8, 0x4C263A81E69035E0,
    0xCB00C391BB52283C, 0xA32E531B8B65D088, 0x4EF90DA297486471, 0xD8ACDEA946EF1938,
    0x3F349CE33F76FAA8, 0x1D4F0BC7C7BBDCF9, 0x3159B4CD4BE0518A, 0x647378D9C97E9FC8,
    0xC3EBD33483ACC5EA, 0xEB6313FAFFA081C5, 0x49DAF0B751DD0D17, 0x9E68D429265516D3,
    0xFCA1477D58BE162B, 0xCE31D07AD1B8F88F, 0x280416958F3ACB45, 0x7E404BBBCAFBD7AF,
)  # fmt: skip
_PRIME64_1, _PRIME64_2, _PRIME64_3 = 0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9
_PRIME64_4, _PRIME64_5 = 0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5
_START = (
    0xC2B2AE3D,
    _PRIME64_1,
    _PRIME64_2,
    _PRIME64_3,
    _PRIME64_4,
    0x85EBCA77,
    _PRIME64_5,
    0x9E3779B1,
)
_AVALANCHE = 0x165667919E3779F9
_SCRAMBLE, _LAST_STRIPE, _LOW, _HIGH = 128, 121, 11, 117
"""The byte offset at which each stage of XXH3 reads the secret."""

_SLAB_CHUNKS = 1024
"""One launch hashes this many chunks; their blocks' sums take a sixteenth of their bytes."""


def digests_of(data: torch.Tensor) -> tuple[str, ...]:
    """Returns the digests of the chunks of a contiguous tensor."""
    import torch

    raw = data.view(-1).view(torch.uint8)
    whole = raw.numel() // CHUNK_BYTES
    out = torch.empty((whole, 2), dtype=torch.int64, device=data.device)
    constants = _constants(data.device)
    sums: torch.Tensor | None = None
    for first in range(0, whole, _SLAB_CHUNKS):
        chunks = min(_SLAB_CHUNKS, whole - first)
        if sums is None:
            sums = out.new_empty(chunks * kernels.BLOCKS * 8)
        slab = raw[first * CHUNK_BYTES : (first + chunks) * CHUNK_BYTES]
        _digest(slab.view(torch.int64), chunks, sums, out[first:], constants)
    digests = out.cpu().numpy().astype(">u8").tobytes().hex(" ", 16).split()
    if raw.numel() > whole * CHUNK_BYTES:
        digests.append(digest(bytes_of(raw[whole * CHUNK_BYTES :].cpu())))
    return tuple(digests)


def _digest(
    data: torch.Tensor,
    chunks: int,
    sums: torch.Tensor,
    out: torch.Tensor,
    constants: tuple[torch.Tensor, ...],
) -> None:
    secrets, initial, scramble, merging, begin, avalanche = constants
    device, blocks, rows = data.device, chunks * kernels.BLOCKS, 8
    launch(
        kernels.sum_blocks,
        programs_for(blocks, rows),
        device,
        data,
        secrets,
        sums,
        blocks,
        rows=rows,
    )
    accumulators = sums.new_empty(chunks * 8)
    programs = programs_for(chunks, 4)
    launch(
        kernels.scramble_blocks,
        programs,
        device,
        sums,
        initial,
        scramble,
        accumulators,
        chunks,
        rows=4,
        num_warps=1,
    )
    programs = programs_for(chunks, 64)
    launch(
        kernels.merge,
        programs,
        device,
        accumulators,
        merging,
        begin,
        avalanche,
        out,
        chunks,
        rows=64,
    )


@cache
def _constants(device: torch.device) -> tuple[torch.Tensor, ...]:
    import torch

    def on_device(words: np.ndarray[tuple[int, ...], np.dtype[np.uint64]]) -> torch.Tensor:
        return torch.from_numpy(words.view(np.int64)).to(device)

    secret = np.array(_SECRET, dtype="<u8").tobytes()

    def words(at: int) -> np.ndarray[tuple[int, ...], np.dtype[np.uint64]]:
        return np.frombuffer(secret[at : at + 64], dtype=np.uint64)

    length, whole = CHUNK_BYTES, 1 << 64
    begin = [~(length * _PRIME64_2) % whole, length * _PRIME64_1 % whole]
    return (
        on_device(np.stack([*(words(8 * stripe) for stripe in range(16)), words(_LAST_STRIPE)])),
        on_device(np.array(_START, dtype=np.uint64)),
        on_device(words(_SCRAMBLE).copy()),
        on_device(np.stack([words(_HIGH), words(_LOW)])),
        on_device(np.array(begin, dtype=np.uint64)),
        on_device(np.array([_AVALANCHE], dtype=np.uint64)),
    )
