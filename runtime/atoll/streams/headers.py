"""Determines the offset and dtype of a file's tokens from its first bytes. Pure.

A `.bin` file holds raw tokens (nanoGPT, Megatron-LM), or starts with llm.c's header: 256 int32
values, of which the third is the token count and all later ones are 0. An `.npy` file has NumPy's
header.
"""

from __future__ import annotations

import io
from dataclasses import dataclass
from typing import Any

import numpy as np

from atoll.errors import DataError

HEAD_BYTES = 4096
"""The number of bytes that are read to recognize a file."""

LLMC_BYTES = 1024
"""The size of llm.c's header."""

_MIN_TOKENS_TO_GUESS = 64
"""The fewest tokens from which the token width can be guessed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArrayLayout:
    """A contiguous array of `tokens` elements of `dtype` that starts at byte `offset`."""

    offset: int
    dtype: np.dtype[Any]
    tokens: int


EMPTY = ArrayLayout(offset=0, dtype=np.dtype("<u2"), tokens=0)


def bin_layout(name: str, head: bytes, size: int, dtype: str | None) -> ArrayLayout:
    """Returns the layout of a `.bin` file. The tokens' `dtype` is detected if it is None.

    `head` is the file's first `HEAD_BYTES` bytes, or all of a shorter file. Raises DataError if the
    file is truncated or its size does not fit the dtype.
    """
    if len(head) >= LLMC_BYTES and head[0] and not any(head[12:LLMC_BYTES]):
        count, rest = int.from_bytes(head[8:12], "little"), size - LLMC_BYTES
        width = 2 if 2 * count == rest else 4
        if width * count != rest:
            raise _truncated_error(name, f"{count:,} tokens", rest)
        return ArrayLayout(offset=LLMC_BYTES, dtype=np.dtype(f"<u{width}"), tokens=count)
    return raw_layout(name, size, np.dtype(dtype or _guess_dtype(head)).newbyteorder("<"))


def raw_layout(name: str, size: int, dtype: np.dtype[Any]) -> ArrayLayout:
    """Returns the layout of a headerless file. Raises DataError if it ends within a token."""
    if size % dtype.itemsize:
        raise DataError(
            f"{name}: {size:,} bytes are no whole number of {dtype.name} tokens: it was cut off, "
            "or has another dtype"
        )
    return ArrayLayout(offset=0, dtype=dtype, tokens=size // dtype.itemsize)


def _guess_dtype(head: bytes) -> str:
    """Guesses uint32 if all upper halves are nearly zero and the lower halves are not."""
    halves = np.frombuffer(head[: len(head) // 4 * 4], dtype="<u2").reshape(-1, 2)
    if (
        len(halves) >= _MIN_TOKENS_TO_GUESS
        and halves[:, 1].max() < 16
        and halves[:, 0].max() >= 256
    ):
        return "uint32"
    return "uint16"


def npy_layout(name: str, head: bytes, size: int) -> ArrayLayout:
    """Returns the layout of an `.npy` file from its `head`. Raises DataError if it is unusable."""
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
        raise _truncated_error(name, f"{tokens:,} tokens of {dtype.name}", size - offset)
    return ArrayLayout(offset=offset, dtype=dtype, tokens=tokens)


def _truncated_error(name: str, promised: str, rest: int) -> DataError:
    return DataError(
        f"{name}: its header promises {promised}, and {rest:,} bytes follow: it was cut off, or "
        "written to since"
    )
