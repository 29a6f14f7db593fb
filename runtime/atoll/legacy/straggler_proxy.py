"""Takes part in blocking rounds on behalf of an island that is late (`straggler_s`).

An island is late only if all its processes are. Each process votes once per op: the proxy votes
"late" when the op is overdue, unless the user's thread reaches the op first.

Thread: `atoll-straggler` sleeps until an op is overdue. The user's thread calls the public methods.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from atoll import errors
from atoll.system.accelerator.threads import DeviceThread
from atoll.training.island.vote import Topic

if TYPE_CHECKING:
    from atoll.training.island.vote import IslandVote
    from atoll.transport.collectives.handle import Handle

logger = logging.getLogger(__name__)


class StragglerProxy:
    """Watches the op that the user's thread is to launch next."""

    def __init__(
        self, take_part: Callable[[int], int | None], *, after_s: float, vote: IslandVote
    ) -> None:
        """Raises MisuseError unless `after_s` is positive.

        Args:
            take_part: Called with the overdue op. Returns the next op to watch, or None.
            after_s: The time from the start of a round until its op is overdue.
            vote: Reaches the island's other processes.
        """
        if not after_s > 0:
            raise errors.MisuseError(f"straggler_s must be above 0, not {after_s}")
        self._take_part = take_part
        self._after_s = after_s
        self._vote = vote
        self._vote_lock = threading.Lock()
        self._last_vote: tuple[int, Handle[None]] | None = None  # (op, the island's votes on it)
        self._changed = threading.Condition()
        self._watched: tuple[int, float] | None = None  # (op, deadline)
        self._thread: threading.Thread | None = None

    def watch(self, op: int) -> None:
        """Starts the timer for the round that `op` closes."""
        with self._changed:
            self._watched = (op, time.monotonic() + self._after_s)
            self._changed.notify()
            if self._thread is None:
                self._thread = DeviceThread(target=self._run, name="atoll-straggler", daemon=True)
                self._thread.start()

    def is_voted_late(self, op: int) -> bool:
        """Votes that the user's thread has reached `op`. Returns True if the island has already
        been voted late, in which case this process must take part as late too."""
        return not self._vote.is_alone and self._is_late(op, late=False)

    def stop(self) -> None:
        """Ends the thread; the next `watch` starts another."""
        with self._changed:
            self._thread = None
            self._changed.notify_all()

    @property
    def _stopped(self) -> bool:
        return self._thread is not threading.current_thread()

    def _run(self) -> None:
        while (op := self._wait_until_overdue()) is not None:
            try:
                is_late = self._vote.is_alone or self._is_late(op, late=True)
                next_op = self._take_part(op) if is_late else None
            except errors.AtollError as error:
                if self._stopped:
                    return
                # The user's thread gets the same error at its next op, if it is still running.
                logger.warning(
                    "straggler_s has stopped working on this island, so the others will wait for "
                    "it: %s",
                    error,
                )
                return
            with self._changed:
                if self._watched is not None and self._watched[0] == op:
                    deadline = time.monotonic() + self._after_s
                    self._watched = None if next_op is None else (next_op, deadline)

    def _is_late(self, op: int, *, late: bool) -> bool:
        """Votes `late` on `op` unless this process has voted, and returns whether all are late."""
        with self._vote_lock:
            last = self._last_vote
            if last is None or last[0] != op:
                last = self._last_vote = op, self._vote.begin_gather(Topic.LATE, int(late))
                if not late:
                    return False
        return all(last[1].wait().notes)

    def _wait_until_overdue(self) -> int | None:
        """Waits until an op is overdue and returns it, or None after `stop`."""
        with self._changed:
            while not self._stopped:
                if self._watched is None:
                    self._changed.wait()
                    continue
                op, deadline = self._watched
                remaining_s = deadline - time.monotonic()
                if remaining_s <= 0:
                    return op
                self._changed.wait(remaining_s)
        return None
