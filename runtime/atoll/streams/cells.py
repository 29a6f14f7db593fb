"""Tracks the blocks in memory, and decides which to read next. Pure.

A *cell* is the memory for one block. A *stretch* is a row of batches whose blocks all fit into half
of the memory. While one is used, the blocks of the next one are read into the other half.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from atoll.data.order import Integers


_ENOUGH = 8192
"""Samples that are looked at together, to spread NumPy's cost for a call."""

_BATCHES = 512
"""The most batches that are looked at together, where batches are small."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stretch:
    """Batches, one after the other."""

    lengths: tuple[int, ...]
    """Samples of each batch."""
    blocks: Integers
    """The blocks of all of them, each once."""
    block: Integers
    """The block of each sample: its index in `blocks`."""
    place: Integers
    """The index of each sample in its block."""


def stretches(lists: Iterable[Integers], *, size: int, most: int) -> Iterator[Stretch]:
    """Stretches of `most` blocks at most; a batch that needs more is one by itself.

    lists: the samples of each batch. size: samples of a block.
    """
    waiting: list[Integers] = []
    count = 0
    for each in lists:
        waiting.append(each)
        count += len(each)
        while count >= _ENOUGH or len(waiting) >= _BATCHES:
            stretch = _first(waiting, size, most)
            del waiting[: len(stretch.lengths)]
            count -= sum(stretch.lengths)
            yield stretch
    while waiting:
        stretch = _first(waiting, size, most)
        del waiting[: len(stretch.lengths)]
        yield stretch


def _first(batches: Sequence[Integers], size: int, most: int) -> Stretch:
    """A stretch of as many of the first batches as possible."""
    ends = np.cumsum([len(each) for each in batches])
    blocks, place = np.divmod(np.concatenate(batches), size)
    found, firsts, index = np.unique(blocks, return_index=True, return_inverse=True)
    if len(found) > most:
        # The first sample that needs one block too many, and the batches that end before it.
        one_too_many = int(np.sort(firsts)[most])
        whole = max(1, int(np.searchsorted(ends, one_too_many, side="right")))
        end = int(ends[whole - 1])
        ends, place = ends[:whole], place[:end]
        found, index = np.unique(blocks[:end], return_inverse=True)
    return Stretch(
        lengths=tuple(np.diff(ends, prepend=0).tolist()), blocks=found, block=index, place=place
    )


class Cells:
    """Gives blocks places in memory, and takes those that were used longest ago away."""

    def __init__(self, count: int) -> None:
        self._cells: OrderedDict[int, int] = OrderedDict()
        """The cell of each block, in the order of use."""
        self._free = list(range(count))

    def __getitem__(self, block: int) -> int:
        """The cell of a block. Raises KeyError when it has none."""
        return self._cells[block]

    def place(self, now: Sequence[int], soon: Iterable[int]) -> list[tuple[int, int]]:
        """Makes room for all blocks that are used now, and as many as possible of those that are
        soon. Returns what is to be read: blocks and their cells, the most urgent first."""
        soon = [*dict.fromkeys(soon)]
        kept = {*now, *soon}
        for block in [*reversed(soon), *now]:
            if block in self._cells:
                self._cells.move_to_end(block)
        read = []
        for block in dict.fromkeys([*now, *soon]):
            if block in self._cells:
                continue
            if not self._free:
                oldest = next(iter(self._cells))
                if oldest in kept and block not in now:
                    break
                self._free.append(self._cells.pop(oldest))
            self._cells[block] = self._free.pop()
            read.append((block, self._cells[block]))
        return read

    def forget(self, block: int) -> None:
        """Frees the cell of a block that could not be read."""
        if block in self._cells:
            self._free.append(self._cells.pop(block))
