"""Defines a job's events, which the events file, the displays and the outlets consume.

docs/commands.md lists the kinds and their fields.
"""

from __future__ import annotations

import contextlib
import enum
import json
import logging
import math
import queue
import signal
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from atoll_launcher.exit_codes import LauncherError

logger = logging.getLogger(__name__)

MAX_QUEUED_EVENTS = 100_000
"""At most this many unread events are kept, about 40 MB."""
CLOSE_S = 2.0

Value = str | int | float | bool | list[str] | None


class Kind(enum.StrEnum):
    """The kinds of events, as spelled in the events file, with their fields in comments."""

    LISTENING = "listening"  # the job can be joined: address, job, log_dir, metrics_port
    STARTED = "started"  # a local island: pid (pids, if several), attempt, log
    EXITED = "exited"  # pid, code, signal, error, log
    RESTARTING = "restarting"  # attempt, wait_s
    GAVE_UP = "gave_up"  # reason
    JOINED = "joined"  # epoch
    DRAINING = "draining"  # message: it was asked to leave
    LEFT = "left"  # reason, message, signal
    VIEW = "view"  # epoch, members; reason, if islands have finished
    ROUND = "round"  # round, loss, epoch, islands, contributed, tokens_per_s, sync_s, sent_bytes
    REPORT = "report"  # the fields of Report in control.proto
    PARITY = "parity"  # round, message: members' parameters differ
    HEALED = "healed"  # round, message: an island's corrupt state was repaired
    OUTLIER = "outlier"  # message: an island's Delta was far too large, and was left out
    CHOICE = "choice"  # message: the settings that atoll.Auto has chosen
    STEERED = "steered"  # round, message: an order or a changed setting takes effect
    STATE_LOST = "state_lost"  # message
    RESUMING = "resuming"  # message: new processes take up a stored job
    CHECKPOINT = "checkpoint"  # message: a checkpoint is complete
    CHECKPOINT_FAILED = "checkpoint_failed"  # message: training continues
    CHECKPOINT_DAMAGED = "checkpoint_damaged"  # message: skipped while restoring
    CHECKPOINT_WARNING = "checkpoint_warning"  # message: a small disk, or a site that is ahead
    RESTORED = "restored"  # message: from a checkpoint
    RELAYED = "relayed"  # message: two islands reach each other through a third
    STOPPING = "stopping"  # message
    REVOKED = "revoked"  # message
    LAYOUT = "layout"  # message: an elastic island's stages
    RECOVERY = "recovery"  # message: the cost of losing an elastic worker
    THROUGHPUT = "throughput"  # message: an elastic island's speed in a new layout
    VERDICT = "verdict"  # level, headline, advice, stands_still, findings, also
    NOTE = "note"  # message: a remark from the launcher
    FINISHED = "finished"  # code, message, cause


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """An event at `time_s` (Unix time). `island` is empty if it concerns the whole job."""

    kind: Kind
    time_s: float
    island: str = ""
    fields: Mapping[str, Value] = field(default_factory=dict)

    def text(self, name: str) -> str:
        """Returns a string field, or "" if it is missing."""
        value = self.fields.get(name)
        return value if isinstance(value, str) else ""

    def integer(self, name: str) -> int:
        """Returns an integer field, or 0 if it is missing."""
        value = self.fields.get(name)
        return value if isinstance(value, int) else 0

    def number(self, name: str) -> float:
        """Returns a numeric field, or NaN if it is missing or unknown."""
        value = self.fields.get(name)
        return float(value) if isinstance(value, (int, float)) else math.nan

    def names(self, name: str) -> tuple[str, ...]:
        """Returns a list field, or () if it is missing."""
        value = self.fields.get(name)
        return tuple(value) if isinstance(value, list) else ()


class EventSink(Protocol):
    """Takes a job's events without blocking the caller."""

    def write(self, event: Event) -> None: ...


def signal_name(number: int) -> str:
    """Returns a signal's name, such as SIGKILL for 9."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def to_json(event: Event) -> str:
    """Formats an event as one line of JSON. Non-finite numbers become null."""
    record: dict[str, Value] = {"time": round(event.time_s, 6), "kind": event.kind.value}
    if event.island:
        record["island"] = event.island
    for name, value in event.fields.items():
        record[name] = None if isinstance(value, float) and not math.isfinite(value) else value
    return json.dumps(record, ensure_ascii=False)


class EventsFile:
    """Writes events as JSON lines. The owner must close it.

    A background thread does the writing, so a slow reader of a named pipe does not block the job.
    """

    def __init__(self, path: Path) -> None:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = path.open("wb", buffering=0)
        except OSError as error:
            raise LauncherError(
                f"cannot write {path}: {error.strerror}; choose another file with --events"
            ) from error
        self._path = path
        self._queue: queue.Queue[bytes | None] = queue.Queue(MAX_QUEUED_EVENTS)
        self._dropped = 0
        self._thread = threading.Thread(target=self._run, name="events", daemon=True)
        self._thread.start()

    def write(self, event: Event) -> None:
        """Queues an event without blocking. If the queue is full, drops and counts it."""
        try:
            self._queue.put_nowait(to_json(event).encode() + b"\n")
        except queue.Full:
            self._dropped += 1

    def close(self) -> None:
        """Waits briefly for the queue to drain, and warns if events were lost."""
        with contextlib.suppress(queue.Full):
            self._queue.put(None, timeout=CLOSE_S)
        self._thread.join(CLOSE_S)
        unread = self._queue.qsize()
        if self._dropped or self._thread.is_alive():
            logger.warning(
                "%s: its reader is at least %d events behind; %d events were dropped",
                self._path,
                unread + self._dropped,
                self._dropped,
            )

    def _run(self) -> None:
        with self._file:
            while (line := self._queue.get()) is not None:
                try:
                    while line:
                        line = line[self._file.write(line) :]
                except OSError as error:
                    logger.error("cannot write %s any more: %s", self._path, error.strerror)
                    return
