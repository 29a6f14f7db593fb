"""Connects a session to its checkpoints: restores one at the start, and saves them after rounds.

All members of a view have the same state after a commit, so only the oldest writes the shared
state. Every island writes its own state. Runs on the user's thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from atoll.checkpoint.checkpointer import Checkpointer, ReportEvent, WriteRequest
from atoll.checkpoint.compression import mode_of
from atoll.checkpoint.own_store import OwnStore, ResumePoint
from atoll.checkpoint.part_store import Gatherer, LocalGatherer, PartStore
from atoll.checkpoint.write import Origin, Snapshot
from atoll.errors import MismatchError

if TYPE_CHECKING:
    from atoll.checkpoint.metrics import CheckpointMetrics
    from atoll.checkpoint.read import Targets
    from atoll.checkpoint.rendezvous import GetSessionError
    from atoll.config import SessionSettings
    from atoll.session.metrics import IslandMetrics

logger = logging.getLogger(__name__)

Members = Callable[[], Sequence[tuple[str, str]]]
"""Returns (hex peer id, island name) for each member of the current view, by rank."""


class Checkpointable(Protocol):
    """A state that can be saved to and restored from checkpoints. Used on the user's thread."""

    line: str
    """Identifies this run of the job (see `atoll.checkpoint.parts`). Joiners fetch it with the
    state."""

    beginning: ResumePoint | None
    """The checkpoint that the job resumed from, until its first round ends. Joiners fetch it
    too."""

    @property
    def round(self) -> int:
        """The number of complete rounds or steps."""

    @property
    def counts(self) -> str:
        """The unit of `round` in messages: "round" or "step"."""

    def snapshot(self) -> Snapshot:
        """Returns the shared state after the last round. It is unchanged while the snapshot
        lives."""

    def restoring(self, values: dict[str, Any]) -> Targets:
        """Returns the tensors to fill from a checkpoint whose manifest has these `values`.

        Raises MismatchError if the checkpoint belongs to another model.
        """

    def restored(self, values: dict[str, Any]) -> None:
        """Adopts the filled tensors as the current state."""

    def own_snapshot(self) -> Snapshot | None:
        """Copies this island's own state, if it has any."""

    def restoring_own(self, values: dict[str, Any]) -> Targets:
        """Returns the tensors to fill from a saved `own_snapshot`."""

    def restored_own(self) -> None:
        """Adopts the filled own state. Raises MismatchError if it does not fit."""


class IslandCheckpoints:
    """Saves and restores one session's state. Does nothing unless `checkpoint_url` is set."""

    def __init__(self, is_oldest: Callable[[int], bool], members: Members) -> None:
        """`is_oldest(epoch)` returns whether this island was the oldest member of that view."""
        self.saved: Checkpointable | None = None
        """The state to save."""
        self._is_oldest, self._members = is_oldest, members
        self._job = ""
        self._checkpointer: Checkpointer | None = None
        self._shared: PartStore | None = None
        self._own: OwnStore | None = None
        self._keeps_own = False
        self._gatherer: Gatherer = LocalGatherer()
        self._epoch = 0  # the view in which the last round ended

    def open(
        self,
        settings: SessionSettings,
        island: str,
        tell: ReportEvent,
        metrics: IslandMetrics | None,
        ended: GetSessionError,
        processes: int | None = None,
    ) -> None:
        """Opens the storage that the settings name. Raises ConfigError."""
        if settings.checkpoint_url is None:
            return
        from atoll import __version__

        self._job = settings.job
        self._shared = PartStore(
            settings.checkpoint_url,
            settings.shard,
            settings.shards,
            compress=mode_of(settings.checkpoint_compress),
        )
        self._own = OwnStore(self._shared, island)
        self._keeps_own = settings.checkpoint_own
        if settings.shards > 1:
            from atoll.checkpoint.rendezvous import Rendezvous

            name = settings.island or settings.job
            self._gatherer = Rendezvous(
                name,
                settings.shard,
                settings.shards,
                timeout_s=settings.form_timeout_s,
                ended=ended,
                processes=processes,
            )
        self._checkpointer = Checkpointer(
            Origin(job=settings.job, island=island, software=__version__),
            every=settings.checkpoint_every,
            keep=settings.checkpoint_keep,
            tell=tell,
            metrics=_metrics(metrics),
        )

    # --- restoring --------------------------------------------------------------------------------

    def restore(self, saved: Checkpointable) -> bool:
        """Loads the newest checkpoint into `saved` if it is newer, and returns whether it did.

        Called on the island whose state the other members will fetch. Reports damaged checkpoints,
        and raises the errors of `PartStore.restore`.
        """
        checkpointer, shared, own = self._checkpointer, self._shared, self._own
        if checkpointer is None or shared is None or own is None:
            return False
        checkpointer.counts = saved.counts
        restored = shared.restore(
            job=self._job,
            newer_than=saved.round,
            begin=saved.restoring,
            on_damaged=checkpointer.damaged,
            gatherer=self._gatherer,
        )
        if restored is not None:
            saved.restored(restored.manifest.values)
            checkpointer.restored(
                restored.manifest.round,
                f"{shared.url}/{restored.name}",
                is_news=shared.number == 0,  # One event per island is enough.
            )
            try:
                saved.beginning = own.beginning(restored.name, self._members())
            except OSError as error:
                logger.warning("%s: what the islands had for themselves: %s", shared.job_url, error)
        saved.line = shared.line
        return restored is not None

    def restore_own(self, saved: Checkpointable, peer: str) -> bool:
        """Loads the own state that is assigned to `peer`, this process's id in hex.

        Returns False if the job did not resume from a checkpoint, no state is assigned, or loading
        fails.
        """
        beginning = saved.beginning
        if self._own is None or beginning is None or beginning.round != saved.round:
            return False
        if peer not in beginning.heirs:
            return False
        problem = self._own.restore(beginning, peer, saved.restoring_own)
        if any(self._gatherer.gather(lambda: problem)):
            problem = problem or "another of its processes cannot read it"
        else:
            try:
                saved.restored_own()
            except MismatchError as error:
                problem = str(error)
        if problem:
            logger.error(
                "%s %d: this island begins without its own optimizer's state and the like: %s",
                saved.counts,
                saved.round,
                problem,
            )
        return not problem

    # --- writing ----------------------------------------------------------------------------------

    def round_over(self, epoch: int) -> None:
        """Starts a checkpoint, if one is due, of the round that committed in view `epoch`."""
        self._epoch = epoch
        checkpointer, saved = self._checkpointer, self.saved
        if checkpointer is not None and saved is not None and checkpointer.is_due(saved.round):
            checkpointer.round_over(saved.round, self._take_snapshots)

    def finish(self, timeout_s: float) -> None:
        """Finishes the current write and saves the last round, waiting at most `timeout_s`."""
        if self._checkpointer is not None:
            round_ = 0 if self.saved is None or not self._epoch else self.saved.round
            self._checkpointer.finish(round_, self._take_snapshots, timeout_s)

    def _take_snapshots(self) -> list[WriteRequest]:
        saved, shared, own = self.saved, self._shared, self._own
        assert saved is not None  # Only a saved state makes a checkpoint due.
        assert shared is not None
        assert own is not None
        requests = []
        if self._is_oldest(self._epoch):
            requests.append(
                WriteRequest(
                    store=shared, snapshot=saved.snapshot(), epoch=self._epoch, line=saved.line
                )
            )
        snapshot = saved.own_snapshot() if self._keeps_own else None
        if snapshot is not None:
            requests.append(
                WriteRequest(store=own, snapshot=snapshot, epoch=self._epoch, line=saved.line)
            )
        return requests


def _metrics(metrics: IslandMetrics | None) -> CheckpointMetrics | None:
    from atoll.checkpoint.metrics import CheckpointMetrics

    return None if metrics is None else CheckpointMetrics(metrics.registry)
