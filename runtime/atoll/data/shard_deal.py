"""Decides who reads which shards next. Pure, and the same on all members.

A reader keeps what it has. One that will soon have nothing gets more: first of what nobody reads,
then half of the shards that the reader with the most has not opened. When there are none left, an
open shard is shared: each of its readers takes every n-th sample, and reads past the others'.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from atoll.data.shard_items import Item, Move, Opened, Seat, Unopened, split
from atoll.data.shard_plan import ShardPlan

_UNKNOWN = 1 << 40
"""Samples of a shard, while nobody has come to the end of one."""

_READ_PAST = 16
"""A reader may skip this many samples for one that is used, when an open shard is shared: reading
is that much faster than training, or the data would be too slow anyway."""

_Taker = TypeVar("_Taker")
_Giver = TypeVar("_Giver")


@dataclass(slots=True, kw_only=True, eq=False)
class Hand:
    """A reader while it is dealt to. busy: it is in the middle of what it has, which stays as it
    is. going: what it gives up when the next round commits."""

    seat: Seat
    items: list[Item]
    busy: bool = False
    going: list[Move] = field(default_factory=list)

    @property
    def peer(self) -> bytes:
        return self.seat[0]

    @property
    def unopened(self) -> int:
        return sum(item.end - item.begin for item in self.items if isinstance(item, Unopened))


class Table:
    """Deals `pool` out to `hands`, which it changes both."""

    def __init__(
        self,
        plan: ShardPlan,
        hands: Sequence[Hand],
        pool: Iterable[Item],
        *,
        mean: int | None,
        lead: bool,
    ) -> None:
        """mean: samples of a shard; None: nobody knows. lead: readers give up nothing at once."""
        self.pool = list(pool)
        self._hands = {hand.seat: hand for hand in hands}
        self._plan, self._mean, self._lead = plan, mean, lead
        self._free = [hand for hand in hands if not hand.busy]
        self._waits = any(hand.busy and (hand.items or hand.going) for hand in hands)
        self._low = plan.round_size * (3 if lead else 2)

    def move(self, moves: Iterable[Move]) -> None:
        """Carries out what was decided. The part of a reader that is gone is nobody's."""
        for move in moves:
            item = move.item
            parts: Sequence[Item] = (item,)
            if isinstance(item, Opened):
                parts = split(item, len(move.to))
            for seat, part in zip(move.to, parts, strict=False):
                hand = self._hands.get(seat)
                (self.pool if hand is None else hand.items).append(part)

    def give(self) -> None:
        """Deals out the pool, but for what everybody has refused."""
        self._spread()
        self._give_opened()
        self._give_unopened()

    def share(self) -> None:
        """Moves items from rich readers to those that have too little."""
        self._share_unopened()
        self._share_opened()

    @property
    def wanted(self) -> int:
        """Samples that readers could do with, and that are not there."""
        if any(isinstance(item, Unopened) for item in self.pool):
            return 0
        return sum(max(0, self._low - self._left(hand)) for hand in self._free)

    @property
    def is_stuck(self) -> bool:
        """Whether no island can take another step with what it has."""
        if self._waits or any(hand.going for hand in self._free):
            return False
        able: dict[bytes, bool] = {}
        for hand in self._free:
            able[hand.peer] = able.get(hand.peer, True) and self._may_step(hand)
        return bool(able) and not any(able.values())

    def collect(self) -> bool:
        """Gives the oldest island all that is left over. Returns whether it can take a step then.

        Requires that no island can.
        """
        items = [item for hand in self._free for item in hand.items if isinstance(item, Opened)]
        oldest = [hand for hand in self._free if hand.peer == self._free[0].peer]
        if sum(map(self.size, items)) < len(oldest) * self._plan.least:
            return False
        for hand in self._free:
            hand.items = [item for item in hand.items if isinstance(item, Unopened)]
        for item in items:
            turn = self._poorest(oldest)
            for index, part in enumerate(split(item, len(oldest)), turn):
                oldest[index % len(oldest)].items.append(part)
        return not self.is_stuck

    def size(self, item: Item) -> int:
        """Samples of an item, as far as is known."""
        mean = self._mean
        if isinstance(item, Unopened):
            return (item.end - item.begin) * (_UNKNOWN if mean is None else mean)
        if item.size is not None:
            return item.size
        if mean is None:
            return _UNKNOWN // item.step
        return max(mean - item.start, mean // 4, item.step) // item.step

    # --- within -----------------------------------------------------------------------------------

    def _left(self, hand: Hand) -> int:
        return sum(map(self.size, hand.items))

    def _may_step(self, hand: Hand) -> bool:
        is_known = all(isinstance(item, Opened) and item.end is not None for item in hand.items)
        return not is_known or self._left(hand) >= self._plan.least

    def _has_opened(self, hand: Hand) -> bool:
        opened = sum(self.size(item) for item in hand.items if isinstance(item, Opened))
        return opened >= self._plan.least

    def _poorest(self, hands: Sequence[Hand]) -> int:
        return min(range(len(hands)), key=lambda index: self._left(hands[index]))

    def _dry(self) -> list[Hand]:
        """Returns the readers that cannot fill a step, which stops their islands."""
        return [hand for hand in self._free if not self._may_step(hand)]

    def _hungry(self) -> list[Hand]:
        """Returns the readers that have too little for the coming rounds, the poorest first."""
        return sorted((h for h in self._free if self._left(h) < self._low), key=self._left)

    def _spread(self) -> None:
        """Divides what nobody reads if more readers have nothing than there are shards."""
        dry = len(self._dry())
        units: list[Opened] = []
        for item in self.pool:
            if isinstance(item, Unopened):
                first = range(item.begin, min(item.end, item.begin + dry))
                units += [Opened(place=place) for place in first]
            elif any(hand.peer not in item.refused for hand in self._free):
                units.append(item)
        if not 0 < len(units) < dry:
            return
        among_own = self._plan.processes > 1
        groups = _matched(
            range(dry - len(units)),
            units,
            lambda item, parts: self._gain(item, parts, among_own=among_own),
        )
        for item, more in zip(units, groups, strict=True):
            if more:
                self._drop(item)
                self.pool += split(item, len(more) + 1)

    def _drop(self, shard: Opened) -> None:
        """Takes a shard out of the pool, open or not."""
        for index, item in enumerate(self.pool):
            if isinstance(item, Unopened) and item.begin <= shard.place < item.end:
                rest = (Unopened(item.begin, shard.place), Unopened(shard.place + 1, item.end))
                self.pool[index : index + 1] = [each for each in rest if each.begin < each.end]
                return
        self.pool.remove(shard)

    def _give_opened(self) -> None:
        """Hands out at once the shards that a lost island was reading."""
        opened = [item for item in self.pool if isinstance(item, Opened)]
        self.pool = [item for item in self.pool if isinstance(item, Unopened)]
        # The poorest first, and among equals the oldest.
        heap = [(self._left(hand), index) for index, hand in enumerate(self._free)] * bool(opened)
        heapq.heapify(heap)
        for item in opened:
            passed = []
            while heap and self._free[heap[0][1]].peer in item.refused:
                passed.append(heapq.heappop(heap))
            if heap:
                left, index = heap[0]
                self._free[index].items.append(item)
                heapq.heapreplace(heap, (left + self.size(item), index))
            else:
                self.pool.append(item)
            for one in passed:
                heapq.heappush(heap, one)

    def _give_unopened(self) -> None:
        hungry = self._hungry()
        for index, hand in enumerate(hungry):
            left = sum(i.end - i.begin for i in self.pool if isinstance(i, Unopened))
            hand.items += _cut(self.pool, -(-left // (len(hungry) - index)), last=False)

    def _share_unopened(self) -> None:
        """Lets poor readers take shards that others have not opened."""

        def gain(giver: Hand, parts: int) -> float:
            # With enough of an open shard a reader can do without others.
            share = (giver.unopened + self._has_opened(giver)) / parts
            return share if share >= 1 else 0

        givers = [hand for hand in self._free if hand.unopened]
        dry = set(map(id, self._dry()))
        groups = _matched([hand for hand in self._free if id(hand) in dry], givers, gain)
        # The others are in no hurry.
        rich = [
            giver
            for giver, group in zip(givers, groups, strict=True)
            if not group and self._left(giver) > 4 * self._low
        ]
        patient = [hand for hand in self._hungry() if id(hand) not in dry] if rich else []
        pairs = [*zip(givers, groups, strict=True)]
        pairs += zip(rich, _matched(patient, rich, gain), strict=True)
        for giver, group in pairs:
            more = self._has_opened(giver) * len(group)
            share = (giver.unopened + more) // (len(group) + 1)
            for taker in group:
                given = _cut(giver.items, share, last=True)
                self._give_up(giver, [Move(item, (taker.seat,)) for item in given])

    def _share_opened(self) -> None:
        """Lets readers that still have nothing share an open shard, preferably in their own
        island."""
        dry = self._dry()
        left: list[Hand] = []
        for peer in dict.fromkeys(hand.peer for hand in dry):
            island = [hand for hand in self._free if hand.peer == peer]
            takers = [hand for hand in dry if hand.peer == peer]
            left += self._share_among(takers, island, among_own=True)
        if left:
            self._share_among(left, self._free, among_own=False)

    def _share_among(
        self, takers: Sequence[Hand], givers: Iterable[Hand], *, among_own: bool
    ) -> list[Hand]:
        """Returns who has got nothing."""
        held: list[tuple[Hand, Opened, Item]] = []
        for hand in givers:
            for item in hand.items:
                if isinstance(item, Opened):
                    held.append((hand, item, item))
                elif hand.unopened == 1:
                    held.append((hand, Opened(place=item.begin), item))
        groups = _matched(
            takers,
            held,
            lambda one, parts: self._gain(one[1], parts, among_own=among_own),
            lambda taker, one: taker is not one[0] and taker.peer not in one[1].refused,
        )
        helped = set()
        for (giver, shard, item), group in zip(held, groups, strict=True):
            if group:
                helped |= set(map(id, group))
                giver.items.remove(item)
                seats = tuple(hand.seat for hand in (giver, *group))
                self._give_up(giver, [Move(shard, seats)])
        return [hand for hand in takers if id(hand) not in helped]

    def _give_up(self, giver: Hand, moves: list[Move]) -> None:
        if self._lead:
            giver.going += moves
        else:
            self.move(moves)

    def _gain(self, item: Opened, parts: int, *, among_own: bool) -> float:
        """Returns the samples that each of `parts` readers gets from a shard, or 0 if sharing does
        not pay. Inside an island it always pays, because a process without data stops the
        others."""
        share = self.size(item) / parts
        if among_own:
            return share if item.size is None or share >= self._plan.least else 0
        step = self._plan.batch_size * self._plan.accumulate
        return share if share >= step + item.start // _READ_PAST else 0


def _matched(
    takers: Iterable[_Taker],
    givers: Sequence[_Giver],
    gain: Callable[[_Giver, int], float],
    may: Callable[[_Taker, _Giver], bool] = lambda taker, giver: True,
) -> list[list[_Taker]]:
    """Assigns each taker to the giver where it gets the most. `gain(giver, n)` is what each of n
    readers gets, the giver included, or 0 if sharing does not pay."""
    found: list[list[_Taker]] = [[] for _ in givers]
    heap = [(-gain(giver, 2), index) for index, giver in enumerate(givers)]
    heap = [one for one in heap if one[0]]
    heapq.heapify(heap)
    for taker in takers:
        passed = []
        while heap and not may(taker, givers[heap[0][1]]):
            passed.append(heapq.heappop(heap))
        if heap:
            index = heap[0][1]
            found[index].append(taker)
            left = gain(givers[index], len(found[index]) + 2)
            if left:
                heapq.heapreplace(heap, (-left, index))
            else:
                heapq.heappop(heap)
        for one in passed:
            heapq.heappush(heap, one)
    return found


def _cut(items: list[Item], wanted: int, *, last: bool) -> list[Item]:
    """Takes so many unopened shards out of the items, from their end or their beginning."""
    given: list[Item] = []
    for item in [each for each in items if isinstance(each, Unopened)][:: -1 if last else 1]:
        number = min(wanted, item.end - item.begin)
        if not number:
            break
        at = items.index(item)
        border = item.end - number if last else item.begin + number
        parts = (Unopened(item.begin, border), Unopened(border, item.end))
        kept, taken = parts if last else parts[::-1]
        items[at : at + 1] = [kept] if kept.begin < kept.end else []
        given.append(taken)
        wanted -= number
    return given
