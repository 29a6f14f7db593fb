"""XXH3-128 of whole 1 MiB chunks, bit-identical to csrc/atoll/kernels/digest.cpp.

A chunk has 1,024 blocks of 16 stripes of eight words. A block's contribution to the eight
accumulators does not depend on their values, so all blocks are summed in parallel. Each chunk then
folds its blocks in order.
"""

from __future__ import annotations

import triton
import triton.language as tl

BLOCKS = 1024
_LAST = tl.constexpr(BLOCKS - 1)
_PRIME32 = tl.constexpr(0x9E3779B1)


@triton.jit
def sum_blocks(
    data: tl.tensor, secrets: tl.tensor, out: tl.tensor, blocks: tl.tensor, rows: tl.constexpr
) -> None:
    """Writes each block's contribution to out [blocks, 8].

    `secrets` [17, 8] has a row per stripe, and one more for a chunk's last stripe. A thread
    adds up all stripes of its pair of lanes, so no sum crosses threads.
    """
    block = tl.program_id(0).to(tl.int64) * rows + tl.arange(0, rows)
    block = block[:, None, None]
    lane = tl.arange(0, 4)[None, :, None] * 2 + tl.arange(0, 2)[None, None, :]
    in_range = block < blocks
    base = data.to(tl.pointer_type(tl.uint64)) + (block * 128 + lane)
    keys = secrets.to(tl.pointer_type(tl.uint64)) + lane
    products = tl.zeros((rows, 4, 2), tl.uint64)
    plain = tl.zeros((rows, 4, 2), tl.uint64)
    for stripe in tl.static_range(16):
        words = tl.load(base + stripe * 8, mask=in_range, other=0)
        keyed = words ^ tl.load(keys + stripe * 8)
        if stripe == 15:
            keyed = tl.where(block % 1024 == _LAST, words ^ tl.load(keys + 128), keyed)
        products += (keyed & 0xFFFFFFFF) * (keyed >> 32)
        plain += words
    crossed = tl.sum(plain, 2)[:, :, None] - plain  # the other lane of each pair
    to = out.to(tl.pointer_type(tl.uint64)) + (block * 8 + lane)
    tl.store(to, products + crossed, mask=in_range)


@triton.jit(do_not_specialize=["chunks"])
def scramble_blocks(
    sums: tl.tensor,
    start: tl.tensor,
    secret: tl.tensor,
    out: tl.tensor,
    chunks: tl.tensor,
    rows: tl.constexpr,
) -> None:
    """Folds each chunk's block sums into out [chunks, 8], starting from `start` [8]."""
    chunk = tl.program_id(0).to(tl.int64) * rows + tl.arange(0, rows)
    lane = tl.arange(0, 8)
    in_range = (chunk < chunks)[:, None]
    key = tl.load(secret.to(tl.pointer_type(tl.uint64)) + lane)[None, :]
    initial = tl.load(start.to(tl.pointer_type(tl.uint64)) + lane)[None, :]
    total = initial + tl.zeros((rows, 8), tl.uint64)
    at = sums.to(tl.pointer_type(tl.uint64)) + (chunk[:, None] * 8192 + lane[None, :])
    prime = tl.full((1, 1), _PRIME32, tl.uint64)
    for block in tl.range(1023, loop_unroll_factor=31):  # keeps many loads in flight
        total += tl.load(at + block * 8, mask=in_range, other=0)
        total = (total ^ (total >> 47) ^ key) * prime
    total += tl.load(at + 8184, mask=in_range, other=0)
    to = out.to(tl.pointer_type(tl.uint64)) + (chunk[:, None] * 8 + lane[None, :])
    tl.store(to, total, mask=in_range)


@triton.jit(do_not_specialize=["chunks"])
def merge(
    sums: tl.tensor,
    secret: tl.tensor,
    begin: tl.tensor,
    avalanche: tl.tensor,
    out: tl.tensor,
    chunks: tl.tensor,
    rows: tl.constexpr,
) -> None:
    """Writes the high and low half of each digest to out [chunks, 2].

    `secret` [2, 8] and `begin` [2] have an entry per half. `avalanche` is [1].
    """
    chunk = tl.program_id(0) * rows + tl.arange(0, rows)
    in_range = chunk < chunks
    from_ = sums.to(tl.pointer_type(tl.uint64)) + chunk * 8
    to = out.to(tl.pointer_type(tl.uint64)) + chunk * 2
    keys = secret.to(tl.pointer_type(tl.uint64))
    for half in tl.static_range(2):
        total = tl.load(begin.to(tl.pointer_type(tl.uint64)) + half)
        total = total + tl.zeros((rows,), tl.uint64)
        for i in tl.static_range(0, 8, 2):
            a = tl.load(from_ + i, mask=in_range, other=0) ^ tl.load(keys + half * 8 + i)
            b = tl.load(from_ + i + 1, mask=in_range, other=0) ^ tl.load(keys + half * 8 + i + 1)
            total += (a * b) ^ tl.umulhi(a, b)
        total = (total ^ (total >> 37)) * tl.load(avalanche.to(tl.pointer_type(tl.uint64)))
        tl.store(to + half, total ^ (total >> 32), mask=in_range)
