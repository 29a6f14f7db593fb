"""Takes part in a round for an island that is late (docs/methods.md, "Unequal islands").

An island of several processes is late when all of them are: each votes once on every op, its proxy
when the op is overdue, or its user's thread when it comes to the op.

Thread: `atoll-straggler`, of its own; it sleeps until an op is overdue. `watch`, `has_let` and
`stop` are the user's.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from atoll import errors
from atoll.methods.island.vote import Topic

if TYPE_CHECKING:
    from atoll.collectives.handle import Handle
    from atoll.methods.island.vote import IslandVote

logger = logging.getLogger(__name__)


class StragglerProxy:
    """Watches one op at a time: that which the user's thread is to launch next."""

    def __init__(
        self, take_part: Callable[[int], int | None], *, after_s: float, vote: IslandVote
    ) -> None:
        """take_part: called with the op that is overdue; returns the next one to watch. after_s:
        from the beginning of a round. Raises MisuseError."""
        if not after_s > 0:
            raise errors.MisuseError(f"straggler_s must be above 0, not {after_s}")
        self._take_part = take_part
        self._after_s = after_s
        self._vote = vote
        self._asking = threading.Lock()
        self._asked: tuple[int, Handle[None]] | None = None  # (op, the island's votes on it)
        self._changed = threading.Condition()
        self._watched: tuple[int, float] | None = None  # (op, when it is overdue)
        self._thread: threading.Thread | None = None

    def watch(self, op: int) -> None:
        """A round has begun, whose op is `op`."""
        with self._changed:
            self._watched = (op, time.monotonic() + self._after_s)
            self._changed.notify()
            if self._thread is None:
                self._thread = threading.Thread(
                    target=self._run, name="atoll-straggler", daemon=True
                )
                self._thread.start()

    def has_let(self, op: int) -> bool:
        """The user's thread has come to `op`. Returns whether the island has decided to take part
        in it as late: then this process must do so as well."""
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
        while (op := self._overdue()) is not None:
            try:
                is_late = self._vote.is_alone or self._is_late(op, late=True)
                following = self._take_part(op) if is_late else None
            except errors.AtollError as error:
                if self._stopped:
                    return
                # The user's thread meets the same at its own next op, if it is still there.
                logger.warning("nobody stands in for this island any more: %s", error)
                return
            with self._changed:
                if self._watched is not None and self._watched[0] == op:
                    due = time.monotonic() + self._after_s
                    self._watched = None if following is None else (following, due)

    def _is_late(self, op: int, *, late: bool) -> bool:
        """Whether all processes of the island are late for `op`. late: this one is, unless it has
        voted before."""
        with self._asking:
            is_new = self._asked is None or self._asked[0] != op
            if is_new:
                self._asked = (op, self._vote.tell(Topic.LATE, int(late)))
            assert self._asked is not None
            votes = self._asked[1]
        if is_new and not late:
            return False
        return all(votes.wait().notes)

    def _overdue(self) -> int | None:
        """Waits for an op to be overdue; None: there is nothing to do any more."""
        with self._changed:
            while not self._stopped:
                if self._watched is None:
                    self._changed.wait()
                    continue
                op, due = self._watched
                left = due - time.monotonic()
                if left <= 0:
                    return op
                self._changed.wait(left)
        return None
