"""Shows why an island of several processes has died, without the errors of the other processes.

Which process was the cause is known only when all have ended, so output is held back from a
traceback on. The logs always have all of it. Runs on the launcher's event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable

from atoll_launcher.islands.processes.exits import Exit
from atoll_launcher.watch.traces import exit_message, starts_traceback

HOLD_S = 10.0
"""A process that lives this long after its traceback has survived the error."""
MAX_HELD_LINES = 1000


class LastWords:
    """Passes output on to `show(label, line)`. Only the processes in `labels` have siblings."""

    def __init__(self, labels: Collection[str], show: Callable[[str, str], None]) -> None:
        self._labels, self._show = labels, show
        self._held: dict[str, tuple[list[str], asyncio.TimerHandle]] = {}

    def line(self, label: str, text: str) -> None:
        if label in self._held:
            lines = self._held[label][0]
            lines.append(text)
            if len(lines) >= MAX_HELD_LINES:
                self._release(label)
        elif label in self._labels and (starts_traceback(text) or exit_message([text])):
            timer = asyncio.get_running_loop().call_later(HOLD_S, self._release, label)
            self._held[label] = [text], timer
        else:
            self._show(label, text)

    def ended(self, cause: Exit, labels: Iterable[str]) -> None:
        """Shows what the cause has printed, or what all have if their island did not fail."""
        for label in sorted(self._held.keys() & labels):
            if label == cause.label or not (cause.code or cause.signal):
                self._release(label)
            else:
                self._held.pop(label)[1].cancel()

    def _release(self, label: str) -> None:
        lines, timer = self._held.pop(label)
        timer.cancel()
        for line in lines:
            self._show(label, line)
