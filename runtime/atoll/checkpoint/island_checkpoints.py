"""The checkpoints of one island's session: what is saved, when, and what a job begins from.

A committed round is the same on all members of its view, so the oldest of them writes the shared
state. Each writes what it has for itself. Thread: the user's.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from atoll.checkpoint.checkpointer import Checkpointer, Lent, Tell
from atoll.checkpoint.compression import mode_of
from atoll.checkpoint.own_store import Beginning, OwnStore
from atoll.checkpoint.part_store import Alone, Gatherer, PartStore
from atoll.checkpoint.write import Origin, Snapshot
from atoll.errors import MismatchError

if TYPE_CHECKING:
    from atoll.checkpoint.metrics import CheckpointMetrics
    from atoll.checkpoint.read import Targets
    from atoll.checkpoint.rendezvous import Ended
    from atoll.config import SessionSettings
    from atoll.session.metrics import IslandMetrics

logger = logging.getLogger(__name__)

Members = Callable[[], Sequence[tuple[str, str]]]
"""The present view: ids in hex and islands, by rank."""


class Saved(Protocol):
    """The interface through which checkpoints save and restore a state. Called by the user's thread
    only."""

    line: str
    """Identifies this start of the job (atoll.checkpoint.parts). A joiner receives it with the
    state."""

    beginning: Beginning | None
    """Says where the job has begun, until its first round is over. A joiner receives it, too."""

    @property
    def round(self) -> int:
        """The number of complete rounds or steps."""

    @property
    def counts(self) -> str:
        """Names the unit of `round` in messages: "round" or "step"."""

    def snapshot(self) -> Snapshot:
        """The shared state at the end of the last round, lent for as long as the snapshot lives."""

    def restoring(self, values: dict[str, Any]) -> Targets:
        """Returns the targets for the tensors of a checkpoint with these values. Raises
        MismatchError for another model's."""

    def restored(self, values: dict[str, Any]) -> None:
        """Makes the filled targets the present state."""

    def own_snapshot(self) -> Snapshot | None:
        """Copies this island's own state, if it has any."""

    def restoring_own(self, values: dict[str, Any]) -> Targets:
        """Does for `own_snapshot` what `restoring` does for the shared state."""

    def restored_own(self) -> None:
        """The targets are filled. Raises MismatchError when it does not fit."""


class IslandCheckpoints:
    """The checkpoints of one session, if it writes any."""

    def __init__(self, is_oldest: Callable[[int], bool], members: Members) -> None:
        """is_oldest: whether this island was the oldest of the view of an epoch."""
        self.saved: Saved | None = None
        """The state that they hold."""
        self._is_oldest, self._members = is_oldest, members
        self._job = ""
        self._checkpointer: Checkpointer | None = None
        self._shared: PartStore | None = None
        self._own: OwnStore | None = None
        self._keeps_own = False
        self._gatherer: Gatherer = Alone()
        self._epoch = 0  # the view in which the last round ended

    def open(
        self,
        settings: SessionSettings,
        island: str,
        tell: Tell,
        metrics: IslandMetrics | None,
        ended: Ended,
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

    # --- beginning --------------------------------------------------------------------------------

    def restore(self, saved: Saved) -> bool:
        """The members start from this island's state: the newest checkpoint, if it is newer.

        Returns whether it was. Raises what `PartStore.restore` does; its errors are told, too.
        """
        checkpointer, shared, own = self._checkpointer, self._shared, self._own
        if checkpointer is None or shared is None or own is None:
            return False
        checkpointer.counts = saved.counts
        found = shared.restore(
            job=self._job,
            newer_than=saved.round,
            begin=saved.restoring,
            on_damaged=checkpointer.damaged,
            gatherer=self._gatherer,
        )
        if found is not None:
            saved.restored(found.manifest.values)
            checkpointer.restored(
                found.manifest.round,
                f"{shared.url}/{found.name}",
                is_news=shared.number == 0,  # all begin with the same
            )
            try:
                saved.beginning = own.beginning(found.name, self._members())
            except OSError as error:
                logger.warning("%s: what the islands had for themselves: %s", shared.job_url, error)
        saved.line = shared.line
        return found is not None

    def restore_own(self, saved: Saved, peer: str) -> bool:
        """Loads the own state that was assigned to this island, if the job began from a checkpoint.
        peer: this process's id, in hex. Returns whether it does."""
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
        """A round has committed in view `epoch`: writes it, if it is due."""
        self._epoch = epoch
        checkpointer, saved = self._checkpointer, self.saved
        if checkpointer is not None and saved is not None and checkpointer.is_due(saved.round):
            checkpointer.round_over(saved.round, self._lend)

    def finish(self, timeout_s: float) -> None:
        """Completes what is being written, and writes the last round; no longer than
        `timeout_s`."""
        if self._checkpointer is not None:
            round_ = 0 if self.saved is None or not self._epoch else self.saved.round
            self._checkpointer.finish(round_, self._lend, timeout_s)

    def _lend(self) -> list[Lent]:
        saved, shared, own = self.saved, self._shared, self._own
        assert saved is not None  # it is due
        assert shared is not None
        assert own is not None
        lent = []
        if self._is_oldest(self._epoch):
            lent.append(
                Lent(store=shared, snapshot=saved.snapshot(), epoch=self._epoch, line=saved.line)
            )
        snapshot = saved.own_snapshot() if self._keeps_own else None
        if snapshot is not None:
            lent.append(Lent(store=own, snapshot=snapshot, epoch=self._epoch, line=saved.line))
        return lent


def _metrics(metrics: IslandMetrics | None) -> CheckpointMetrics | None:
    from atoll.checkpoint.metrics import CheckpointMetrics

    return None if metrics is None else CheckpointMetrics(metrics.registry)
