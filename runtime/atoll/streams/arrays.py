"""Reads `.bin` and `.npy` files, each of which holds one array of tokens."""

from __future__ import annotations

import numpy as np

from atoll.streams.files import DataFile, Files, map_files
from atoll.streams.headers import EMPTY, HEAD_BYTES, ArrayLayout, bin_layout, npy_layout, raw_layout
from atoll.streams.segments import Tokens, copy_checked, token_dtype


class ArraySegments:
    """Implements `Segments` with one segment for each file."""

    def __init__(self, files: Files, layouts: list[ArrayLayout]) -> None:
        self._files = files
        self._layouts = layouts
        self.tokens = np.array([each.tokens for each in layouts], dtype=np.int64)
        self.dtype = token_dtype({each.dtype for each in layouts if each.tokens})
        self.cheap_random_reads = files.cheap_random_reads

    def read_nowait(self, segment: int, begin: int, out: Tokens) -> bool:
        file, layout = self._files.listing[segment], self._layouts[segment]
        if layout.dtype != out.dtype:
            return False
        offset = layout.offset + begin * layout.dtype.itemsize
        return self._files.read_nowait(file, offset, out.data.cast("B"))

    def read(self, segment: int, begin: int, out: Tokens) -> None:
        file, layout = self._files.listing[segment], self._layouts[segment]
        offset = layout.offset + begin * layout.dtype.itemsize
        if layout.dtype == out.dtype:
            self._files.read(file, offset, out.data.cast("B"))
            return
        stored = np.empty(len(out), layout.dtype)
        self._files.read(file, offset, stored.data.cast("B"))
        copy_checked(self.name(segment), stored, out)

    def name(self, segment: int) -> str:
        return self._files.url(self._files.listing[segment])


def bin_segments(files: Files, dtype: str | None) -> ArraySegments:
    """Opens `.bin` files as segments. Raises DataError for a malformed file.

    If the first non-empty file has no header, its dtype applies to all, and no other is opened.
    """

    def layout(file: DataFile) -> ArrayLayout:
        return (
            bin_layout(files.url(file), _head(files, file), file.size, dtype)
            if file.size
            else EMPTY
        )

    first = next((file for file in files.listing if file.size), None)
    if first is None:
        return ArraySegments(files, [EMPTY] * len(files.listing))
    first_layout = layout(first)
    if first_layout.offset:
        return ArraySegments(files, map_files(files, layout))
    sizes = [(files.url(file), file.size) for file in files.listing]
    return ArraySegments(
        files, [raw_layout(name, size, first_layout.dtype) for name, size in sizes]
    )


def npy_segments(files: Files) -> ArraySegments:
    """Opens `.npy` files as segments. Raises DataError for a malformed file."""

    def layout(file: DataFile) -> ArrayLayout:
        return npy_layout(files.url(file), _head(files, file), file.size)

    return ArraySegments(files, map_files(files, layout))


def _head(files: Files, file: DataFile) -> bytes:
    """Returns a file's first bytes. For remote files they go through the machine's cache."""
    head = bytearray(min(HEAD_BYTES, file.size))
    files.read(file, 0, memoryview(head))
    return bytes(head)
