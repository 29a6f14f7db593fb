"""Blocks of a stream in memory, read before they are needed.

What the kernel has in memory is copied by the user's thread, some blocks with every batch: other
threads would contend with it for Python's lock. Those read what has to come from a disk or network.

At most `CELLS` blocks are in memory, whatever the stream's length. Thread: the
user's.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING

import numpy as np

from atoll.errors import DataError
from atoll.streams.block_order import WINDOW_BLOCKS
from atoll.streams.blocks import Blocks
from atoll.streams.buffers import aligned
from atoll.streams.cells import Cells
from atoll.streams.load_threads import LoadThreads
from atoll.streams.segments import Tokens
from atoll.streams.stream import TokenStream

if TYPE_CHECKING:
    from atoll.data.order import Integers

logger = logging.getLogger(__name__)

CELLS = 2 * (WINDOW_BLOCKS + 1)
"""Blocks in memory: those of one window, which may begin within a block, and of the next."""

_THREADS = {True: 2, False: 8}
"""The number of reading threads, for local and for remote files. A store's answer begins after tens
of milliseconds, so several requests are under way."""

_WITH_A_BATCH = 2
"""Blocks that are copied with a batch: 0.3 ms. Their window is complete before the next one begins
if a process takes 8 batches out of it."""

_SLOW_S = 1.0
"""If training waits longer for its tokens, the log says so."""

_QUIET_S = 60.0
"""The least time between two such warnings."""


Sequences = tuple[Tokens, Tokens]
"""[batch, length], and the token that follows each, [batch, 1]; without targets [batch, 0]. They
are valid until the next ones are asked for."""


class BlockMemory:
    """Holds the present and the next blocks of one stream. Use it in the process that made it."""

    def __init__(self, stream: TokenStream, blocks: Blocks) -> None:
        self._stream, self._blocks = stream, blocks
        self._cells = Cells(CELLS)
        self._quiet_until_s = math.inf
        self.placed = 0
        """Changes when blocks are given places: others may have lost theirs."""
        self._loads: list[list[Future[None]]] = [[] for _ in range(CELLS)]
        """Lists the reads into each cell; the last one is for the block that has it now."""
        self._unread: dict[int, int] = {}
        """Blocks that nobody has begun to read, by cell, the most urgent first."""
        self._threads = LoadThreads(_THREADS[stream.rows_are_cheap])
        # With targets a block is read to the first token of the next one.
        self._rows = blocks.size + blocks.targets
        """The rows of a cell, each as long as a sequence."""
        self._memory: Tokens = aligned(CELLS * self._rows * blocks.length, stream.dtype)
        self._batch: Tokens = aligned(0, stream.dtype)

    def present(self, now: Sequence[int], soon: Sequence[int]) -> Integers:
        """Waits for the blocks `now`, and returns the first row of each in memory, int64[blocks].

        soon: blocks that will be asked for next. Raises DataError.
        """
        for block, cell in self._cells.place(now, soon):
            self.placed += 1
            self._unread.pop(cell, None)
            self._unread[cell] = block
        cells = [self._cells[block] for block in now]
        for cell in cells:
            if cell in self._unread:
                self._read(cell)
        if not self._stream.rows_are_cheap:
            self.go_on(CELLS)
        began = time.monotonic()
        for block, cell in zip(now, cells, strict=True):
            try:
                for load in self._loads[cell][-1:]:
                    load.result()
            except BaseException:
                self._cells.forget(block)
                raise
        self._tell(time.monotonic() - began)
        return np.array(cells, dtype=np.int64) * self._rows

    def go_on(self, most: int = _WITH_A_BATCH) -> None:
        """Reads some of the blocks that are needed soon; all, if threads have to do it."""
        while self._unread and most > 0:
            most = most - 1 if self._read(next(iter(self._unread))) else CELLS

    def sequences(self, rows: Integers) -> Sequences:
        """Returns the sequences that begin at these rows of the memory."""
        length = self._blocks.length
        if len(self._batch) < len(rows) * length:
            self._batch = aligned(len(rows) * length, self._stream.dtype)
        batch = self._batch[: len(rows) * length].reshape(-1, length)
        # With bounds checks NumPy would copy through a temporary array.
        np.take(self._memory.reshape(-1, length), rows, axis=0, out=batch, mode="clip")
        ends = (rows[:, None] + 1) * length if self._blocks.targets else rows[:, None][:, :0]
        return batch, self._memory[ends]

    def _tell(self, waited_s: float) -> None:
        """Says that training waits, unless it is for the first blocks, which nobody reads ahead."""
        now_s = time.monotonic()
        if self._quiet_until_s == math.inf:
            self._quiet_until_s = now_s
        elif waited_s > _SLOW_S and now_s > self._quiet_until_s:
            self._quiet_until_s = now_s + _QUIET_S
            logger.warning("training waited %.1f s for tokens: files are read too slowly", waited_s)

    def _read(self, cell: int) -> bool:
        """Reads the block that has this cell. Returns False if a thread will read it instead, once
        nothing else is being read into it."""
        block = self._unread.pop(cell)
        before = [load for load in self._loads[cell] if not load.cancel() and not load.done()]
        begin, end = self._blocks.tokens_of(block)
        first = cell * self._rows * self._blocks.length
        out, stream = self._memory[first : first + end - begin], self._stream
        # A block's error is raised when the block is needed.
        with contextlib.suppress(DataError):
            if not before and stream.read_at_once(begin, out):
                self._loads[cell] = []
                return True

        def read() -> None:
            wait(before)
            stream.read(begin, out)

        self._loads[cell] = [*before, self._threads.submit(read)]
        return False
