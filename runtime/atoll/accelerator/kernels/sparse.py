"""Top-k kernels that select like csrc/atoll/kernels/top_k.h and read the format of sparse.h.

A program handles one chunk of a matrix: 4096 / width rows of `width` numbers, or fewer at an edge.
"""

from __future__ import annotations

import triton
import triton.language as tl

_CHUNK = tl.constexpr(4096)
_TABLE_BYTES = tl.constexpr(16)


@triton.jit
def _kept(elements: tl.tensor, k: tl.constexpr) -> tl.tensor:
    return (k * elements + _CHUNK - 1) // _CHUNK


@triton.jit
def _chunk(rows: tl.tensor, columns: tl.tensor, k: tl.constexpr, width: tl.constexpr) -> tl.tensor:
    """Returns the first element, the rows, the columns and the first entry of the chunk."""
    height: tl.constexpr = _CHUNK // width
    across = (columns + width - 1) // width
    band, nth = tl.program_id(0).to(tl.int64) // across, tl.program_id(0).to(tl.int64) % across
    high = tl.minimum(rows - band * height, height).to(tl.int32)
    wide = tl.minimum(columns - nth * width, width).to(tl.int32)
    in_band = columns // width * k + _kept(columns % width * height, k)
    first = band * in_band + nth * _kept(high * width, k)
    return band * height * columns + nth * width, high, wide, first


@triton.jit(do_not_specialize=["rows", "columns", "begin"])
def pick(
    matrix: tl.tensor,
    rows: tl.tensor,
    columns: tl.tensor,
    places: tl.tensor,
    values: tl.tensor,
    begin: tl.tensor,
    k: tl.constexpr,
    width: tl.constexpr,
) -> None:
    """Writes the largest magnitudes, starting at entry `begin`. Ties go to the lowest positions."""
    corner, high, wide, first = _chunk(rows, columns, k, width)
    place = tl.arange(0, _CHUNK)
    row, column = place // width, place % width
    inside = (row < high) & (column < wide)
    x = tl.load(matrix + corner + (row.to(tl.int64) * columns + column), mask=inside, other=0.0)
    magnitudes = tl.where(inside, x.to(tl.int32, bitcast=True) & 0x7FFFFFFF, -1)
    # Magnitudes order as their bits do, so the smallest one that is kept is found bit by bit.
    kept = _kept(high * wide, k)
    level = kept * 0
    for bit in range(31):
        tried = level | (0x40000000 >> bit)
        level = tl.where(tl.sum((magnitudes >= tried).to(tl.int32)) >= kept, tried, level)
    larger, equal = magnitudes > level, magnitudes == level
    ties = kept - tl.sum(larger.to(tl.int32))
    wins = larger | (equal & (tl.cumsum(equal.to(tl.int32), 0) <= ties))
    entry = begin + first + (tl.cumsum(wins.to(tl.int32), 0) - 1)
    tl.store(places + entry, place.to(tl.int16), mask=wins)
    tl.store(values + entry, x, mask=wins)


@triton.jit
def _byte(at: tl.tensor, mask: tl.tensor) -> tl.tensor:
    return tl.load(at, mask=mask, other=0).to(tl.int32)


@triton.jit(do_not_specialize=["rows", "columns", "begin", "entries"])
def add(
    matrix: tl.tensor,
    rows: tl.tensor,
    columns: tl.tensor,
    payload: tl.tensor,
    begin: tl.tensor,
    entries: tl.tensor,
    factor: tl.tensor,
    k: tl.constexpr,
    width: tl.constexpr,
    padded_k: tl.constexpr,
) -> None:
    """Adds factor times the valid section at byte `begin`. `padded_k` is a power of 2, at least
    k."""
    corner, high, wide, first = _chunk(rows, columns, k, width)
    entry = first + tl.arange(0, padded_k)
    in_range = entry < first + _kept(high * wide, k)
    table = payload + begin
    pair = table + _TABLE_BYTES + entry * 3 // 2
    place = ((_byte(pair, in_range) | (_byte(pair + 1, in_range) << 8)) >> (entry % 2 * 4)) & 4095
    codes = table + _TABLE_BYTES + (entries.to(tl.int64) * 3 + 1) // 2
    code = (_byte(codes + entry // 4, in_range) >> (entry % 4 * 2)) & 3
    bits = tl.zeros((padded_k,), tl.int32)
    for i in tl.static_range(4):  # The table need not be aligned.
        bits |= _byte(table + code * 4 + i, in_range) << (8 * i)
    at = matrix + corner + (place // width * columns + place % width)
    added = factor * bits.to(tl.float32, bitcast=True)
    tl.store(at, tl.load(at, mask=in_range, other=0.0) + added, mask=in_range)
