"""Tracks what is left of a stream, and who reads it. A pure state machine, advanced by commits
alone.

A stream has shards, each of a length that nobody knows. The readers are the processes of the
islands. Each holds items: ranges of shards that it will open, and the rest of those that it has
open. When a round commits, everybody learns which samples each reader used, takes them out of its
items, and deals anew (`shard_deal`). So all members have the same ledger, and it is as large as
there are readers, whatever the number of shards.

With a `lead` the next round has begun when a round commits. What a reader is to give up it may
still read in the round that is under way; others get it with the next commit (`Reader.going`).

Of an island of several processes each has a ledger of its own, with the ids of its shard group;
they are equal otherwise.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from fractions import Fraction
from typing import Any

from atoll.data.shard_deal import Hand, Table
from atoll.data.shard_items import (
    Item,
    Move,
    Opened,
    Piece,
    Seat,
    Unopened,
    ending,
    from_json,
    lengths_of,
    to_json,
    unread,
)
from atoll.data.shard_plan import ShardPlan as ShardPlan
from atoll.membership.peer_ids import relative_size


@dataclass(frozen=True, slots=True, kw_only=True)
class Reader:
    """A process of an island, and what it reads."""

    seat: Seat
    """Pairs the island's id in this shard group with the process's part of the data; several
    processes may get the same."""
    items: tuple[Item, ...] = ()
    going: tuple[Move, ...] = ()
    """With a lead, the reader gives these up after the round that is under way."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardLedger:
    """`plan` is None while no stream is known."""

    plan: ShardPlan | None = None
    passes: int = 0
    """Counts the passes whose shards have been dealt out."""
    pool: tuple[Item, ...] = ()
    """No reader holds these items."""
    readers: tuple[Reader, ...] = ()
    ended: tuple[int, int] = (0, 0)
    """Shards whose end is known, and the samples in them."""
    lead: bool = False

    def items_of(self, peer: bytes, part: int) -> tuple[Item, ...]:
        """Returns what a reader is to read from the next round on."""
        return next((r.items for r in self.readers if r.seat == (peer, part)), ())


def epoch(ledger: ShardLedger) -> int:
    """Passes over the stream that are complete, but for samples that did not make a step."""
    plan = ledger.plan
    if plan is None or not ledger.passes:
        return 0
    if not plan.endless:
        return ledger.passes - 1
    places = [item.begin if isinstance(item, Unopened) else item.place for item in items_of(ledger)]
    return min(places, default=ledger.passes * plan.shards) // plan.shards


def items_of(ledger: ShardLedger) -> list[Item]:
    """All that has not been read."""
    held = [item for reader in ledger.readers for item in reader.items]
    going = [move.item for reader in ledger.readers for move in reader.going]
    return [*ledger.pool, *held, *going]


def opened(ledger: ShardLedger, plan: ShardPlan, members: Sequence[bytes]) -> ShardLedger:
    """Opens a ledger on its stream, and deals out the first pass.

    One that is open on the same stream keeps what was read, and deals out the rest by the new plan.
    """
    if plan.shards < 1 or plan.batch_size < 1 or plan.steps < 1:
        raise ValueError(f"a stream needs shards, batch size and steps of at least 1, not {plan}")
    if ledger.plan is None or not ledger.plan.same_order(plan):
        # Passes are counted on: a later one may be over another stream.
        ledger = ShardLedger(lead=ledger.lead, passes=epoch(ledger))
    return reassigned(replace(ledger, plan=plan), members)


def at_start(ledger: ShardLedger) -> bool:
    """Whether nothing of the running pass has been read."""
    plan = ledger.plan
    if plan is None:
        return True
    begin, whole = (ledger.passes - 1) * plan.shards, Fraction(0)
    for item in items_of(ledger):
        if isinstance(item, Unopened):
            whole += max(0, item.end - max(begin, item.begin))
        elif item.place >= begin and item.start < item.step:
            whole += Fraction(1, item.step)
    return whole == plan.shards


def reassigned(ledger: ShardLedger, members: Sequence[bytes]) -> ShardLedger:
    """Assigns all shards to these members, which have not begun to read. Each keeps its shards or
    inherits a lost member's. A member that failed to read a shard may try again."""
    before = dict.fromkeys(reader.seat[0] for reader in ledger.readers)
    gone = [peer for peer in before if peer not in members]
    heirs = dict(zip(gone, (peer for peer in members if peer not in before), strict=False))

    def inherited(seat: Seat) -> Seat:
        return heirs.get(seat[0], seat[0]), seat[1]

    after = replace(
        ledger,
        pool=tuple(map(_anew, ledger.pool)),
        readers=tuple(
            Reader(seat=inherited(reader.seat), items=tuple(map(_anew, reader.items)))
            for reader in ledger.readers
        ),
    )
    moves = [
        Move(_anew(move.item), tuple(map(inherited, move.to)))
        for reader in ledger.readers
        for move in reader.going
    ]
    return _dealt(after, members, moves=moves)


def _anew(item: Item) -> Item:
    return replace(item, refused=()) if isinstance(item, Opened) and item.refused else item


def advanced(
    ledger: ShardLedger,
    read: Mapping[bytes, Sequence[Sequence[Piece]]],
    members: Sequence[bytes],
    late: Collection[bytes] = (),
) -> ShardLedger:
    """A round has committed.

    read: by island, the pieces that each of its parts used. members: who has a part in the next
    round, oldest first. late: islands that are still in the round; what they hold stays theirs.
    """
    if ledger.plan is None:
        return ledger
    pieces = [piece for parts in read.values() for part in parts for piece in part]
    lengths = lengths_of(pieces)
    was_known = {i.place for i in items_of(ledger) if isinstance(i, Opened) and i.end is not None}
    new = [length for place, length in lengths.items() if place not in was_known]
    pool, readers, moves = list(ledger.pool), [], []
    for reader in ledger.readers:
        peer, part = reader.seat
        parts = read.get(peer, ())
        own = parts[part] if part < len(parts) else ()
        kept: list[Item] = []
        for item in unread(reader.items, own, peer):
            # Others get the shards that it could not read.
            refused = isinstance(item, Opened) and peer in item.refused
            (pool if refused else kept).append(item)
        going = [
            Move(item, move.to)
            for move in reader.going
            for left in unread([move.item], own, peer)
            for item in ending(left, lengths)
        ]
        items = tuple(item for left in kept for item in ending(left, lengths))
        if peer not in late:  # a late reader may still be reading what it is to give up
            moves += going
            going = []
        readers.append(replace(reader, items=items, going=tuple(going)))
    after = replace(
        ledger,
        pool=tuple(item for left in pool for item in ending(left, lengths)),
        readers=tuple(readers),
        ended=(ledger.ended[0] + len(new), ledger.ended[1] + sum(new)),
    )
    return _dealt(after, members, late, moves)


def _dealt(
    ledger: ShardLedger,
    members: Sequence[bytes],
    late: Collection[bytes] = (),
    moves: Sequence[Move] = (),
) -> ShardLedger:
    """Gives the members what they read next; begins the next pass when this one is over."""
    plan = ledger.plan
    if plan is None:
        return ledger
    held = {reader.seat: reader.items for reader in ledger.readers}
    seats = [
        (peer, part)
        for peer in members
        for part in range(int(plan.processes * relative_size(peer)))
    ]
    going = {reader.seat: reader.going for reader in ledger.readers}
    hands = [
        Hand(
            seat=seat,
            items=list(held.pop(seat, ())),
            busy=seat[0] in late,
            going=list(going.get(seat, ())),
        )
        for seat in seats
    ]
    pool = [*ledger.pool, *(item for items in held.values() for item in items)]
    shards, samples = ledger.ended
    mean = max(1, samples // shards) if shards else None
    table, passes = Table(plan, hands, pool, mean=mean, lead=ledger.lead), ledger.passes
    table.move(moves)
    table.give()
    if not plan.endless:
        table.share()
    while table.wanted if plan.endless else table.is_stuck and not table.collect():
        # All members have refused the pool's shards for a whole pass.
        more = -(-table.wanted // (plan.shards * mean)) if plan.endless and mean else 1
        table.pool = [Unopened(passes * plan.shards, (passes + more) * plan.shards)]
        passes += more
        table.give()
        if not plan.endless:
            table.share()
    readers = tuple(
        Reader(seat=hand.seat, items=tuple(hand.items), going=tuple(hand.going)) for hand in hands
    )
    return replace(ledger, passes=passes, pool=tuple(table.pool), readers=readers)


def ledger_to_json(ledger: ShardLedger) -> dict[str, Any]:
    """A JSON value that `ledger_from_json` turns back into an equal ledger."""
    return {
        "plan": None if ledger.plan is None else asdict(ledger.plan),
        "passes": ledger.passes,
        "pool": [to_json(item) for item in ledger.pool],
        "readers": [
            {
                "seat": _seat_to_json(reader.seat),
                "items": [to_json(item) for item in reader.items],
                "going": [
                    [to_json(move.item), [_seat_to_json(seat) for seat in move.to]]
                    for move in reader.going
                ],
            }
            for reader in ledger.readers
        ],
        "ended": list(ledger.ended),
        "lead": ledger.lead,
    }


def ledger_from_json(value: Mapping[str, Any]) -> ShardLedger:
    """The inverse of `ledger_to_json`. Raises ValueError, KeyError or TypeError for anything
    else."""
    plan = value["plan"]
    shards, samples = value["ended"]
    return ShardLedger(
        plan=None if plan is None else ShardPlan(**plan),
        passes=int(value["passes"]),
        pool=tuple(map(from_json, value["pool"])),
        readers=tuple(
            Reader(
                seat=_seat_from_json(reader["seat"]),
                items=tuple(map(from_json, reader["items"])),
                going=tuple(
                    Move(from_json(item), tuple(map(_seat_from_json, to)))
                    for item, to in reader["going"]
                ),
            )
            for reader in value["readers"]
        ),
        ended=(int(shards), int(samples)),
        lead=bool(value["lead"]),
    )


def _seat_to_json(seat: Seat) -> list[str | int]:
    return [seat[0].hex(), seat[1]]


def _seat_from_json(value: Sequence[Any]) -> Seat:
    return bytes.fromhex(value[0]), int(value[1])
