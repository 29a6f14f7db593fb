"""The user's iterator over a stream: batches of this process, round after round of its island.

It belongs to the user's thread, and works as that over data with a length (`atoll.data.batches`):
an island that has nothing to train on takes part in the exchange with weight zero.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from atoll import errors
from atoll.data import shard_ledger as ledgers
from atoll.data.agreement import About
from atoll.data.shard_reading import Reading
from atoll.data.tokens import tokens_of

if TYPE_CHECKING:
    from atoll.data.batches import Cursor, Limits
    from atoll.data.ledger import Ledger
    from atoll.data.shard_plan import ShardPlan
    from atoll.data.shard_position import StreamPosition

Plans = tuple["ShardPlan", ...]


class StreamMethod(Protocol):
    """Defines what a method shows to a stream."""

    sync_every: int
    running: int
    turn: int
    stream: StreamPosition

    @property
    def round(self) -> int: ...
    @property
    def ledger(self) -> Ledger: ...
    def open_stream(self, plans: Sequence[ShardPlan]) -> None: ...
    def begin_share(self, batches: int) -> None: ...
    def drew(self, samples: int, tokens: int) -> None: ...
    def end_round(self) -> None: ...
    def finish(self) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamSource:
    """Holds where one call's batches come from, and what it knows of the rest of its island and
    job."""

    method: StreamMethod
    reading: Reading
    cursor: Cursor
    plans: Plans
    before: Plans
    """The plans of the last stream that this program read."""
    peer: bytes
    collate: Callable[[Any], Any]
    is_leaving: Callable[[], bool]
    leave: Callable[[], None]
    compare: Callable[[Plans, Plans], None]
    """Compares plans that were opened here, in the place of others, with those of other islands."""


def iterate(source: StreamSource, limits: Limits) -> Iterator[Any]:
    """Batches until the limits are reached or the island is to leave; ends the reading.

    Raises MisuseError, MismatchError when the stream differs from that of the other islands, and
    DataError when it cannot be read here.
    """
    method, is_open = source.method, False
    method.stream.tell = lambda: source.reading.memo(method.turn, method.running)
    while True:
        said = source.cursor.gather(About.SHARE, method.stream.epoch << 1 | source.is_leaving())
        is_leaving = any(one & 1 for one in said)
        is_over = limits.reached(method.running, said[0] >> 1)
        if is_over or is_leaving:
            break
        if is_open:
            yield from _round(source)
        else:
            open_stream(source)
            is_open = True
    method.finish()
    method.stream.tell = bytes
    source.reading.close()
    if not is_over:
        # The others go on: a collective that the program still calls would not be theirs.
        source.leave()


def open_stream(source: StreamSource) -> None:
    """Gives the islands their shards, unless the job has done that.

    The stream, and how it is cut, may change from pass to pass. Raises MisuseError and
    MismatchError.
    """
    method, mine = source.method, source.plans
    if method.ledger.plan is not None:
        raise errors.MisuseError("this job's data have a length; it cannot go on with a stream")
    jobs = tuple(ledger.plan for ledger in method.stream.sources if ledger.plan is not None)
    if jobs == mine:
        method.open_stream(jobs)  # Another shard group of this process may not have them yet.
        return
    if jobs and not (all(map(ledgers.at_start, method.stream.sources)) and _is_next(source, jobs)):
        check_plans(mine, jobs)
    method.open_stream(mine)
    source.compare(mine, jobs)


def _is_next(source: StreamSource, jobs: Plans) -> bool:
    """Whether this program had the job's stream before, and now asks for another one."""
    return source.before == jobs


def check_plans(mine: Plans, jobs: Plans, whose: str = "the job's") -> None:
    """Raises MismatchError that names what differs."""
    if len(mine) != len(jobs):
        raise errors.MismatchError(
            f"this island's stream has {len(mine)} sources, {whose} {len(jobs)}"
        )
    for own, other in zip(mine, jobs, strict=True):
        for name, value in arguments_of(own).items():
            theirs = arguments_of(other)[name]
            if value != theirs:
                raise errors.MismatchError(
                    f"this island's stream has {name} = {value}, {whose} {theirs}; start all "
                    "islands with the same stream, and the same arguments of session.batches"
                )


def arguments_of(plan: ShardPlan) -> dict[str, object]:
    """A plan in the words of those who call `Session.batches`."""
    return {
        "shards": plan.shards,
        "batch_size": plan.batch_size,
        "sync_every": plan.steps,
        "processes": plan.processes,
        "accumulate": plan.accumulate,
        "drop_last": plan.drop_last,
        "seed": plan.seed,
        "fingerprint": plan.fingerprint,
        "weight": round(plan.weight, 6),
    }


def _round(source: StreamSource) -> Iterator[Any]:
    method, reading, cursor = source.method, source.reading, source.cursor
    turn, steps = method.turn, reading.plan.steps
    cursor.begin(turn)
    reading.begin(turn, source.peer, method.stream.sources, method.round)
    method.begin_share(steps)
    while reading.steps < steps:
        step = reading.next_step()
        if step is None:
            break
        batches, counts = step
        for number, (samples, count) in enumerate(zip(batches, counts, strict=True), 1):
            batch = source.collate(samples)
            is_last = reading.steps == steps and number == len(batches)
            tokens = cursor.tokens.drew(
                tokens_of(batch, len(samples)), count, parts=reading.part.count, last=is_last
            )
            method.drew(count, tokens)
            yield batch
            if method.turn != turn:
                return
    if method.turn == turn:
        if reading.steps >= steps:
            cursor.missed_steps()
        method.end_round()
