"""Memory that outlives its process: what an island's process held of the shared state is there when
it is started again, and need not come over the line.

The file is the launcher's (in memory, without a name in any folder), or the user's on a disk. It
has two places for a description, written in turn, and behind them regions for copies of the state:

    0, 64 KiB     digest (16 bytes), length (8), JSON: what it belongs to, regions, which are
    current 128 KiB ...   regions, each at a multiple of 4 KiB

A region is described as current only when it is complete, and is not written to while it is. What
is taken from there is compared by hash like everything that others serve, so damage costs time
alone.

Thread: as `OuterState`, which owns it.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import xxhash

from atoll.accelerator.host_memory import Pages

if TYPE_CHECKING:
    import torch

logger = logging.getLogger(__name__)

_PAGE = 4096
_PLACE_BYTES = 1 << 16
_BEGIN = 2 * _PLACE_BYTES
_HEAD = struct.Struct("<16sQ")


@dataclass(frozen=True, slots=True, kw_only=True)
class Region:
    """One copy of one fragment. offset: in the file."""

    fragment: int
    offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Current:
    """Names the newest copy of a fragment. `digest` is the writer's hash of it, or empty."""

    region: int
    digest: str


class HeldMemory:
    """One process's memory that outlives it. `regions` and `current`: what the process before it
    has left, by fragment."""

    def __init__(self, file: int, of: str, sizes: Sequence[int], *, pinned: bool) -> None:
        """file: a descriptor, owned from now on. of: what the state belongs to. sizes: bytes of a
        region of each fragment. pinned: an accelerator is to copy from there by itself."""
        self._file, self._of, self._sizes, self._pinned = file, of, tuple(sizes), pinned
        self._number = 0  # numbers the descriptions
        self.regions: list[Region] = []
        self.current: list[Current] = []
        for place in range(2):
            self._read(place)
        if not self.current:
            os.ftruncate(file, 0)  # another model's: its memory is free
        os.ftruncate(file, max([_BEGIN, *map(self._end_of, self.regions)]))

    def release(self) -> None:
        """Another process may have it, though this one still has its tensors."""
        fcntl.flock(self._file, fcntl.LOCK_UN)

    def tensor(self, region: int) -> torch.Tensor:
        """The memory of a region: [n] uint8."""
        one = self.regions[region]
        size = self._sizes[one.fragment]
        pages = Pages(self._file, max(1, size), offset=one.offset)
        return pages.tensor(pin=self._pinned)[:size]

    def add(self, fragment: int) -> int:
        """A new region, of zeros. Returns its number. Raises OSError when there is no room."""
        region = Region(fragment=fragment, offset=os.fstat(self._file).st_size)
        os.posix_fallocate(self._file, region.offset, self._end_of(region) - region.offset)
        self.regions.append(region)
        return len(self.regions) - 1

    def describe(self, current: Sequence[Current]) -> None:
        """These regions are the newest copies, and complete."""
        self._number += 1
        value = {
            "number": self._number,
            "of": self._of,
            "sizes": self._sizes,
            "regions": [[one.fragment, one.offset] for one in self.regions],
            "current": [[one.region, one.digest] for one in current],
        }
        text = json.dumps(value, separators=(",", ":")).encode()
        if len(text) > _PLACE_BYTES - _HEAD.size:
            return  # hundreds of fragments: the next process fetches them
        data = _HEAD.pack(xxhash.xxh3_128_digest(text), len(text)) + text
        os.pwrite(self._file, data, self._number % 2 * _PLACE_BYTES)

    def _end_of(self, region: Region) -> int:
        return region.offset + -(-max(1, self._sizes[region.fragment]) // _PAGE) * _PAGE

    def _read(self, place: int) -> None:
        """Takes up a description, if it is newer and of this state."""
        data = os.pread(self._file, _PLACE_BYTES, place * _PLACE_BYTES)
        if len(data) < _HEAD.size:
            return
        digest, length = _HEAD.unpack(data[: _HEAD.size])
        text = data[_HEAD.size : _HEAD.size + length]
        if xxhash.xxh3_128_digest(text) != digest:
            return
        value = json.loads(text)
        mine = (value["of"], tuple(value["sizes"])) == (self._of, self._sizes)
        if value["number"] > self._number and mine:
            self._number = value["number"]
            self.regions = [Region(fragment=f, offset=offset) for f, offset in value["regions"]]
            self.current = [Current(region=n, digest=digest) for n, digest in value["current"]]


def open_held(
    path: Path | None, of: Any, sizes: Sequence[int], *, pinned: bool
) -> HeldMemory | None:
    """The memory at a path; None: there is none, or another process has it. of: what the state
    belongs to, JSON."""
    if path is None:
        return None
    file = -1
    try:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        text = json.dumps(of, sort_keys=True, separators=(",", ":"))
        return HeldMemory(file, xxhash.xxh3_128_hexdigest(text.encode()), sizes, pinned=pinned)
    except (OSError, ValueError, KeyError, TypeError) as error:
        logger.warning("%s: the state of this process will not outlive it: %s", path, error)
        with contextlib.suppress(OSError):
            os.close(file)
        return None
