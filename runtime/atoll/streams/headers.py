"""Finds offset and dtype of a file's tokens from its first bytes. Pure.

`.bin`: tokens and nothing else (nanoGPT, Megatron-LM), or llm.c's: 256 int32 first, of which the
third is the number of tokens and all after it are 0. `.npy`: NumPy's own.
"""

from __future__ import annotations

import io
from dataclasses import dataclass
from typing import Any

import numpy as np

from atoll.errors import DataError

HEAD_BYTES = 4096
"""The bytes that are read to recognize a file."""

LLMC_BYTES = 1024
"""The size of llm.c's header."""

_PROOF = 64
"""The least number of tokens from which their width is guessed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArrayLayout:
    """`tokens` of `dtype`, one after the other from byte `offset` on."""

    offset: int
    dtype: np.dtype[Any]
    tokens: int


EMPTY = ArrayLayout(offset=0, dtype=np.dtype("<u2"), tokens=0)


def of_bin(name: str, head: bytes, size: int, dtype: str | None) -> ArrayLayout:
    """Returns the layout of a `.bin` file. The tokens' `dtype` is detected if it is None.

    head: the first `HEAD_BYTES`, or all if it has less. Raises DataError for a file that is cut
    off, and for another dtype.
    """
    if len(head) >= LLMC_BYTES and head[0] and not any(head[12:LLMC_BYTES]):
        count, rest = int.from_bytes(head[8:12], "little"), size - LLMC_BYTES
        width = 2 if 2 * count == rest else 4
        if width * count != rest:
            raise _cut_off(name, f"{count:,} tokens", rest)
        return ArrayLayout(offset=LLMC_BYTES, dtype=np.dtype(f"<u{width}"), tokens=count)
    return plain(name, size, np.dtype(dtype or _found_out(head)).newbyteorder("<"))


def plain(name: str, size: int, dtype: np.dtype[Any]) -> ArrayLayout:
    """The layout of a file of tokens and nothing else. Raises DataError."""
    if size % dtype.itemsize:
        raise DataError(
            f"{name}: {size:,} bytes are no whole number of {dtype.name} tokens: it was cut off, "
            "or has another dtype"
        )
    return ArrayLayout(offset=0, dtype=dtype, tokens=size // dtype.itemsize)


def _found_out(head: bytes) -> str:
    """Guesses uint32 if all upper halves are nearly zero and the lower halves are not."""
    halves = np.frombuffer(head[: len(head) // 4 * 4], dtype="<u2").reshape(-1, 2)
    if len(halves) >= _PROOF and halves[:, 1].max() < 16 and halves[:, 0].max() >= 256:
        return "uint32"
    return "uint16"


def of_npy(name: str, head: bytes, size: int) -> ArrayLayout:
    """The layout of an `.npy` file. head: as of `of_bin`. Raises DataError that says what is wrong
    with it."""
    file = io.BytesIO(head)
    try:
        version = np.lib.format.read_magic(file)
        read = (
            np.lib.format.read_array_header_1_0
            if version == (1, 0)
            else np.lib.format.read_array_header_2_0
        )
        shape, is_fortran, dtype = read(file)
    except ValueError as error:
        raise DataError(f"{name}: no whole .npy file: {error}") from None
    if dtype.kind not in "ui":
        raise DataError(f"{name}: holds {dtype}, and tokens are integers")
    if is_fortran and len(shape) > 1:
        raise DataError(
            f"{name}: lies in Fortran's order, column by column, so no sequence is in one piece; "
            "save numpy.ascontiguousarray(tokens)"
        )
    tokens, offset = int(np.prod(shape, dtype=np.int64)), file.tell()
    if size - offset != tokens * dtype.itemsize:
        raise _cut_off(name, f"{tokens:,} tokens of {dtype.name}", size - offset)
    return ArrayLayout(offset=offset, dtype=dtype, tokens=tokens)


def _cut_off(name: str, promised: str, rest: int) -> DataError:
    return DataError(
        f"{name}: its header promises {promised}, and {rest:,} bytes follow: it was cut off, or "
        "written to since"
    )
