"""Checkpoints of an elastic island: each worker writes what it owns, any number of them reads it.

The parts of one step in one layout are a checkpoint when all of them are there. They are written,
named and deleted as those of other jobs are (`atoll.checkpoint`, docs/checkpoints.md): part 0 of 3
is what the layout's first worker of three owned. The layout is their line.

With an outer method the islands have to begin at one round together. After the step that ends a
round nothing is written before the round is made, so a checkpoint's step says its round. Islands
tell each other in every round of which rounds they have whole checkpoints, and none deletes the
newest that all have, or what is newer.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import torch

from atoll.checkpoint import catalog, read
from atoll.checkpoint.checkpointer import Checkpointer, Lent
from atoll.checkpoint.part_store import PartStore
from atoll.checkpoint.write import Origin, Snapshot
from atoll.elastic.device import HOST
from atoll.elastic.exchange import exchange, state_room, states, unpacked
from atoll.elastic.identity import VShard, Worker
from atoll.elastic.layout import Layout
from atoll.elastic.outer import InterIslandMethod
from atoll.elastic.outer_round import OuterRound
from atoll.elastic.placement import Move
from atoll.elastic.requests import Gather, Program, dump, load, named
from atoll.elastic.roster import LATE
from atoll.elastic.routes import of_moves
from atoll.elastic.stage_worker import StageWorker
from atoll.errors import CheckpointError, MismatchError

if TYPE_CHECKING:
    from torch import Tensor

    from atoll.checkpoint.catalog import Checkpoint
    from atoll.checkpoint.compression import Mode
    from atoll.checkpoint.metrics import CheckpointMetrics
    from atoll.checkpoint.read import Entry
    from atoll.checkpoint.storage import Storage
    from atoll.checkpoint.write import Written

logger = logging.getLogger(__name__)

Stamp = catalog.Key
"""Identifies a checkpoint: its step, and the suffix that its parts share."""


class _WorkerStore(PartStore):
    """A store that remembers which checkpoints were whole when its part was written."""

    def __init__(self, url: str, number: int, count: int, compress: Mode) -> None:
        super().__init__(url, number, count, compress=compress)
        self.steps: tuple[int, ...] = ()

    def is_news(self, written: Written) -> bool:
        whole = self.whole()
        self.steps = tuple(version.round for version in whole)
        return any(written.name in version.names for version in whole)


class Durable:
    """Writes and reads one worker's checkpoints. Thread: the user's; another one writes."""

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
    ) -> None:
        """every: steps between two checkpoints. keep: how many whole ones stay. tell: receives
        events, as `Session.notice` does. compress: whether files are compressed."""
        self.url = url.rstrip("/")
        self._origin, self._tell, self._outer = origin, tell, outer
        self._compress = compress
        self._new_checkpointer = partial(
            Checkpointer, origin, every=every, keep=keep, tell=tell, metrics=metrics, counts="step"
        )
        self._checkpointer = self._new_checkpointer()
        self._store: _WorkerStore | None = None
        self._floor = None if outer is None else -1
        """The step of the newest checkpoint whose round all islands have saved."""
        self._found: dict[Stamp, Checkpoint] = {}

    @property
    def _outer_text(self) -> str | None:
        return None if self._outer is None else self._outer.text()

    # ---- writing ---------------------------------------------------------------------------------

    def step_over(self, worker: StageWorker, layout: Layout) -> None:
        """Copies the state if a checkpoint is due, and writes it in the background."""
        if self._may_write(worker, layout):
            self._checkpointer.round_over(worker.step, partial(self._lend, worker, layout))

    def finish(self, worker: StageWorker, layout: Layout, timeout_s: float) -> None:
        """Writes the last step, whatever its number, and waits for that."""
        step = worker.step if self._may_write(worker, layout) else 0
        self._checkpointer.finish(step, partial(self._lend, worker, layout), timeout_s)

    def rescue(self, worker: StageWorker, layout: Layout, timeout_s: float) -> None:
        """Does the same after a loss, which may have torn a checkpoint of this very step."""
        self.wait(timeout_s)
        self._checkpointer = self._new_checkpointer()
        self.finish(worker, layout, timeout_s)

    def _may_write(self, worker: StageWorker, layout: Layout) -> bool:
        """After the step that ends a round, nothing is written before the round is made."""
        is_due = self._outer is not None and self._outer.due(worker.step, worker.rounds)
        return worker.name in layout.workers and worker.step > 0 and not is_due

    def _lend(self, worker: StageWorker, layout: Layout) -> list[Lent]:
        groups: dict[str, dict[str, Tensor]] = {name: {} for name in worker.vectors}
        for shard, state in worker.held.items():
            if layout.owner(shard) == worker.name:
                for name, tensor in state.vectors().items():
                    groups[name][named(shard)] = tensor.to(HOST, copy=True)
        number, count = layout.workers.index(worker.name), len(layout.workers)
        if self._store is None or (self._store.number, self._store.count) != (number, count):
            self._store = _WorkerStore(self.url, number, count, self._compress)
        self._store.floor = self._floor
        values = {"spine": worker.spec.digest(), "outer": self._outer_text}
        snapshot = Snapshot(round=worker.step, op_number=0, values=values, groups=groups)
        line = layout.digest()
        return [Lent(store=self._store, snapshot=snapshot, epoch=layout.epoch, line=line)]

    def wait(self, timeout_s: float | None = None) -> None:
        """Returns when nothing is being written."""
        self._checkpointer.wait(timeout_s)

    def round_of(self, stamp: Stamp) -> int:
        """Returns how many rounds of the outer method the checkpoint includes."""
        return 0 if self._outer is None else self._outer.rounds_by(stamp[0])

    def rounds(self) -> list[int]:
        """Returns the rounds that have a whole checkpoint here. Other islands are told these."""
        steps = () if self._store is None else self._store.steps
        return sorted({self.round_of((step, "")) for step in steps})

    def islands_have(self, rounds: Iterable[set[int]]) -> None:
        """Takes the rounds that each island has saved, and keeps the newest common one on disk.
        An island that is away names none, so the round that it may come back to stays."""
        common = set.intersection(*rounds)
        if common and self._store is not None:
            steps = [step for step in self._store.steps if self.round_of((step, "")) in common]
            self._floor = self._store.floor = max(steps, default=self._floor)

    # ---- reading ---------------------------------------------------------------------------------

    def found(self, spec: str) -> list[Stamp]:
        """Lists the checkpoints that have all their parts, newest first. spec: the run's digest.

        A run that was killed before its first checkpoint was whole begins anew. Raises
        CheckpointError when the URL cannot be read or every whole checkpoint is gone, ConfigError
        when another job wrote there, and MismatchError for another task or outer method.
        """

        def is_ours(storage: Storage, entries: list[Entry]) -> None:
            read.require_job(storage, entries, self._origin.job)
            for entry in entries:
                if entry.manifest is None:
                    continue
                values = entry.manifest.values
                if values.get("spine") != spec:
                    raise MismatchError(
                        f"{storage.url}/{entry.name} is of another task (seed, layers, "
                        "micro-batches or vshards): name another checkpoint_url to begin anew"
                    )
                if _method(values.get("outer")) != _method(self._outer_text):
                    raise MismatchError(
                        f"{storage.url}/{entry.name} was written with another outer method, or "
                        "other settings of it: take those, or name another checkpoint_url to begin "
                        "anew"
                    )

        try:
            found = catalog.survey(self.url, is_ours)
        except OSError as error:
            raise CheckpointError(
                f"{self.url}: the checkpoints cannot be listed: {error.strerror or error}; "
                "nothing was started, so that the run does not begin anew by mistake"
            ) from error
        self._found = {one.key: one for one in found if one.is_sound}
        torn = [one for one in found if not one.is_sound]
        if not self._found and any(one.whole_before or one.is_whole for one in torn):
            raise CheckpointError(
                f"{self.url}: of none of {len(torn)} checkpoints all parts are there; bring them "
                "back from a backup, or name another URL to begin anew"
            )
        if not self._found and torn:
            logger.warning("%s: no checkpoint was whole when the last run ended", self.url)
        return list(self._found)

    def problem(self, stamp: Stamp, *, share: int, of: int) -> str | None:
        """Verifies the parts that fall to reader number `share` of `of`; returns the first
        fault."""
        for part in self._found[stamp].in_order[share::of]:
            assert part.entry.manifest is not None
            wrong = read.problem_of(part.storage, part.entry.name, part.entry.manifest)
            if wrong is not None:
                return f"{part.storage.url}/{part.entry.name}: {wrong}"
        return None

    def load(self, stamp: Stamp, targets: Mapping[VShard, Mapping[str, Tensor]]) -> None:
        """Fills the vectors of these vshards. Raises CheckpointError."""
        wanted: dict[str, dict[str, Tensor]] = {}
        staged = []
        for shard, vectors in targets.items():
            for name, tensor in vectors.items():
                on_host = tensor if tensor.device == HOST else torch.empty_like(tensor, device=HOST)
                wanted.setdefault(name, {})[named(shard)] = on_host
                staged.append((tensor, on_host))
        missing = {(group, name) for group, named_ in wanted.items() for name in named_}
        for part in self._found[stamp].in_order:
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
        logger.info("%s, written %.0f s ago", text, time.time() - self._found[stamp].created_s)
        self._tell("restored", text)


def _method(text: str | None) -> str | None:
    """Strips the islands' names from an outer method's text: a restart may have other islands."""
    return text and text.rpartition("]")[2]


# ---- where a run begins --------------------------------------------------------------------------


def resumed(
    durable: Durable,
    worker: StageWorker,
    members: Sequence[Worker],
    layout: Layout,
    outer: OuterRound | None,
) -> Program[None]:
    """Loads the newest checkpoint that all workers can read, if there is one.

    Each worker verifies some of the files and then reads what it holds in the first layout. With an
    outer method the islands first agree on a round. Raises CheckpointError when there are
    checkpoints and none is whole, and MismatchError when workers see different ones.
    """
    told = yield Gather(what="checkpoints", text=dump(found=durable.found(worker.spec.digest())))
    lists = [[(step, name) for step, name in load(told[m])["found"]] for m in members]
    common = [stamp for stamp in lists[0] if all(stamp in other for other in lists)]
    if any(lists) and not common:
        raise MismatchError(
            f"workers see different checkpoints at {durable.url}: all must reach the same folder "
            "or URL"
        )
    share = members.index(worker.name)
    problems = []
    whole: dict[int, Stamp] = {}
    """The newest whole checkpoint of each round."""
    for stamp in common:
        if durable.round_of(stamp) in whole:
            continue
        wrong = durable.problem(stamp, share=share, of=len(members))
        told = yield Gather(what="whole", text=dump(wrong=wrong))
        said = [load(told[member])["wrong"] for member in members]
        found = [text for text in said if text is not None]
        if not found:
            whole[durable.round_of(stamp)] = stamp
            if outer is None:
                break
        problems += found
    if problems and not whole:
        raise CheckpointError(
            f"{durable.url}: none of the {len(common)} checkpoints is whole (the newest: "
            f"{problems[0]}); bring one back from a backup, or name another URL to begin anew"
        )
    at_round = 0
    if outer is not None:
        if outer.settings.is_late:
            return
        at_round = yield from outer.beginning(layout, sorted(whole) or [0])
    if at_round in whole:
        stamp = whole[at_round]
        durable.load(stamp, {shard: state.vectors() for shard, state in worker.held.items()})
        worker.restored(stamp[0], rounds=at_round)
    elif at_round or whole:
        worker.rounds = LATE


def spread(worker: StageWorker, layout: Layout) -> Program[None]:
    """Copies the owners' initial state to the backups. Workers of different kinds draw different
    initial parameters from the same seed."""
    made = [
        Move(shard=shard, source=layout.owner(shard), target=backup, critical=True)
        for shard in worker.spec.shards()
        if (backup := layout.backup(shard)) is not None
    ]
    label = ("critical", layout.epoch, worker.step)
    content, size = partial(states, worker), partial(state_room, worker)
    arrived = yield from exchange(worker.name, label, of_moves(made), content, size)
    worker.backups.update(unpacked(worker, arrived))
