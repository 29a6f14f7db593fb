"""Starts the job's data loop: checks a request, and plans its data.

The loop yields `atoll.data.records`. `Session.batches` takes the batches out of them, and a
trainer's `JobLoop` also counts them in its own steps.

Thread: the user's.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from fractions import Fraction
from functools import partial
from typing import TYPE_CHECKING, Any

from atoll import errors
from atoll.control.activity import WORK_LIMIT_S
from atoll.control.membership.peer_ids import relative_size
from atoll.control.membership.usage import Cause
from atoll.control.time_sheet import TimeSheet
from atoll.data.agreement import check_arguments, first_value, gather_of
from atoll.data.batch_cut import described
from atoll.data.batches import Batches, Cursor, LoopLimits, Source
from atoll.data.content import difference
from atoll.data.loading import Collate, Loader
from atoll.data.matching import arguments_of
from atoll.data.plan import Plan
from atoll.data.ranks import WHOLE, DataRank, check_data_ranks, data_rank_of
from atoll.data.same_data import SameData
from atoll.data.shards.batches import (
    StreamCalls,
    StreamSource,
    check_options,
    plans_of,
)
from atoll.data.shards.plan import ShardPlan
from atoll.data.shards.source import Shards, sources_of
from atoll.data.silos.batches import Steering
from atoll.data.silos.roster import Claim
from atoll.data.sources.reading import Reading
from atoll.data.spare import spare_batches
from atoll.script_state.frames import is_of_script, variables_of
from atoll.script_state.variables.draws import Draws
from atoll.session.data_loop.common import CommonDataLoop
from atoll.session.data_loop.roster import RosterDataLoop, RosterMemory
from atoll.session.data_marks import mark_data

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh

    from atoll.data.sources.loops import LoopSource
    from atoll.session.data_loop.host import DataHost
    from atoll.session.progress import RoundOwner

logger = logging.getLogger(__name__)

_EPOCHS_UNKNOWN = (
    "the job goes on from an earlier run's step, but counts its epochs from 0; if that run has "
    'finished n epochs, pass resume_from={"position": step, "epoch": n} and count all epochs'
)
_MOST_EMPTY_LOOPS = 100_000
"""A script with more loops in a training that is over waits for progress, which cannot come."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataRequest:
    """The arguments of `Session.batches`, which documents them."""

    dataset: Any
    batch_size: int
    limits: LoopLimits
    seed: int = 0
    accumulate: int = 1
    drop_last: bool = False
    data_parallel: DeviceMesh | ProcessGroup | None = None
    collate: Collate | None = None
    num_workers: int = 0
    loader: Mapping[str, Any] = field(default_factory=dict)
    steering: Steering = field(default_factory=Steering)
    is_global: bool = False
    """Whether the script has named the batch of the job."""


@dataclass(frozen=True, slots=True)
class _Loop:
    """One iteration over `Session.batches`. A joiner rightly skips whole loops, so a wrong limit
    shows only beside the loop before."""

    limits: LoopLimits
    plan: Mapping[str, object]
    has_trained: bool = False

    @property
    def amounts(self) -> dict[str, int]:
        return {name: amount for name, amount in asdict(self.limits).items() if amount is not None}

    def check_after(self, before: _Loop) -> None:
        """Raises MisuseError if the only limit of `before` has left this loop nothing to do."""
        if len(before.amounts) != 1 or not before.limits.counts_work:
            return
        ((name, reached),) = before.amounts.items()
        wanted = self.amounts.get(name, math.inf)
        if wanted < reached or (wanted == reached and self.plan != before.plan):
            raise errors.MisuseError(
                f"this loop with {name}={wanted} would not train, because the one before it had "
                f"{name}={reached}; limits count from the job's start, so pass "
                f"{name}={reached + wanted}"
            )

    def is_skipped_after(self, before: _Loop) -> bool:
        """Returns whether this loop was meant as a new phase, and has taken no step."""
        is_new = self.plan != before.plan or self.amounts.keys() != before.amounts.keys()
        return is_new and before.has_trained and not self.has_trained


class DataCalls:
    """Keeps one process's position in the data across calls of `Session.batches`.

    Args:
        leave: Removes the island from the view.
        announce: Called with the round and epoch limits when an iteration starts.
    """

    def __init__(
        self,
        session: DataHost,
        *,
        leave: Callable[[], None],
        announce: Callable[[LoopLimits, int], None],
    ) -> None:
        self._session, self._leave_view, self._announce = session, leave, announce
        # If every epoch of `epochs` reads the data once: the running one, and the run's last.
        self._running_epoch = self._final_epoch = 0
        self._cursor = Cursor(gather_of(session, session.shards))
        self._streams = StreamCalls(session, self._cursor)
        self._same = SameData(self._cursor.gather, variables_of)
        self._roster = RosterMemory()
        self._has_left = False
        self._ended = _Loop(LoopLimits(), {})
        self._loops = 0
        self._source: LoopSource | None = None
        self._looked_at: LoopLimits | None = None
        self._told: object = None

    def batches(self, method: RoundOwner, request: DataRequest) -> Iterator[Any]:
        """Returns the iterator for one call: over records for a trainer, and over batches for a
        script. Raises MisuseError."""
        counts = {"batch_size": request.batch_size, "accumulate": request.accumulate}
        counts |= {name: getattr(request.limits, name) for name in ("steps", "samples", "tokens")}
        for name, value in counts.items():
            if value is not None and value < 1:
                raise errors.MisuseError(f"{name} must be at least 1, not {value}")
        part = DataRank(index=self._session.shard, count=self._session.shards)
        if request.data_parallel is not None:
            part = data_rank_of(request.data_parallel)
        steering, script = request.steering, self._session.script
        if (log_dir := self._session.training.given.log_dir) is not None:
            mark_data(log_dir, is_private=steering.kind == "private")
        if request.is_global:
            request, steering = (
                _for_one_process(request, part.count / relative_size(self._session.peer_id)),
                replace(steering, divides=True),
            )
        if steering.divides and method.why_undivided:
            raise errors.MisuseError(
                f"global_batch_size cannot be used, because {method.why_undivided}; give batch_size"
            )
        source, earlier = self._source_of(method, request, part), self._session.progress.earlier
        if earlier.epochs and request.limits.epochs:
            left = max(0, request.limits.epochs - earlier.epochs)
            request = replace(request, limits=replace(request.limits, epochs=left))
        plan, run = self._plan(method, request, source, part, steering)

        def begin() -> Iterator[Any]:
            script.after_epoch()
            if self._session.wind_down.is_over:
                self._session.progress.is_at_limit = False
                self._session.end_if_halted()
                return iter(())
            return self._session.wind_down.until_halted(checked())

        def checked() -> Generator[Any, None, None]:
            nonlocal plan, run
            (sheet := self._session.collectives.activity.sheet).mark(Cause.OTHER)
            check_data_ranks(part, self._cursor.gather)
            if steering.content is None:  # A trainer has compared its loaders.
                source.compare(self._cursor.gather, is_strict=self._has_to_divide(request))
            if source.own:
                plan, run = self._plan(method, request, source, WHOLE, steering)
            more = {**asdict(request.limits), "private": (steering.kind, steering.options)}
            check_arguments(plan | more, self._cursor.gather)
            _Loop(request.limits, plan).check_after(self._ended)
            limits = self._cursor.limits(request.limits)
            is_one_epoch = request.limits == LoopLimits()
            last = self._final_epoch if is_one_epoch and limits.epochs == self._running_epoch else 0
            self._session.progress.ask_for(LoopLimits(epochs=last) if last else request.limits)
            self._announce(limits, last)
            self._loops += 1
            number, batches = self._loops, loop(limits)
            script.data = request.dataset, *request.loader.values()
            script.is_private = partial(_is_private, steering, method)
            if not steering.is_trainers:  # A trainer finds its place by itself.
                is_first = self._loops == 1 and not self._session.shard
                if is_first and request.limits.counts_epochs and earlier.lacks_epochs:
                    logger.warning(_EPOCHS_UNKNOWN)
                number = script.begin(limits, counts_epochs=is_one_epoch)
                named = {field.name: getattr(request, field.name) for field in fields(request)}
                named |= source.changes
                spare = partial(spare_batches, named["dataset"], named, (limits.epochs or 1) - 1)
                batches = (record.batch for record in batches)
                batches = script.following(batches, method.restore_model, spare)
            sheet.mark(Cause.ATOLL)
            yield from _drawing(self._session.draws, sheet, batches, f"loop {number}")

        def loop(limits: LoopLimits) -> Iterator[Any]:
            activity = self._session.collectives.activity
            activity.trains()
            began, progress = method.status(), self._session.progress
            progress.is_at_limit = False
            if self._session.training.is_over:
                self._pass_through(method, source.changes["dataset"], steering)
                return
            yield from run(limits)
            progress.is_at_limit = not self._has_left
            now = method.status()
            has_trained = now.steps_taken > began.steps_taken
            before, self._ended = self._ended, _Loop(limits, plan, has_trained)
            was_over = now.running == began.running and not self._has_left
            may_skip = steering.is_trainers or self._session.comeback.count
            if was_over and self._ended.is_skipped_after(before) and not may_skip:
                raise errors.LoopError(
                    "a loop over session.batches has not trained, because the loops before it had "
                    "reached its limit; limits and epochs count from the job's start, so add theirs"
                )
            # Scripts evaluate and save here, and a restart would gain nothing.
            activity.advanced("past its training loop", WORK_LIMIT_S)

        return Batches(begin)

    def epochs(self, count: int) -> Iterator[int]:
        """Implements `Session.epochs`."""
        session, first = self._session, self._session.progress.earlier.epochs
        session.progress.ask_for(LoopLimits(epochs=count - first))
        while not session.wind_down.is_over:
            if (start := session.script.next_epoch(count, self._cursor.epochs, first)) is None:
                session.progress.is_at_limit = True
                return
            self._running_epoch, self._final_epoch = start.epoch - first + 1, count - first
            self._cursor.epochs = start.passes
            session.draws.skip_to(f"loop {start.loops}")
            yield start.epoch
            session.script.after_epoch()

    def ask(self, method: RoundOwner, **wishes: Any) -> None:
        """Sets `SiloReport.stops` or `SiloReport.first_epoch` in a job with a roster."""
        self._roster.say(method, **wishes)

    def close(self) -> None:
        """Stops reading streams."""
        self._streams.close()

    def _source_of(self, method: RoundOwner, request: DataRequest, part: DataRank) -> LoopSource:
        """Returns what the job divides of a call's data, such as its sampler's epochs."""
        from atoll.data.sources.loops import LoopSource

        has_data_set = method.status().ledger.plan is not None
        reading = Reading(
            part=part,
            counts_epochs=request.limits.counts_epochs,
            is_released=method.stream.is_released,
            is_whole=method.stream.is_whole and self._source is None,
            is_indexed=part.count == 1 and has_data_set and not method.stream.is_open,
            variables_of=variables_of,
            is_of_script=is_of_script,
        )
        if self._source is None or not self._source.serves(request, reading):
            self._source = LoopSource(request, reading)
        return self._source

    def _has_to_divide(self, request: DataRequest) -> bool:
        """Returns whether several islands read the data, or several processes whole epochs."""
        has_others = len(self._session.view.members) > 1 and request.steering.kind == "shared"
        return has_others or (request.limits.counts_epochs and self._session.shards > 1)

    def _pass_through(self, method: RoundOwner, data: object, steering: Steering) -> None:
        """Stands in for a loop of a training that is over. Raises MismatchError."""
        training, ledger = self._session.training, method.status().ledger
        if self._loops > _MOST_EMPTY_LOOPS:
            raise errors.MisuseError(
                f"training {training.number} is over, but the script keeps asking for its batches; "
                "leave its loop when session.batches gives none"
            )
        # A later loop may be another phase, and a silo with private data may be new.
        is_shared = ledger.roster is None or len(ledger.roster.silos) == 1
        if self._loops > 1 or steering.kind == "private" or not is_shared:
            return
        stream = sources_of(data) if steering.content is None else None
        own = steering.content or self._same.read(data, stream and stream[0])
        stored = ledger.roster.silos[0].data.content if ledger.roster else ledger.content
        if name := difference(own, stored):
            raise errors.MismatchError(
                f"the script is in its training {training.number}, which the job has finished with "
                f"other data ({name} has other values); if the script skips finished trainings, "
                'give each its number, as in atoll.join({"training": fold + 1})'
            )

    def _plan(
        self,
        method: RoundOwner,
        request: DataRequest,
        given: LoopSource,
        part: DataRank,
        steering: Steering,
    ) -> tuple[dict[str, object], Callable[..., Iterator[Any]]]:
        """Returns the arguments that the island's processes must agree on, and a function that
        creates the iterator."""
        if request.is_global and "batch_size" in given.changes:
            raise errors.MisuseError(
                "global_batch_size cannot be used with a batch_sampler, a sampler whose length "
                "changes, or data that divides itself among processes; give batch_size"
            )
        request, own = replace(request, **given.changes), given.own
        data, collate, is_one_epoch = (
            request.dataset,
            request.collate,
            request.limits == LoopLimits(),
        )
        # A plan describes an island of full size, so that it is the same on all islands.
        size = relative_size(self._session.peer_id)
        processes, remainder = divmod(part.count, size)
        if remainder:
            raise errors.MisuseError(
                f"data_parallel has {part.count} ranks, which does not fit an island of {size} "
                "the size of the largest; use the same number of processes per sample on all "
                "islands"
            )
        common: dict[str, Any] = {
            "steps": method.script_steps,
            "seed": request.seed,
            "processes": processes,
            "accumulate": request.accumulate,
            "drop_last": request.drop_last,
        }
        plan = Plan(
            samples=0, batch_size=request.batch_size * processes * request.accumulate, **common
        )
        shuffle = steering.shuffle.kind if steering.shuffle else 0
        plan = replace(plan, follows_loader=steering.follows_loader, shuffle=shuffle)
        plan = replace(plan, run_length=steering.run_length)
        if steering.divides:
            grain = steering.cut.grain(request.batch_size, request.accumulate)
            verdict = str(steering.cut.verdict or "")
            plan = replace(plan, grain=grain, is_free=steering.cut.is_free, verdict=verdict)
            plan = replace(plan, takes_turns=steering.takes_turns, guarded=steering.guarded)
        stream = sources_of(data)
        if stream is not None:
            check_options(request.num_workers, request.loader)
            base = ShardPlan(
                shards=1,
                batch_size=request.batch_size,
                fingerprint=f"divided among {own.processes} processes" if own else "",
                width=int(not method.stream.is_released),
                skips=self._session.settings.skip_unreadable,
                **common,
            )
            plans = plans_of(base, *stream)
            make = partial(self._streams.source, data, stream[0], plans, part, collate, plan, own)
            run = partial(
                self._iterate,
                method,
                make,
                plan,
                data,
                stream[0],
                steering,
                is_one_epoch=is_one_epoch,
            )
            return {"the stream, or arguments of session.batches": plans}, run
        if method.stream.is_open:
            raise errors.MisuseError(
                "this job began with a stream and cannot continue with a map-style data set; "
                "keep the stream, or start a new job"
            )
        # A script that names the job's batch takes only the order from its sampler.
        keeps_batches = getattr(data, "keeps_batches", False) is True and not request.is_global
        source = Source(
            loader=Loader(data, collate, workers=request.num_workers, options=request.loader),
            cursor=self._cursor,
            plan=replace(
                plan,
                samples=len(data),
                fingerprint=str(getattr(data, "fingerprint", "")),
                group=request.batch_size if keeps_batches else 0,
            ),
            part=part,
            island_size=size,
            is_new_data=self._session.settings.new_data,
            counts_epochs=request.limits.counts_epochs,
            shuffle=steering.shuffle,
        )
        run = partial(
            self._iterate,
            method,
            lambda: source,
            source.plan,
            data,
            None,
            steering,
            is_one_epoch=is_one_epoch,
        )
        return arguments_of(source.plan), run

    def _iterate(
        self,
        method: RoundOwner,
        make_source: Callable[[], Source | StreamSource],
        plan: Plan,
        data: object,
        streams: Sequence[Shards] | None,
        steering: Steering,
        limits: LoopLimits,
        *,
        is_one_epoch: bool,
    ) -> Iterator[Any]:
        """Returns the data loop for common data, or the one for a job with a roster. `is_one_epoch`
        says that the script asks for one epoch at a time, so that it may draw its data anew for
        each."""
        if limits != self._looked_at and not self._streams.is_reading:
            self._same.look_again(data, streams)
        self._looked_at, source = limits, make_source()
        if steering.content is None:
            is_own = isinstance(source, StreamSource) and source.own is not None
            content = self._same.read(data, streams, may_differ=is_own)
        else:
            content = first_value(steering.content, self._cursor.gather)
        source = method.adapted(source)  # Replicas cut the data into steps.
        status = method.status()
        if steering.kind == "shared" and not steering.is_trainers and not status.ledger.roster:
            common = CommonDataLoop(
                session=self._session,
                owner=method,
                source=source,
                limits=limits,
                leave=self._leave,
                same=self._same,
                may_be_redrawn=is_one_epoch,
            )
            return self._telling(method, common.records(), plan, steering)
        if isinstance(source, StreamSource) and (steering.kind != "shared" or steering.is_trainers):
            source.reader.hide_states(trusts_shards=steering.is_trainers)
        claim = Claim(
            name=steering.options.name or self._session.island,
            kind=steering.kind,
            plan=replace(plan, samples=plan.samples or steering.length),
            streams=() if isinstance(source, Source) else source.plans,
            content=content,
            has_weight=steering.options.weight is not None,
        )
        if self._same.is_redrawn(status, claim, may_be=is_one_epoch or steering.is_trainers):
            claim = replace(claim, content="", is_redrawn=True)
        # A trainer's one call spans all epochs. Its stream cannot be read beside the job's reader.
        watched = content if steering.is_trainers and not streams else ""
        with_roster = RosterDataLoop(
            session=self._session,
            owner=method,
            source=source,
            limits=limits,
            leave=self._leave,
            memory=self._roster,
            claim=claim,
            steering=steering,
            has_changed=partial(self._same.has_changed, watched, data, None),
        )
        return self._telling(method, with_roster.records(), plan, steering)

    def _telling(
        self, method: RoundOwner, batches: Iterator[Any], plan: Plan, steering: Steering
    ) -> Iterator[Any]:
        """Has the oldest island say how the batch is divided, at first and whenever the islands
        change."""
        if not (steering.divides or steering.is_trainers):
            yield from batches
            return
        session, share_number = self._session, None
        for batch in batches:
            status = method.status()
            if share_number != status.share.number:
                share_number, ledger, view = status.share.number, status.ledger, session.view
                peers = [share.peer for share in ledger.ahead or ledger.shares if share.sizes]
                now = (ledger.division.plan, peers) if ledger.division else len(view.ids) > 1
                is_whole = ledger.division is None or set(peers) == set(view.ids)
                if is_whole and now not in (self._told, False) and not session.shard:
                    self._told, names = now, {member.id: member.island for member in view.members}
                    if view.ids[:1] == (session.peer_id,):
                        session.notice("batch", described(ledger, plan, steering.cut, names))
            yield batch

    def _leave(self) -> None:
        self._has_left = True
        self._leave_view()


def _drawing(draws: Draws, sheet: TimeSheet, batches: Iterator[Any], place: str) -> Iterator[Any]:
    """Loads the batches, and runs the loop's body, with the island's own random numbers."""
    try:
        sheet.mark("batch")
        draws.enter()
        with contextlib.ExitStack() as joining:
            if not sheet.steps:  # Before their first batch, the islands compare their data.
                joining.enter_context(sheet.on(Cause.JOINING))
            for batch in batches:
                joining.close()
                yield batch
                sheet.mark("batch")
                draws.enter()
    finally:
        sheet.mark(Cause.OTHER)
        draws.leave(place)


def _for_one_process(request: DataRequest, processes: Fraction) -> DataRequest:
    """Returns the request with the batch that a process has if the largest island is alone."""
    batches = math.ceil(processes) * request.accumulate
    if request.batch_size % batches:
        raise errors.MisuseError(
            f"global_batch_size={request.batch_size} must be a multiple of {batches}, since each "
            f"of an island's {processes} processes takes {request.accumulate} batches in a step"
        )
    return replace(request, batch_size=request.batch_size // batches)


def _is_private(steering: Steering, method: RoundOwner) -> bool:
    roster = method.status().ledger.roster
    return steering.kind == "private" or (roster is not None and len(roster.silos) > 1)
