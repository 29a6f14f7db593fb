"""Schedules checkpoints and writes them on a background thread.

At the end of a round the user's thread takes a snapshot, and the thread `atoll-checkpoint` writes
it. A checkpoint that falls due while the previous one is still being written is skipped and
counted. Write failures are reported in the log, in metrics and as events, but never stop training.

`_write` and its callees, including `fail`, run on the background thread, which the `Checkpointer`
owns. Call the public methods from the user's thread.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from atoll.accelerator.threads import DeviceThread
from atoll.checkpoint import parts, rules

if TYPE_CHECKING:
    from atoll.checkpoint.metrics import CheckpointMetrics
    from atoll.checkpoint.write import Origin, Snapshot, WrittenPart

logger = logging.getLogger(__name__)

ReportEvent = Callable[[str, str], None]
"""Reports an event (kind, message) to the user, from any thread."""


class PartWriter(Protocol):
    """The destination of one part. Its methods raise OSError.

    `counts_in_metrics` is whether its writes count as checkpoints in the metrics.
    """

    counts_in_metrics: bool

    @property
    def url(self) -> str: ...
    @property
    def description(self) -> str:
        """A description of the contents, for messages."""

    def write(
        self, snapshot: Snapshot, origin: Origin, *, epoch: int, line: str
    ) -> WrittenPart: ...
    def completes_checkpoint(self, written: WrittenPart) -> bool:
        """Returns whether this part completes a checkpoint, which is then reported."""

    def retire(self, written: WrittenPart, keep: int) -> object:
        """Deletes the parts that are no longer needed after this write."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteRequest:
    """A snapshot and the store to write it to.

    `epoch` is the view in which its round committed, and `line` identifies this run of the job (see
    `atoll.checkpoint.parts`).
    """

    store: PartWriter
    snapshot: Snapshot
    epoch: int
    line: str


TakeSnapshots = Callable[[], Sequence[WriteRequest]]
"""Takes the snapshots of a checkpoint, in writing order. Called on the user's thread."""


class Checkpointer:
    """Writes one process's checkpoints, and reports writes, restores and failures."""

    def __init__(
        self,
        origin: Origin,
        *,
        every: int,
        keep: int,
        tell: ReportEvent,
        metrics: CheckpointMetrics | None = None,
        counts: str = "round",
    ) -> None:
        """Writes a checkpoint every `every` rounds and retains the newest `keep`, at least one.

        `counts` names the unit in messages: "round" or "step".
        """
        self.origin = origin
        self.counts = counts
        self._every, self._keep = every, keep
        self._report, self._metrics = tell, metrics
        self._thread: threading.Thread | None = None
        self._started_s = 0.0
        self._last_started: int | None = None  # the round of the last write
        self._skipped = 0  # checkpoints skipped during the current write

    def is_due(self, round_: int) -> bool:
        """Returns whether a checkpoint is due at the end of this round."""
        return rules.is_due(round_, self._every)

    def round_over(self, round_: int, take_snapshots: TakeSnapshots) -> None:
        """Starts a checkpoint of the round if one is due and no write is in progress."""
        if not self.is_due(round_) or round_ == self._last_started:
            return
        if self._is_writing():
            if not self._skipped:  # Warn once per write, since steps may be short.
                logger.warning(
                    "%s %d: no checkpoint, the one before has been under way for %.0f s",
                    self.counts,
                    round_,
                    time.monotonic() - self._started_s,
                )
            self._skipped += 1
            self._count("skipped")
            return
        if rules.is_due(round_, parts.stride(self._every, self._skipped)):
            self._start_write(round_, take_snapshots)

    def finish(self, round_: int, take_snapshots: TakeSnapshots, timeout_s: float) -> bool:
        """Waits for the current write, then writes `round_` unless it is 0 or already written.

        Returns whether the writes ended within `timeout_s`.
        """
        deadline = time.monotonic() + timeout_s
        self.wait(timeout_s)
        if self._is_writing():
            self.fail(f"the checkpoint was not written within {timeout_s:g} s of closing")
            return False
        if round_ > 0 and round_ != self._last_started:
            self._start_write(round_, take_snapshots)
            self.wait(max(0.0, deadline - time.monotonic()))
            if self._is_writing():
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
        self._report("checkpoint_failed", text)

    def damaged(self, name: str, problem: str) -> None:
        """Reports that a damaged checkpoint is skipped."""
        text = f"checkpoint {name} is damaged ({problem}); taking the one before"
        logger.error("%s", text)
        self._count("damaged")
        self._report("checkpoint_damaged", text)

    def restored(self, round_: int, place: str, *, is_news: bool) -> None:
        """Logs a restore, and with `is_news` also reports it as an event."""
        text = f"restored {self.counts} {round_} from {place}"
        logger.info("%s", text)
        if is_news:
            self._report("restored", text)

    def _is_writing(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def _start_write(self, round_: int, take_snapshots: TakeSnapshots) -> None:
        requests = list(take_snapshots())
        self._last_started = round_
        self._skipped = 0
        self._started_s = time.monotonic()
        thread = DeviceThread(
            target=self._write, args=(requests,), name="atoll-checkpoint", daemon=True
        )
        thread.start()
        self._thread = thread  # set after the start, because another thread may join it

    def _write(self, requests: list[WriteRequest]) -> None:
        while requests:
            self._write_one(requests.pop(0))  # Popping releases the snapshot's tensors early.

    def _write_one(self, request: WriteRequest) -> None:
        store, round_ = request.store, request.snapshot.round
        try:
            written = store.write(
                request.snapshot, self.origin, epoch=request.epoch, line=request.line
            )
        except Exception as error:  # noqa: BLE001 - a failed write must not stop training
            self.fail(
                f"{self.counts} {round_}: no {store.description} at {store.url}: "
                f"{_error_text(error)}; training goes on"
            )
            return
        del request
        text = (
            f"{store.description} of {self.counts} {round_}: "
            f"{written.manifest.nbytes / 1e6:.1f} MB in {written.seconds:.2f} s, "
            f"{store.url}/{written.name}"
        )
        logger.info("%s", text)
        if self._metrics is not None:
            self._metrics.bytes.inc(written.manifest.nbytes)
        if self._metrics is not None and store.counts_in_metrics:
            self._metrics.written.inc()
            self._metrics.seconds.observe(written.seconds)
            self._metrics.last_success.set(written.manifest.created_s)
            self._metrics.last_round.set(round_)
        try:
            if store.completes_checkpoint(written):
                self._report("checkpoint", text)
            store.retire(written, self._keep)
        except Exception as error:  # noqa: BLE001 - as above
            self.fail(f"older checkpoints at {store.url} were not deleted: {_error_text(error)}")

    def _count(self, counter: str) -> None:
        if self._metrics is not None:
            getattr(self._metrics, counter).inc()


def _error_text(error: BaseException) -> str:
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error) or type(error).__name__
