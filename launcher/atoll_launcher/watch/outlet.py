"""Writes to a file on a background thread.

A suspended terminal or an unread pipe must not block the supervisor or an embedded coordinator.
Lines that cannot be written in time are dropped and counted; the islands' logs still have them.
"""

from __future__ import annotations

import contextlib
import queue
import threading
from typing import BinaryIO

QUEUE_BYTES = 16 << 20
CLOSE_S = 1.0
_SHOW_CURSOR, _HIDE_CURSOR = b"\x1b[?25h", b"\x1b[?25l"


class Outlet:
    """All calls come from one thread. If it `owns` the file, it closes that after the last byte."""

    def __init__(self, file: BinaryIO, *, owns: bool = False) -> None:
        self.file, self._owns = file, owns
        self._queue: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self.passed_on = self._queued = self._written = self._dropped = 0
        self._is_in_line = self._has_hidden_cursor = False
        self.thread = threading.Thread(target=self._write_loop, name="display", daemon=True)
        self.thread.start()

    def write(self, data: bytes) -> None:
        """Passes on an island's output."""
        self.passed_on += len(data)
        self._offer(data)

    def _offer(self, data: bytes) -> None:
        if self._queued - self._written > QUEUE_BYTES:
            self._dropped += data.count(b"\n")
        elif data:
            self._tell_of_dropped()
            self._put(data)

    def line(self, text: str) -> None:
        """Writes a line of its own, also below a progress bar."""
        self._offer(b"\n" * self._is_in_line + text.encode(errors="replace") + b"\n")

    def close(self) -> None:
        """Waits briefly. The thread goes on until all is written."""
        self._tell_of_dropped()
        if not self._owns:  # A process that was killed has not tidied up the terminal.
            self._put(b"\n" * self._is_in_line + _SHOW_CURSOR * self._has_hidden_cursor)
        self._queue.put(None)
        self.thread.join(CLOSE_S)

    def _tell_of_dropped(self) -> None:
        if dropped := self._dropped:
            self._dropped = 0
            self._put(b"\n" * self._is_in_line + b"(%d lines not shown, see the logs)\n" % dropped)

    def _put(self, data: bytes) -> None:
        self._queued += len(data)
        self._is_in_line = not data.endswith(b"\n")
        self._has_hidden_cursor |= _HIDE_CURSOR in data
        self._queue.put(data)

    def _write_loop(self) -> None:
        while (data := self._queue.get()) is not None:
            # The reader may be gone (`atoll run | head`). The training goes on.
            with contextlib.suppress(OSError, ValueError):
                self.file.write(data)
                if self._queue.empty():
                    self.file.flush()
            self._written += len(data)
        with contextlib.suppress(OSError, ValueError):
            (self.file.close if self._owns else self.file.flush)()
