"""The locations to which one process writes checkpoints, and the members that share them.

The first location is `checkpoint_url`, or else `checkpoint_folder`. Given both, the folder takes
the last checkpoint if the URL fails. Thread: the user's.
"""

from __future__ import annotations

import contextlib
import logging
import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.checkpoint import history, marks, parts, rollbacks, room
from atoll.checkpoint.checkpointer import Checkpointer, ReportEvent, error_text
from atoll.checkpoint.compression import mode_of
from atoll.checkpoint.folders import own_name_of
from atoll.checkpoint.last_round import Place
from atoll.checkpoint.own_store import OwnStore
from atoll.checkpoint.part_store import PartStore
from atoll.checkpoint.read import listed
from atoll.checkpoint.rollbacks import Rollback
from atoll.errors import CheckpointError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from atoll.checkpoint.metrics import CheckpointMetrics
    from atoll.checkpoint.write import Origin
    from atoll.config import SessionSettings
    from atoll.watching.loss_curve import LossPoint

logger = logging.getLogger(__name__)


def spans_machines(processes: int) -> bool:
    """Returns whether an island of this many processes has some on other machines."""
    local = os.environ.get("LOCAL_WORLD_SIZE", "")
    return local.isdecimal() and int(local) < processes


def fit_to_disk(
    place: Place, *, shared_bytes: int, own_bytes: int, adapts: bool, tell: ReportEvent
) -> room.Fit:
    """Reports a local disk that is too small. Returns what to keep there: less, if it `adapts`."""
    store, keep = place.shared, place.checkpointer.keep
    wanted, extra = room.Fit(keep=keep, has_own=True), 1 + (store.count > 1)
    if not store.root.reads_are_cheap:
        return wanted
    try:
        room_bytes = room.room_at(Path(store.root.url))
    except OSError:
        return wanted  # The failed mark has been reported.
    fit = room.fit(
        room_bytes, shared_bytes=shared_bytes, own_bytes=own_bytes, keep=keep, extra=extra
    )
    # The older series is a luxury, so it leaves half of the disk to others.
    spare = room_bytes // (2 * max(1, shared_bytes + own_bytes)) - keep - extra
    store.older = max(0, min(store.older, spare))
    if fit != wanted and store.number == min(store.present):
        needed_bytes = (keep + extra) * (shared_bytes + own_bytes)
        text = (
            f"{store.root.url} has room for {room_bytes / 1e6:,.1f} MB, and checkpoints need about "
            f"{needed_bytes / 1e6:,.1f} MB: {fit if adapts else 'some will fail'}; make room "
            "there, or set ATOLL_CHECKPOINT_URL to a larger disk"
        )
        logger.warning("%s", text)
        tell("checkpoint_warning", text)
    return fit if adapts else wanted


class Site:
    """One process's locations."""

    def __init__(
        self,
        settings: SessionSettings,
        origin: Origin,
        peer: str,
        tell: ReportEvent,
        metrics: CheckpointMetrics | None,
    ) -> None:
        """Opens the locations without accessing them. Raises ConfigError."""
        self._settings, self._origin, self._tell, self._metrics = settings, origin, tell, metrics
        self.member = marks.Member(settings.shard, peer)
        self.mates = {self.member}
        """The processes that wrote to the first location when this one entered the view."""
        self.places = [self._place(url) for url in settings.checkpoint_urls]
        self.rollbacks: list[Rollback] = []
        self._found: tuple[Place, parts.Version] | None = None  # the newest, before joining

    def announce(self, processes: int, ordered: Collection[Rollback]) -> int:
        """Marks the first location as used by this process. Obeys the `ordered` rollbacks, and
        returns the `rollbacks.rank_of` the newest checkpoint here.

        Raises ConfigError if a location holds another job's checkpoints.
        """
        root = self.places[0].shared.root
        for place in self.places if spans_machines(processes) else ():
            if place.shared.root.reads_are_cheap:  # until `meet` knows better
                place.shared.present = (self.member.shard,)
        try:
            self.roll_back(ordered)
            self._found = self.newest()
            root.put_mark(self.member.mark, b"")
        except (OSError, CheckpointError) as error:  # Another island may have the state.
            cause = error_text(error.__cause__ or error)
            self._warn(f"{root.url} cannot take checkpoints now: {cause}")
        generation = self.rollbacks[-1].number if self.rollbacks else 0
        return rollbacks.rank_of(generation, 0 if self._found is None else self._found[1].round)

    def roll_back(self, learned: Collection[Rollback]) -> None:
        """Applies these rollbacks and the recorded ones. Raises CheckpointError."""
        for place in self.places:
            root, known = place.shared.root, [*self.rollbacks, *learned]
            self.rollbacks = listed(root, partial(rollbacks.apply, root, known))

    def follow(self, line: str) -> None:
        """Gives this site exactly the rollbacks of the job that it has joined."""
        obeyed = rollbacks.named_in(line)
        if obeyed == self.rollbacks:
            return
        try:
            for missed in set(self.rollbacks) - set(obeyed):
                for place in self.places:  # A later restart would throw the job back.
                    place.shared.root.remove_mark(missed.mark)
                self._warn(
                    f"the rollback to {missed.to} is dropped, because the job began without this "
                    "site; repeat it with atoll rollback"
                )
            self.rollbacks = []
            self.roll_back(obeyed)
            self._found = self.newest()
        except (OSError, CheckpointError) as error:
            self._warn(f"the job's rollbacks were not recorded here: {error_text(error)}")

    def losses(self, round_: int) -> list[LossPoint]:
        """Returns the losses up to this round, as the newest checkpoint here has them."""
        if self._found is None:
            return []
        place, version = self._found
        values = place.shared.values_of([version]).get(version.round, {})
        return [point for point in history.points_in(values) if point.round <= round_]

    def stored(self) -> history.StoredRounds:
        """Lists the rounds at the first location. Thread: any. Raises OSError."""
        store = self.places[0].shared
        return replace(
            history.stored_rounds(store.values_of(store.whole())),
            generation=self.rollbacks[-1].number if self.rollbacks else 0,
            automatic=self._settings.rollbacks,
        )

    def newest(self) -> tuple[Place, parts.Version] | None:
        """Returns the newest whole checkpoint. Raises ConfigError or CheckpointError."""
        found = [(place, place.shared.newest(self._origin.job)) for place in self.places]
        whole = [(place, version) for place, version in found if version is not None]
        return max(whole, key=lambda pair: pair[1].round, default=None)

    def meet(self) -> None:
        """Learns which processes share the first location. All older members have marked it."""
        first = self.places[0].shared
        with contextlib.suppress(OSError):
            self.mates = marks.members_at(first.root) | {self.member}
        if first.is_split:
            first.present = {mate.shard for mate in self.mates if mate.shard < first.count}

    def is_mate(self, peer: str) -> bool:
        """Returns whether a peer of this shard group shares the first location."""
        return marks.Member(self.member.shard, peer) in self.mates

    def remove_stale_marks(self, live_peers: Callable[[], Collection[str]]) -> None:
        """Removes the marks that dead processes of this shard group have left."""
        with contextlib.suppress(OSError):
            for mate in self.mates - {self.member}:
                if mate.shard == self.member.shard and mate.peer not in live_peers():
                    self.places[0].shared.root.remove_mark(mate.mark)

    def protect_newer(self, round_: int, line: str) -> None:
        """Pins and reports a checkpoint of an earlier run that is ahead of the job's state."""
        if self._found is None:
            return
        place, version = self._found
        store, name = place.shared, version.names[place.shared.number]
        if version.round <= round_ or store.line_of(name) == line:
            return
        try:
            store.root.put_mark(marks.pin_of(*parts.key_of(name)), b"")
        except OSError as error:
            raise CheckpointError(
                f"{store.root.url}: {name} is ahead of the job, and cannot be protected: "
                f"{error_text(error)}; make the location writable, or move the checkpoint away"
            ) from error
        unit = place.checkpointer.counts
        self._warn(
            f"{store.root.url} holds {unit} {version.round} of an earlier run, but the job began "
            f"without this site and is at {unit} {round_}. That checkpoint is pinned. To continue "
            "from it, stop the job now and start it with --min-islands set to all islands"
        )

    def add_spare(self, line: str) -> None:
        """Gives a process that has no launcher a folder of this run in its working directory."""
        if self._settings.launcher_socket is None and self._settings.checkpoint_folder is None:
            spare = self._place(f".atoll/{own_name_of(self._origin.job)}-{line[:8]}/checkpoints")
            spare.checkpointer.counts = self.places[0].checkpointer.counts
            self.places.append(spare)

    def _place(self, url: str) -> Place:
        settings = self._settings
        compress = mode_of(settings.checkpoint_compress)
        shared = PartStore(url, settings.shard, settings.shards, compress=compress)
        shared.older = settings.checkpoint_older
        checkpointer = Checkpointer(
            self._origin,
            every=settings.checkpoint_every,
            interval_s=settings.checkpoint_interval_s,
            keep=settings.checkpoint_keep,
            tell=self._tell,
            metrics=self._metrics,
            progress=shared.progress,
        )
        own = OwnStore(shared, self._origin.island)
        return Place(shared=shared, own=own, checkpointer=checkpointer)

    def _warn(self, text: str) -> None:
        logger.warning("%s", text)
        if self.member.shard == 0:
            self._tell("checkpoint_warning", text)
