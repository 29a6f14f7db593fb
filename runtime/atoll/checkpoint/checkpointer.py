"""Writes checkpoints in the background, when they are due.

The user's thread lends the state at the end of a round. A thread `atoll-checkpoint` of its own
writes it. A round that calls for a checkpoint while the last one is still being written goes
without, and is counted. Whatever goes wrong while writing is told (log, metric, event) and never
ends the training.

Thread: the user's, but for what `_write` does. A `Checkpointer` owns the writing thread.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from atoll.checkpoint import parts, rules

if TYPE_CHECKING:
    from atoll.checkpoint.metrics import CheckpointMetrics
    from atoll.checkpoint.write import Origin, Snapshot, Written

logger = logging.getLogger(__name__)

Tell = Callable[[str, str], None]
"""Reports an event (kind, message) to the user, from any thread."""


class Store(Protocol):
    """Stores one part. Its methods raise OSError. is_counted: in the metrics of checkpoints."""

    is_counted: bool

    @property
    def url(self) -> str: ...
    @property
    def what(self) -> str:
        """Names what is written, for messages."""

    def write(self, snapshot: Snapshot, origin: Origin, *, epoch: int, line: str) -> Written: ...
    def is_news(self, written: Written) -> bool:
        """Returns whether this part completes a checkpoint, which is then reported."""

    def retire(self, written: Written, keep: int) -> object:
        """Deletes what nobody needs any more."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lent:
    """A state to be written. `epoch` names the view of its round, and `line` this start of the job
    (`atoll.checkpoint.parts`)."""

    store: Store
    snapshot: Snapshot
    epoch: int
    line: str


Lend = Callable[[], Sequence[Lent]]
"""Called by the user's thread when something is to be written, in this order."""


class Checkpointer:
    """Writes and restores the checkpoints of one process."""

    def __init__(
        self,
        origin: Origin,
        *,
        every: int,
        keep: int,
        tell: Tell,
        metrics: CheckpointMetrics | None = None,
        counts: str = "round",
    ) -> None:
        """every: rounds between two checkpoints. keep: complete ones that stay, at least 1. counts:
        what they are counted by, "round" or "step"."""
        self.origin = origin
        self.counts = counts
        self._every, self._keep = every, keep
        self._tell, self._metrics = tell, metrics
        self._thread: threading.Thread | None = None
        self._began_s = 0.0
        self._begun: int | None = None  # the last round of which a write was begun
        self._missed = 0  # rounds that went without while this write was under way

    def is_due(self, round_: int) -> bool:
        """Whether the end of this round calls for a checkpoint."""
        return rules.is_due(round_, self._every)

    def round_over(self, round_: int, lend: Lend) -> None:
        """A round has come to its end: writes what is lent, if it is due."""
        if not self.is_due(round_) or round_ == self._begun:
            return
        if self._writing():
            if not self._missed:  # steps may be short: once for each write
                logger.warning(
                    "%s %d: no checkpoint, the one before has been under way for %.0f s",
                    self.counts,
                    round_,
                    time.monotonic() - self._began_s,
                )
            self._missed += 1
            self._count("skipped")
            return
        if rules.is_due(round_, parts.stride(self._every, self._missed)):
            self._begin(round_, lend)

    def finish(self, round_: int, lend: Lend, timeout_s: float) -> bool:
        """Waits for the write under way; then writes the last round, if it is not yet. round_: 0
        for none.

        Returns whether all is written in time.
        """
        end = time.monotonic() + timeout_s
        self.wait(timeout_s)
        if self._writing():
            self.fail(f"the checkpoint was not written within {timeout_s:g} s of closing")
            return False
        if round_ > 0 and round_ != self._begun:
            self._begin(round_, lend)
            self.wait(max(0.0, end - time.monotonic()))
            if self._writing():
                self.fail(
                    f"{self.counts} {round_}: the last checkpoint was not written within "
                    f"{timeout_s:g} s of closing"
                )
                return False
        return True

    def wait(self, timeout_s: float | None = None) -> None:
        """Waits for the running write, at most `timeout_s`."""
        if self._thread is not None:
            self._thread.join(timeout_s)

    def fail(self, text: str) -> None:
        """Logs, counts and reports a failure."""
        logger.error("%s", text)
        self._count("failed")
        self._tell("checkpoint_failed", text)

    def damaged(self, name: str, problem: str) -> None:
        """Reports that a damaged checkpoint is skipped."""
        text = f"checkpoint {name} is damaged ({problem}); taking the one before"
        logger.error("%s", text)
        self._count("damaged")
        self._tell("checkpoint_damaged", text)

    def restored(self, round_: int, place: str, *, is_news: bool) -> None:
        """Logs a restore. With `is_news` it becomes an event too."""
        text = f"restored {self.counts} {round_} from {place}"
        logger.info("%s", text)
        if is_news:
            self._tell("restored", text)

    # --- within -----------------------------------------------------------------------------------

    def _writing(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def _begin(self, round_: int, lend: Lend) -> None:
        lent = list(lend())
        self._begun = round_
        self._missed = 0
        self._began_s = time.monotonic()
        thread = threading.Thread(
            target=self._write, args=(lent,), name="atoll-checkpoint", daemon=True
        )
        thread.start()
        self._thread = thread  # set after the start, because another thread may join it

    def _write(self, lent: list[Lent]) -> None:
        while lent:
            self._write_one(lent.pop(0))  # then its tensors can be used again

    def _write_one(self, one: Lent) -> None:
        store, round_ = one.store, one.snapshot.round
        try:
            written = store.write(one.snapshot, self.origin, epoch=one.epoch, line=one.line)
        except Exception as error:  # noqa: BLE001 - the thread's top: training goes on
            self.fail(
                f"{self.counts} {round_}: no {store.what} at {store.url}: {_text(error)}; training "
                "goes on"
            )
            return
        del one
        text = (
            f"{store.what} of {self.counts} {round_}: {written.manifest.nbytes / 1e6:.1f} MB in "
            f"{written.seconds:.2f} s, {store.url}/{written.name}"
        )
        logger.info("%s", text)
        if self._metrics is not None:
            self._metrics.bytes.inc(written.manifest.nbytes)
        if self._metrics is not None and store.is_counted:
            self._metrics.written.inc()
            self._metrics.seconds.observe(written.seconds)
            self._metrics.last_success.set(written.manifest.created_s)
            self._metrics.last_round.set(round_)
        try:
            if store.is_news(written):
                self._tell("checkpoint", text)
            store.retire(written, self._keep)
        except Exception as error:  # noqa: BLE001 - as above
            self.fail(f"older checkpoints at {store.url} were not deleted: {_text(error)}")

    def _count(self, what: str) -> None:
        if self._metrics is not None:
            getattr(self._metrics, what).inc()


def _text(error: BaseException) -> str:
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error) or type(error).__name__
