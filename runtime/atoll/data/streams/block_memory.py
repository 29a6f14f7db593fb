"""An in-memory cache of token blocks that loads them before they are needed.

The user's thread copies blocks from the kernel's page cache itself, a few per batch, because
background threads would contend with it for the GIL. Background threads read only the blocks that
must come from a disk or the network.

At most `CELLS` blocks are in memory, regardless of the stream's length. Call it only from the
user's thread.
"""

from __future__ import annotations

import contextlib
import logging
import math
import queue
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait

import numpy as np

from atoll.data.order import Integers
from atoll.data.streams.block_order import WINDOW_BLOCKS
from atoll.data.streams.blocks import Blocks
from atoll.data.streams.buffers import empty_aligned
from atoll.data.streams.cells import Cells
from atoll.data.streams.stream import Tokens, TokenStream
from atoll.errors import DataError

logger = logging.getLogger(__name__)

CELLS = 2 * (WINDOW_BLOCKS + 1)
"""The capacity in blocks: the current and the next window, each of which may start mid-block."""

_THREADS = {True: 2, False: 8}
"""The number of reader threads for local (True) and remote files. An object store takes tens of
milliseconds to respond, so several requests must be in flight."""

_BLOCKS_PER_BATCH = 2
"""Blocks to copy per batch, which takes 0.3 ms. The next window is loaded in time if a process
takes at least 8 batches from each window."""

_SLOW_WAIT_S = 1.0
"""A longer wait for tokens is logged as a warning."""

_WARNING_INTERVAL_S = 60.0
"""The minimum time between two such warnings."""


Sequences = tuple[Tokens, Tokens]
"""Tokens [batch, length], and the token that follows each row: [batch, 1], or [batch, 0] without
targets. Valid only until the next batch is requested."""


class BlockMemory:
    """Holds the current and upcoming blocks of one stream. Not usable after a fork."""

    def __init__(self, stream: TokenStream, blocks: Blocks) -> None:
        self._stream, self._blocks = stream, blocks
        self._cells = Cells(CELLS)
        self._quiet_until_s = math.inf
        self.generation = 0
        """Increases whenever a cell is assigned, which may evict another block."""
        self._loads: list[list[Future[None]]] = [[] for _ in range(CELLS)]
        """The reads into each cell. The last one is for the cell's current block."""
        self._unread: dict[int, int] = {}
        """Maps cells to blocks whose read has not started, most urgent first."""
        self._threads = _LoadThreads(_THREADS[stream.cheap_random_reads])
        # With targets, a block includes the first token of the next block.
        self._rows = blocks.size + blocks.targets
        """Rows per cell. A row holds one sequence."""
        self._memory: Tokens = empty_aligned(CELLS * self._rows * blocks.length, stream.dtype)
        self._batch: Tokens = empty_aligned(0, stream.dtype)

    def ensure_loaded(self, needed: Sequence[int], upcoming: Sequence[int]) -> Integers:
        """Waits until the `needed` blocks are loaded; returns the first row of each, int64[blocks].

        The `upcoming` blocks are queued for prefetching. Raises DataError if a read fails.
        """
        for block, cell in self._cells.assign(needed, upcoming):
            self.generation += 1
            self._unread.pop(cell, None)
            self._unread[cell] = block
        cells = [self._cells[block] for block in needed]
        for cell in cells:
            if cell in self._unread:
                self._read(cell)
        if not self._stream.cheap_random_reads:
            self.prefetch(CELLS)
        start_s = time.monotonic()
        for block, cell in zip(needed, cells, strict=True):
            try:
                for load in self._loads[cell][-1:]:
                    load.result()
            except BaseException:
                self._cells.forget(block)
                raise
        self._warn_if_slow(time.monotonic() - start_s)
        return np.array(cells, dtype=np.int64) * self._rows

    def prefetch(self, limit: int = _BLOCKS_PER_BATCH) -> None:
        """Copies up to `limit` queued blocks. Blocks that go to the threads are all submitted."""
        while self._unread and limit > 0:
            limit = limit - 1 if self._read(next(iter(self._unread))) else CELLS

    def sequences(self, rows: Integers) -> Sequences:
        """Returns the sequences that begin at these rows of the memory."""
        length = self._blocks.length
        if len(self._batch) < len(rows) * length:
            self._batch = empty_aligned(len(rows) * length, self._stream.dtype)
        batch = self._batch[: len(rows) * length].reshape(-1, length)
        # With bounds checks NumPy would copy through a temporary array.
        np.take(self._memory.reshape(-1, length), rows, axis=0, out=batch, mode="clip")
        ends = (rows[:, None] + 1) * length if self._blocks.targets else rows[:, None][:, :0]
        return batch, self._memory[ends]

    def _warn_if_slow(self, waited_s: float) -> None:
        """Warns about a long wait, except for the first blocks, which cannot be prefetched."""
        now_s = time.monotonic()
        if self._quiet_until_s == math.inf:
            self._quiet_until_s = now_s
        elif waited_s > _SLOW_WAIT_S and now_s > self._quiet_until_s:
            self._quiet_until_s = now_s + _WARNING_INTERVAL_S
            logger.warning(
                "training waited %.1f s for tokens: files are read too slowly; move them to a "
                "faster disk or a nearer bucket",
                waited_s,
            )

    def _read(self, cell: int) -> bool:
        """Loads a cell's block from the page cache and returns True, or else submits a background
        read, which first waits for earlier reads into the cell."""
        block = self._unread.pop(cell)
        in_flight = [load for load in self._loads[cell] if not load.cancel() and not load.done()]
        begin, end = self._blocks.tokens_of(block)
        first = cell * self._rows * self._blocks.length
        out, stream = self._memory[first : first + end - begin], self._stream
        # The background read fails too, and its error is raised when the block is needed.
        with contextlib.suppress(DataError):
            if not in_flight and stream.read_nowait(begin, out):
                self._loads[cell] = []
                return True

        def read() -> None:
            wait(in_flight)
            stream.read(begin, out)

        self._loads[cell] = [*in_flight, self._threads.submit(read)]
        return False


_Task = tuple["Future[None]", Callable[[], None]]


class _LoadThreads:
    """Runs tasks concurrently, starting them in submission order. Unlike ThreadPoolExecutor, it
    does not delay interpreter exit.

    The threads stop when this object is garbage-collected.
    """

    def __init__(self, count: int) -> None:
        self._tasks: queue.SimpleQueue[_Task | None] = queue.SimpleQueue()
        for index in range(count):
            # Daemon threads, because a failing store can block a read for minutes.
            name = f"atoll-tokens-{index}"
            threading.Thread(target=_work, args=(self._tasks,), name=name, daemon=True).start()
        weakref.finalize(self, _stop, self._tasks, count)

    def submit(self, task: Callable[[], None]) -> Future[None]:
        """Queues a task. Cancelling the future skips the task if it has not started."""
        future: Future[None] = Future()
        self._tasks.put((future, task))
        return future


def _work(tasks: queue.SimpleQueue[_Task | None]) -> None:
    while (item := tasks.get()) is not None:
        future, task = item
        if not future.set_running_or_notify_cancel():
            continue
        try:
            task()
        except BaseException as error:  # noqa: BLE001 - the future re-raises it
            future.set_exception(error)
        else:
            future.set_result(None)
        del item, future, task


def _stop(tasks: queue.SimpleQueue[_Task | None], count: int) -> None:
    for _ in range(count):
        tasks.put(None)
