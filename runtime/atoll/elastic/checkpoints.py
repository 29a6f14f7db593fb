"""Writes and restores the checkpoints of an elastic island.

Each worker writes the vshards that it owns as one part: part 0 of 3 comes from the first of the
layout's three workers. A checkpoint is complete once all parts of one step and one layout exist,
and any number of workers can restore it. Parts are written, named and deleted as in other jobs
(`atoll.checkpoint`, docs/checkpoints.md), with the layout's digest as their `line`.

With an outer method, all islands must resume from the same round. Nothing is written between a
round's last step and its exchange, so a checkpoint's step determines its round. In every round the
islands announce the rounds that they have saved. Each keeps the newest round that all have saved,
and everything newer.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import torch

from atoll.checkpoint import catalog, marks, read
from atoll.checkpoint.checkpointer import Checkpointer
from atoll.checkpoint.last_round import Committed, LastRound, Place
from atoll.checkpoint.part_store import PartStore
from atoll.checkpoint.site import fit_to_disk
from atoll.checkpoint.storage import open_storage
from atoll.checkpoint.write import Origin, Snapshot
from atoll.elastic.device import HOST
from atoll.elastic.exchange import allocate_states, exchange, pack_states, unpack_states
from atoll.elastic.identity import VShard, Worker
from atoll.elastic.layout import Layout
from atoll.elastic.outer import InterIslandMethod
from atoll.elastic.outer_round import OuterRound
from atoll.elastic.placement import Move
from atoll.elastic.requests import Gather, Program, dump, load, shard_name
from atoll.elastic.roster import LATE
from atoll.elastic.routes import for_moves
from atoll.elastic.stage_worker import StageWorker
from atoll.errors import CheckpointError, MismatchError
from atoll.watching.loss_curve import Curve

if TYPE_CHECKING:
    from torch import Tensor

    from atoll.checkpoint.catalog import Checkpoint
    from atoll.checkpoint.compression import Mode
    from atoll.checkpoint.metrics import CheckpointMetrics
    from atoll.checkpoint.read import PartEntry
    from atoll.checkpoint.storage import Storage
    from atoll.checkpoint.write import WrittenPart

logger = logging.getLogger(__name__)

Stamp = catalog.Key
"""Identifies a checkpoint: its step, and the suffix that its parts share."""


class _WorkerStore(PartStore):
    """A store that remembers which checkpoints were complete when its part was written."""

    def __init__(self, url: str, number: int, count: int, compress: Mode) -> None:
        super().__init__(url, number, count, compress=compress)
        self.steps: tuple[int, ...] = ()

    def completes_checkpoint(self, written: WrittenPart) -> bool:
        whole = self.whole()
        self.steps = tuple(version.round for version in whole)
        return any(written.name in version.names for version in whole)


class WorkerCheckpoints:
    """Writes and reads one worker's checkpoints.

    Thread: the user's. Files are written on a background thread.

    Args:
        every: Steps between two checkpoints.
        keep: The number of complete checkpoints to retain.
        tell: Receives events, like `Reporter.notice`.
        spare: A folder for the last checkpoint, should `url` fail.
        adapts: Keep fewer checkpoints if the disk is too small.
    """

    def __init__(
        self,
        url: str,
        origin: Origin,
        *,
        every: int,
        keep: int,
        outer: InterIslandMethod | None = None,
        tell: Callable[[str, str], None] = lambda kind, text: None,
        metrics: CheckpointMetrics | None = None,
        compress: Mode = "never",
        interval_s: float = 0.0,
        spare: str | None = None,
        adapts: bool = False,
        last: LastRound | None = None,
    ) -> None:
        self.url = url.rstrip("/")
        self._origin, self._notify, self._outer = origin, tell, outer
        self._compress = compress
        new = partial(Checkpointer, every=every, interval_s=interval_s, keep=keep, counts="step")
        self._checkpointers = {
            location: new(origin, tell=tell, metrics=metrics)
            for location in filter(None, (self.url, spare))
        }
        self._checkpointer = self._checkpointers[self.url]
        self._last = last or LastRound(stall_s=0.0)
        self._adapts, self._is_periodic, self._is_announced = adapts, True, False
        self._layout: Layout | None = None  # the one that `_last.places` and `_line` belong to
        self._line = ""
        self.losses = Curve()
        self._partners: list[marks.Member] = []
        self._store: _WorkerStore | None = None
        self._floor = None if outer is None else -1
        """The step of the newest checkpoint whose round all islands have saved."""
        self._checkpoints: dict[Stamp, Checkpoint] = {}

    @property
    def _outer_text(self) -> str | None:
        return None if self._outer is None else self._outer.text()

    # ---- writing ---------------------------------------------------------------------------------

    def announce(self, name: Worker) -> None:
        """Shows the other workers that this one writes to their folder, if it does."""
        root = open_storage(self.url)
        with contextlib.suppress(OSError):  # The first write reports it.
            root.put_mark(marks.Member(0, name).mark, b"")
            self._is_announced = True

    def step_over(self, worker: StageWorker, layout: Layout) -> None:
        """Copies the state if a checkpoint is due, and writes it in the background."""
        committed = self.hold(worker, layout)
        if committed is not None and committed.copy is not None and self._is_periodic:
            copy, store = committed.copy, committed.places[0].shared
            self._checkpointer.round_over(
                worker.step, lambda: [committed.request(store, copy())], layout.workers
            )

    def hold(self, worker: StageWorker, layout: Layout) -> Committed | None:
        """Makes the worker's present step the one to store if the job ends now."""
        if worker.name not in layout.workers or not worker.step:
            self._last.committed = None
            return None
        if layout is not self._layout:
            self._open_places(worker, layout)
        may_write = self._may_write(worker, layout)
        self._last.committed = Committed(
            round=worker.step,
            epoch=layout.epoch,
            line=self._line,
            places=self._last.places,
            member=marks.Member(0, worker.name),
            partners=self._partners,
            losses=tuple(self.losses.points),
            copy=partial(self._take_snapshot, worker, layout) if may_write else None,
            is_own_taken=True,
        )
        return self._last.committed

    def finish(self, worker: StageWorker, layout: Layout, timeout_s: float) -> None:
        """Stores this step in this layout, and waits until nothing has moved for `timeout_s`."""
        self._last.stall_s = max(1.0, timeout_s)
        self.hold(worker, layout)
        self._last.store()
        self._last.wait()

    rescue = finish

    def _open_places(self, worker: StageWorker, layout: Layout) -> None:
        before, self._layout, self._line = self._layout, layout, layout.digest()
        if before is not None and before.workers == layout.workers:
            return
        number, count = layout.workers.index(worker.name), len(layout.workers)
        stores = [_WorkerStore(url, number, count, self._compress) for url in self._checkpointers]
        self._store, places = stores[0], []
        self._store.floor = self._floor
        for store, checkpointer in zip(stores, self._checkpointers.values(), strict=True):
            store.progress = checkpointer.progress
            places.append(Place(shared=store, checkpointer=checkpointer))
        self._last.places = places
        if not self._is_announced:
            return
        members = [marks.Member(0, name) for name in layout.workers]
        if self._store.root.reads_are_cheap:
            with contextlib.suppress(OSError):
                here = marks.members_at(self._store.root) | {members[number]}
                self._store.present = [n for n, member in enumerate(members) if member in here]
        self._partners = [members[n] for n in self._store.present if n != number]
        if before is None:
            owned = (t.nbytes for state in worker.owned.values() for t in state.vectors().values())
            nbytes = sum(owned) * len(self._store.present)
            fit = fit_to_disk(
                places[0], shared_bytes=nbytes, own_bytes=0, adapts=self._adapts, tell=self._notify
            )
            self._checkpointer.keep, self._is_periodic = max(1, fit.keep), fit.keep > 0

    def _may_write(self, worker: StageWorker, layout: Layout) -> bool:
        """Returns whether this worker has state to save and no outer round is pending."""
        is_due = self._outer is not None and self._outer.due(worker.step, worker.rounds)
        return worker.name in layout.workers and worker.step > 0 and not is_due

    def _take_snapshot(self, worker: StageWorker, layout: Layout) -> Snapshot:
        """Copies the owned vshards to the host, as this worker's part of a checkpoint."""
        groups: dict[str, dict[str, Tensor]] = {name: {} for name in worker.vectors}
        for shard, state in worker.held.items():
            if layout.owner(shard) == worker.name:
                if state.version != worker.step:
                    raise CheckpointError("the job ended while this worker took over state")
                for name, tensor in state.vectors().items():
                    groups[name][shard_name(shard)] = tensor.to(HOST, copy=True)
        # "spine" is the stored format's name for the run spec.
        values = {"spine": worker.spec.digest(), "outer": self._outer_text}
        return Snapshot(round=worker.step, op_number=0, values=values, groups=groups)

    def wait(self, timeout_s: float | None = None) -> None:
        """Blocks until no write is in progress."""
        self._checkpointer.wait(timeout_s)

    def round_of(self, stamp: Stamp) -> int:
        """Returns how many rounds of the outer method the checkpoint includes."""
        return 0 if self._outer is None else self._outer.rounds_by(stamp[0])

    def rounds(self) -> list[int]:
        """Returns the rounds of which this island has a complete checkpoint."""
        steps = () if self._store is None else self._store.steps
        return sorted({self.round_of((step, "")) for step in steps})

    def retain_common_round(self, rounds: Iterable[set[int]]) -> None:
        """Protects the newest round that every island has saved from deletion.

        `rounds` has one set per island. An absent island's set is empty, so the round that it may
        resume from stays protected.
        """
        common = set.intersection(*rounds)
        if common and self._store is not None:
            steps = [step for step in self._store.steps if self.round_of((step, "")) in common]
            self._floor = self._store.floor = max(steps, default=self._floor)

    # ---- reading ---------------------------------------------------------------------------------

    def discover(self, spec: str) -> list[Stamp]:
        """Lists the complete checkpoints of the run whose digest is `spec`, newest first.

        The list is empty for a run that was killed before it completed its first checkpoint.

        Raises:
            CheckpointError: The URL is unreadable, or every complete checkpoint has been lost.
            ConfigError: Another job wrote to the URL.
            MismatchError: A checkpoint belongs to another task or outer method.
        """

        def check_entries(storage: Storage, entries: list[PartEntry]) -> None:
            read.require_job(storage, entries, self._origin.job)
            for entry in entries:
                if entry.manifest is None:
                    continue
                values = entry.manifest.values
                if values.get("spine") != spec:
                    raise MismatchError(
                        f"{storage.url}/{entry.name} belongs to another task (seed, layers, "
                        "micro-batches or vshards): name another checkpoint_url to start from "
                        "scratch"
                    )
                if _without_island_names(values.get("outer")) != _without_island_names(
                    self._outer_text
                ):
                    raise MismatchError(
                        f"{storage.url}/{entry.name} was written with another outer method, or "
                        "other settings of it: take those, or name another checkpoint_url to "
                        "start from scratch"
                    )

        try:
            listed = catalog.survey(self.url, check_entries)
        except OSError as error:
            raise CheckpointError(
                f"{self.url}: the checkpoints cannot be listed: {error.strerror or error}; "
                "nothing was started, so that the run does not start from scratch by mistake"
            ) from error
        self._checkpoints = {
            checkpoint.key: checkpoint for checkpoint in listed if checkpoint.is_sound
        }
        torn = [checkpoint for checkpoint in listed if not checkpoint.is_sound]
        if not self._checkpoints and any(
            checkpoint.whole_before or checkpoint.is_whole for checkpoint in torn
        ):
            raise CheckpointError(
                f"{self.url}: none of {len(torn)} checkpoints has all its parts; restore them "
                "from a backup, or name another URL to start from scratch"
            )
        if not self._checkpoints and torn:
            logger.warning("%s: no checkpoint was whole when the last run ended", self.url)
        return list(self._checkpoints)

    def problem(self, stamp: Stamp, *, share: int, of: int) -> str | None:
        """Verifies every `of`-th part, starting at `share`. Returns the first problem, if any."""
        for part in self._checkpoints[stamp].in_order[share::of]:
            assert part.entry.manifest is not None
            error = read.problem_of(part.storage, part.entry.name, part.entry.manifest)
            if error is not None:
                return f"{part.storage.url}/{part.entry.name}: {error}"
        return None

    def load(self, stamp: Stamp, targets: Mapping[VShard, Mapping[str, Tensor]]) -> None:
        """Fills the vectors of these vshards. Raises CheckpointError."""
        wanted: dict[str, dict[str, Tensor]] = {}
        staged = []
        for shard, vectors in targets.items():
            for name, tensor in vectors.items():
                on_host = tensor if tensor.device == HOST else torch.empty_like(tensor, device=HOST)
                wanted.setdefault(name, {})[shard_name(shard)] = on_host
                staged.append((tensor, on_host))
        missing = {(group, name) for group, tensors in wanted.items() for name in tensors}
        for part in self._checkpoints[stamp].in_order:
            missing -= read.load_some(part.storage, part.entry, wanted)
        if missing:
            group, name = min(missing)
            raise CheckpointError(
                f"{self.url}: step {stamp[0]} lacks {group} of vshard {name} and "
                f"{len(missing) - 1} more"
            )
        for tensor, on_host in staged:
            tensor.copy_(on_host)
        text = f"restored step {stamp[0]} from {self.url}"
        logger.info(
            "%s, written %.0f s ago", text, time.time() - self._checkpoints[stamp].created_s
        )
        self._notify("restored", text)


def _without_island_names(text: str | None) -> str | None:
    """Strips the islands' names from an outer method's text: a restart may have other islands."""
    return text and text.rpartition("]")[2]


# ---- starting a run ------------------------------------------------------------------------------


def resume(
    durable: WorkerCheckpoints,
    worker: StageWorker,
    members: Sequence[Worker],
    layout: Layout,
    outer: OuterRound | None,
) -> Program[None]:
    """Loads the newest checkpoint that all workers can read, if there is one.

    Each worker verifies a share of the files and then reads its vshards of the first layout. With
    an outer method the islands first agree on a round. Raises CheckpointError if checkpoints exist
    but none is intact, and MismatchError if workers see different ones.
    """
    replies = yield Gather(
        what="checkpoints", text=dump(found=durable.discover(worker.spec.digest()))
    )
    listings = [[(step, name) for step, name in load(replies[m])["found"]] for m in members]
    common = [stamp for stamp in listings[0] if all(stamp in other for other in listings)]
    if any(listings) and not common:
        raise MismatchError(
            f"workers see different checkpoints at {durable.url}: all must reach the same folder "
            "or URL"
        )
    share = members.index(worker.name)
    problems = []
    intact: dict[int, Stamp] = {}
    """The newest intact checkpoint of each round."""
    for stamp in common:
        if durable.round_of(stamp) in intact:
            continue
        problem = durable.problem(stamp, share=share, of=len(members))
        replies = yield Gather(what="whole", text=dump(wrong=problem))
        results = [load(replies[member])["wrong"] for member in members]
        new_problems = [text for text in results if text is not None]
        if not new_problems:
            intact[durable.round_of(stamp)] = stamp
            if outer is None:
                break
        problems += new_problems
    if problems and not intact:
        raise CheckpointError(
            f"{durable.url}: none of the {len(common)} checkpoints is whole (the newest: "
            f"{problems[0]}); bring one back from a backup, or name another URL to start from "
            "scratch"
        )
    at_round = 0
    if outer is not None:
        if outer.settings.is_late:
            return
        at_round = yield from outer.agree_on_first_round(layout, sorted(intact) or [0])
    if at_round in intact:
        stamp = intact[at_round]
        durable.load(stamp, {shard: state.vectors() for shard, state in worker.held.items()})
        worker.restored(stamp[0], rounds=at_round)
    elif at_round or intact:
        worker.rounds = LATE


def copy_initial_state(worker: StageWorker, layout: Layout) -> Program[None]:
    """Copies the owners' initial state to the backups.

    Workers with different arithmetic draw different initial parameters from the same seed.
    """
    moves = [
        Move(shard=shard, source=layout.owner(shard), target=backup, critical=True)
        for shard in worker.spec.shards()
        if (backup := layout.backup(shard)) is not None
    ]
    label = ("critical", layout.epoch, worker.step)
    content, allocate = partial(pack_states, worker), partial(allocate_states, worker)
    messages = yield from exchange(worker.name, label, for_moves(moves), content, allocate)
    worker.backups.update(unpack_states(worker, messages))
