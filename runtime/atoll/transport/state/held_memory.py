"""Keeps the shared state in a mapped file, so that a restarted process need not fetch it again.

The file is an anonymous in-memory file that the launcher owns, or a file on disk that the user
names. It starts with two headers, which are written alternately, followed by the regions that hold
copies of the state:

    0, 64 KiB     header: digest (16 bytes), length (8), JSON (identity, regions, current regions)
    128 KiB ...   regions, each aligned to 4 KiB

A region is marked as current only when it is complete, and is not modified while it is current.
Recovered chunks are verified by digest like fetched ones, so a damaged file only costs time.

Thread: the same as `OuterState`, which owns it.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import xxhash

from atoll.system.accelerator.host_memory import Pages

if TYPE_CHECKING:
    import torch

logger = logging.getLogger(__name__)

_PAGE_BYTES = 4096
_HEADER_BYTES = 1 << 16
_REGIONS_OFFSET = 2 * _HEADER_BYTES
_HEADER_PREFIX = struct.Struct("<16sQ")


class Region(NamedTuple):
    """One copy of one fragment, at `offset` in the file."""

    fragment: int
    offset: int


class CurrentRegion(NamedTuple):
    """Names the newest copy of a fragment. `digest` is the writer's hash of it, or empty."""

    region: int
    digest: str


class HeldMemory:
    """One process's state file.

    Attributes:
        regions: All regions of the file.
        current: For each fragment, the newest copy that the previous process left.
    """

    def __init__(self, file: int, identity: str, sizes: Sequence[int], *, pinned: bool) -> None:
        """Reads the headers, and empties the file if it belongs to a different state.

        Args:
            file: A file descriptor. This object takes ownership of it.
            identity: Identifies the state that the file must belong to.
            sizes: Each fragment's region size, in bytes.
            pinned: Whether to pin the regions for asynchronous copies to an accelerator.
        """
        self._file, self._identity, self._sizes, self._pinned = file, identity, tuple(sizes), pinned
        self._sequence = 0  # of the newest header
        self.regions: list[Region] = []
        self.current: list[CurrentRegion] = []
        for index in range(2):
            self._read_header(index)
        if not self.current:
            os.ftruncate(file, 0)  # free the memory of a different model
        os.ftruncate(file, max([_REGIONS_OFFSET, *map(self._end_of, self.regions)]))

    def tensor(self, region: int) -> torch.Tensor:
        """Maps a region and returns it as a tensor, [n] uint8."""
        entry = self.regions[region]
        size = self._sizes[entry.fragment]
        pages = Pages(self._file, max(1, size), offset=entry.offset)
        return pages.tensor(pin=self._pinned)[:size]

    def add(self, fragment: int) -> int:
        """Appends a zeroed region and returns its index. Raises OSError if space runs out."""
        region = Region(fragment=fragment, offset=os.fstat(self._file).st_size)
        os.posix_fallocate(self._file, region.offset, self._end_of(region) - region.offset)
        self.regions.append(region)
        return len(self.regions) - 1

    def describe(self, current: Sequence[CurrentRegion]) -> None:
        """Writes a header that marks these regions as current. They must be complete."""
        self._sequence += 1
        value = {
            "number": self._sequence,
            "of": self._identity,
            "sizes": self._sizes,
            "regions": self.regions,
            "current": list(current),
        }
        text = json.dumps(value, separators=(",", ":")).encode()
        if len(text) > _HEADER_BYTES - _HEADER_PREFIX.size:
            return  # too many fragments for a header; the next process fetches them
        data = _HEADER_PREFIX.pack(xxhash.xxh3_128_digest(text), len(text)) + text
        os.pwrite(self._file, data, self._sequence % 2 * _HEADER_BYTES)

    def _end_of(self, region: Region) -> int:
        return region.offset + -(-max(1, self._sizes[region.fragment]) // _PAGE_BYTES) * _PAGE_BYTES

    def _read_header(self, index: int) -> None:
        """Loads header `index` if it is intact, belongs to this state and is the newest so far."""
        data = os.pread(self._file, _HEADER_BYTES, index * _HEADER_BYTES)
        if len(data) < _HEADER_PREFIX.size:
            return
        digest, length = _HEADER_PREFIX.unpack(data[: _HEADER_PREFIX.size])
        text = data[_HEADER_PREFIX.size : _HEADER_PREFIX.size + length]
        if xxhash.xxh3_128_digest(text) != digest:
            return
        value = json.loads(text)
        is_same_state = (value["of"], tuple(value["sizes"])) == (self._identity, self._sizes)
        if value["number"] > self._sequence and is_same_state:
            self._sequence = value["number"]
            self.regions = [Region(*entry) for entry in value["regions"]]
            self.current = [CurrentRegion(*entry) for entry in value["current"]]


def open_held(
    path: Path | None, of: Any, sizes: Sequence[int], *, pinned: bool
) -> HeldMemory | None:
    """Opens and locks the state file. `of` is a JSON value that identifies the state.

    Returns None if `path` is None, or if the file is unusable or locked by another process.
    """
    if path is None:
        return None
    file = -1
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        text = json.dumps(of, sort_keys=True, separators=(",", ":"))
        return HeldMemory(file, xxhash.xxh3_128_hexdigest(text.encode()), sizes, pinned=pinned)
    except (OSError, ValueError, KeyError, TypeError) as error:
        logger.warning(
            "%s: cannot keep the state in memory across restarts, so a restart will fetch all of "
            "it: %s",
            path,
            error,
        )
        with contextlib.suppress(OSError):
            os.close(file)
        return None
