"""The user's iterator over the data: batches of this process, share after share of its island.

It belongs to the user's thread. When this island has no share of the running round (it has just
joined, or the pass is nearly over) it takes part in the round's exchange with weight zero and goes
on with the next, so the user's loop has no code for that.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Protocol

from atoll import errors
from atoll.data import ledger as ledgers
from atoll.data.agreement import Agreed, Gather, agreed, alone
from atoll.data.loading import Loader
from atoll.data.order import order_of, permuted
from atoll.data.parts import WHOLE, DataRank
from atoll.data.plan import Plan, part
from atoll.data.sampling import Pass, next_positions, sample_lists
from atoll.data.tokens import Tokens, tokens_of
from atoll.membership.peer_ids import relative_size

if TYPE_CHECKING:
    from atoll.data.order import Integers

logger = logging.getLogger(__name__)


class RoundMethod(Protocol):
    """Defines what a method shows to the data: the round, the ledger, and how to end a round."""

    sync_every: int
    running: int
    """The round that this island is in; the exchanges of the one before may be under way."""

    turn: int
    """Changes when this island begins with another share."""

    @property
    def ledger(self) -> ledgers.Ledger: ...
    @property
    def share(self) -> ledgers.Spans: ...
    @property
    def data_epoch(self) -> int: ...
    def open_ledger(self, plan: Plan) -> None: ...
    def begin_share(self, batches: int) -> None: ...
    def drew(self, samples: int, tokens: int) -> None: ...
    def end_round(self) -> None: ...
    def finish(self) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Says what ends the data: `rounds` outer rounds or `epochs` passes of the job, whichever comes
    first."""

    rounds: int | None = None
    epochs: int | None = None

    def reached(self, rounds: int, epochs: int) -> bool:
        done = self.rounds is not None and rounds >= self.rounds
        return done or (self.epochs is not None and epochs >= self.epochs)


class Cursor:
    """Tracks where this process is in its data. It outlives an iterator that is not read to its
    end."""

    def __init__(self, gather: Gather = alone) -> None:
        self.gather = gather
        self.tokens = Tokens(gather)
        self.plan: Plan | None = None
        """The last iterator's plan."""
        self.drawn = 0
        """Batches of the share that was begun last."""
        self._turn = -1
        self._passes = 0
        self._told = False

    def limits(self, rounds: int | None, epochs: int | None) -> Limits:
        """Returns the next iterator's limits, by default one more pass."""
        if rounds is None and epochs is None:
            epochs = self._passes + 1
        self._passes = max(self._passes, epochs or 0)
        return Limits(rounds=rounds, epochs=epochs)

    def begin(self, turn: int) -> None:
        """A share begins, or goes on after an iterator that was not read to its end."""
        if turn != self._turn:
            self._turn, self.drawn = turn, 0
            self.tokens.begin()

    def missed_steps(self) -> None:
        """A share's batches are over, and the method waits for more steps."""
        if not self._told:
            self._told = True
            logger.warning(
                "outer.step() was called less often than session.batches gave data for, so that a "
                "round had fewer than sync_every optimizer steps; with gradient accumulation call "
                "session.batches(..., accumulate=N), N the batches of one optimizer step"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """Holds where one call's batches come from, and what it knows of the rest of its island and
    job."""

    method: RoundMethod
    loader: Loader
    cursor: Cursor
    plan: Plan
    part: DataRank = WHOLE
    island_size: Fraction = Fraction(1)
    """This island's processes, relative to those that the plan is for."""
    is_leaving: Callable[[], bool] = lambda: False
    """Whether this process was told that its island is to leave."""
    leave: Callable[[], None] = lambda: None
    compare: Callable[[Plan, Plan | None], None] = lambda plan, before: None
    """Compares a plan that was opened here, in the place of another, with that of other islands."""


class Batches(Iterator[Any]):
    """An iterator that gives the next pass to a loop that begins after it has come to its end."""

    def __init__(self, begin: Callable[[], Iterator[Any]]) -> None:
        self._begin = begin
        self._running: Iterator[Any] | None = None
        self._is_over = False

    def __iter__(self) -> Batches:
        if self._is_over:
            self._running, self._is_over = None, False
        return self

    def __next__(self) -> Any:
        if self._is_over:
            raise StopIteration
        if self._running is None:
            self._running = self._begin()
        try:
            return next(self._running)
        except StopIteration:
            self._is_over = True
            raise


def iterate(source: Source, limits: Limits) -> Iterator[Any]:
    """Batches until the limits are reached or the island is to leave; closes the loader.

    Raises MisuseError when the data set is too small, MismatchError when it differs from that of
    the other islands.
    """
    method, is_open = source.method, False
    while True:
        share = agreed(method, source.cursor.gather, leaving=source.is_leaving())
        is_over = limits.reached(method.running, share.epoch)
        if is_over or share.leaving:
            break
        if is_open:
            yield from _round(source, share)
        else:
            open_ledger(source)
            is_open = True
    source.cursor.plan = source.plan
    source.loader.close()
    method.finish()
    if not is_over:
        # The others go on: a collective that the program still calls would not be theirs.
        source.leave()


class _PlansDiffer(errors.MismatchError):
    """theirs: the plan that this island's is compared with."""

    def __init__(self, message: str, theirs: Plan) -> None:
        super().__init__(message)
        self.theirs = theirs


def open_ledger(source: Source) -> None:
    """Gives the islands their shares, unless the job has done that.

    The data set, and how it is cut, may change from pass to pass. Raises MisuseError and
    MismatchError.
    """
    try:
        _open_ledger(source)
    except _PlansDiffer as error:
        explain = getattr(source.loader.dataset, "difference", None)
        why = explain(error.theirs.fingerprint) if callable(explain) else ""
        raise errors.MismatchError(f"{error}; {why}" if why else str(error)) from None


def _open_ledger(source: Source) -> None:
    method, mine = source.method, source.plan
    if mine.samples < mine.least:
        raise errors.MisuseError(_too_small(mine))
    jobs = method.ledger.plan
    if jobs is not None:
        if not (_is_former(mine, jobs) or _has_changed(source, jobs)):
            check_plan(mine, jobs)
            method.open_ledger(jobs)  # Another shard group of this process may not have it yet.
            return
        if mine.batch_size == jobs.batch_size:
            mine = replace(mine, grown=jobs.grown)
    method.open_ledger(mine)
    source.compare(mine, jobs)


def _is_former(mine: Plan, jobs: Plan) -> bool:
    """Whether a former version of atoll dealt out the data, which gave all processes of an island
    the same batches, and knew nothing of the newer arguments."""
    if jobs.processes or arguments_of(mine) == arguments_of(jobs):
        return False
    known = {"processes": 1, "accumulate": 1, "drop_last": False}
    if mine.processes > 1:  # a batch was the island's, now it is a process's
        known["batch_size"] = jobs.batch_size
    return {**arguments_of(mine), **known} == arguments_of(jobs)


def _has_changed(source: Source, jobs: Plan) -> bool:
    """Whether a pass begins for which this program asks for other data than for the last one."""
    method, before = source.method, source.cursor.plan
    if (
        before is None
        or arguments_of(before) != arguments_of(jobs)
        or arguments_of(source.plan) == arguments_of(jobs)
    ):
        return False
    # NoLoCo counts its passes by itself: its data stay the same.
    return ledgers.at_start(method.ledger) and method.data_epoch == method.ledger.epoch


def check_plan(mine: Plan, theirs: Plan, whose: str = "the job's") -> None:
    """Raises MismatchError that names what differs."""
    others = arguments_of(theirs)
    for name, value in arguments_of(mine).items():
        if value != others[name]:
            raise _PlansDiffer(
                f"this island's data has {name} = {value}, {whose} {others[name]}; start all "
                "islands with the same data set, and the same arguments of session.batches",
                theirs,
            )


def arguments_of(plan: Plan) -> dict[str, object]:
    """A plan in the words of those who call `Session.batches`."""
    return {
        "samples": plan.samples,
        "batch_size": plan.batch_size // plan.parts,
        "sync_every": plan.steps,
        "processes": max(1, plan.processes),
        "accumulate": plan.accumulate,
        "drop_last": plan.drop_last,
        "seed": plan.seed,
        "fingerprint": plan.fingerprint,
    }


def _too_small(plan: Plan) -> str:
    if not plan.samples:
        return "the data set is empty"
    size = plan.batch_size // plan.parts if plan.drop_last else 1
    return (
        f"the data set has {plan.samples} samples, and an island needs {plan.least} for one "
        f"optimizer step: {size} for each of {plan.accumulate} batches in {plan.processes} "
        "processes; take more data, fewer processes or smaller batches, or leave drop_last out"
    )


def _round(source: Source, share: Agreed) -> Iterator[Any]:
    method, cursor, mine = source.method, source.cursor, source.part
    plan, turn = (method.ledger.plan or source.plan).scaled(source.island_size), method.turn
    steps = list(plan.cut(ledgers.count(share.spans)))
    several = range(plan.accumulate)
    batches = [part(*step, index, plan.accumulate) for step in steps for index in several]
    cursor.begin(turn)
    method.begin_share(len(steps))
    left = batches[cursor.drawn :]
    own = [part(*batch, mine.index, mine.count) for batch in left]
    order = order_of(source.loader.dataset, plan.samples)
    pass_ = Pass(samples=plan.samples, seed=plan.seed, epoch=share.epoch, order=order)
    sizes = sum(relative_size(one.peer) for one in method.ledger.shares)
    members = max(Fraction(1), sizes / source.island_size)

    def following(places: Integers) -> Integers:
        return pass_.samples_at(next_positions(share.spans, members, places))

    lists = sample_lists(pass_, share.spans, own)
    loaded = source.loader.batches(lists, following) if left else ()
    for (begin, end), (first, last), batch in zip(left, own, loaded, strict=True):
        cursor.drawn += 1
        tokens = cursor.tokens.drew(
            tokens_of(batch, last - first),
            end - begin,
            parts=mine.count,
            last=cursor.drawn == len(batches),
        )
        method.drew(end - begin, tokens)
        yield batch
        if method.turn != turn:
            return
    if method.turn == turn:
        if steps:
            cursor.missed_steps()
        method.end_round()


def sample_at(position: int, *, samples: int, seed: int, epoch: int) -> int:
    """The sample at a position of pass `epoch`; a negative one is of the pass before."""
    epoch, at = divmod(epoch * samples + position, samples)
    return permuted(at, count=samples, seed=seed, epoch=epoch)
