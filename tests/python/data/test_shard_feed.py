"""A feed delivers exactly the samples of its items, even if the items change while it reads."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st
from plain_reader import samples_of

from atoll import errors
from atoll.data.order import permuted
from atoll.data.shards import failures
from atoll.data.shards.feed import ShardFeed
from atoll.data.shards.items import (
    Item,
    Opened,
    ResumeMark,
    ShardPiece,
    Unopened,
    merge_pieces,
    split,
    unread,
)
from atoll.data.shards.source import Shards

LENGTHS = [5, 0, 12, 7]


def source(opened: list[int] | None = None, broken: dict[int, int] | None = None) -> Shards:
    """Sample n of shard s is (s, n). `broken` maps a shard to the sample at which it fails."""

    def open_shard(number: int) -> Iterator[tuple[int, int]]:
        if opened is not None:
            opened.append(number)
        for at in range(LENGTHS[number]):
            if (broken or {}).get(number) == at:
                raise OSError(f"bad block {at}")
            yield number, at

    return Shards(open_shard, count=len(LENGTHS))


def shard_at(place: int) -> int:
    epoch, at = divmod(place, len(LENGTHS))
    return permuted(at, count=len(LENGTHS), seed=0, epoch=epoch)


BY_PLACE = [LENGTHS[shard_at(place)] for place in range(len(LENGTHS))]


def feed_of(shards: Shards, ahead: int = 6, chunk: int = 3) -> ShardFeed:
    return ShardFeed(shards, seed=0, chunk=chunk, ahead=ahead)


def drain(feed: ShardFeed, wanted: int) -> tuple[list[tuple[int, int]], list[ShardPiece]]:
    """Takes up to `wanted` samples. Returns them as (place, index), and their pieces."""
    count = feed.available(wanted)
    assert count is not None
    taken, pieces = feed.take(count)
    places = {shard_at(piece.place): piece.place for piece in pieces}
    samples = [(places[number], at) for number, at in taken]
    listed = [(one.place, at) for one in pieces for at in range(one.start, one.next, one.step)]
    assert sorted(samples) == sorted(listed)
    return samples, pieces


def test_all_samples_come_in_order_and_the_ends_are_known():
    feed = feed_of(source())
    feed.set_items([Unopened(0, 4)])
    samples, pieces = drain(feed, 100)
    assert samples == samples_of([Unopened(0, 4)], BY_PLACE)
    assert unread([Unopened(0, 4)], [*pieces, *feed.observations()]) == ()
    feed.close()


@pytest.mark.integration
@given(
    st.lists(st.tuples(st.integers(0, 9), st.booleans(), st.integers(1, 3)), max_size=12),
    st.integers(1, 9),
    st.integers(1, 3),
)
def test_changing_the_items_loses_and_repeats_no_sample(rounds, ahead, lanes):
    """Some rounds are discarded, and between rounds a part of each item is reassigned."""
    feed = feed_of(source(), ahead=ahead)
    items: tuple[Item, ...] = (Unopened(0, 4),)
    used = []
    for wanted, counts, parts in [*rounds, *[(3, True, 1)] * 30]:
        before = samples_of(items, BY_PLACE)
        feed.set_items(items, lanes=lanes)
        samples, pieces = drain(feed, min(wanted, ahead))
        assert set(samples) <= set(before)
        fresh = feed_of(source(), ahead=1, chunk=1)  # Reading ahead must not change the order.
        fresh.set_items(items, lanes=lanes)
        assert drain(fresh, len(samples))[0] == samples
        fresh.close()
        if counts:
            used += samples
            items = unread(items, [*merge_pieces(pieces), *feed.observations()])
        kept: list[Item] = []
        for item in items:
            if isinstance(item, Opened) and parts > 1:
                own, *others = split(item, parts)
                used += samples_of(others, BY_PLACE)
                kept.append(own)
            else:
                kept.append(item)
        items = tuple(kept)
    feed.close()
    assert sorted(used) == samples_of([Unopened(0, 4)], BY_PLACE)


def test_lanes_take_their_samples_in_turns():
    feed = feed_of(Shards(lambda n: [(n, at) for at in range(2 + n % 2)], count=4))
    feed.set_items([Unopened(0, 4)], lanes=2)
    assert [at for _, at in drain(feed, 4)[0]] == [0, 0, 1, 1]
    feed.close()


@given(st.integers(0, 40), st.integers(0, 200), st.integers(2, 5), st.booleans())
def test_readers_that_are_dealt_a_shard_get_each_sample_once(start, rest, parts, is_known):
    samples, end = [], start + rest if is_known else None
    first, *others = split(Opened(place=0, start=start, end=end), parts, deals=True) or [None]
    for item in (*split(first, 2, deals=True), *others) if first else ():
        feed = feed_of(Shards(lambda _: range(start + rest), count=1))
        feed.set_items([item])
        samples += feed.take(feed.available(200))[0]
        feed.close()
    assert sorted(samples) == [*range(start, start + rest)]


@pytest.mark.parametrize(("tasks", "parts"), [(2, 2), (4, 2), (3, 6), (8, 64)])
def test_tasks_in_turns_reach_every_reader(tasks, parts):
    for item in split(Opened(place=0), parts, deals=True)[:3]:
        feed = feed_of(Shards(lambda _: range(1 << 20), count=1))
        feed.set_items([item])
        kinds = [sample % tasks for sample in feed.take(feed.available(400))[0]]
        feed.close()
        counts = Counter(kinds)
        assert len([*groupby(kinds)]) > 150  # There are no long runs of one task.
        assert min(counts[task] for task in range(tasks)) > 0.6 * 400 / tasks


@pytest.mark.parametrize("lanes", [1, 3])
def test_a_shard_is_read_once_while_nothing_changes(lanes):
    opened: list[int] = []
    feed, items = feed_of(source(opened)), (Unopened(0, 4),)
    while items:
        feed.set_items(items, lanes=lanes)
        _, pieces = drain(feed, 2)
        items = unread(items, [*merge_pieces(pieces), *feed.observations()])
    feed.close()
    assert sorted(opened) == [0, 1, 2, 3]


def test_an_unreadable_shard_is_reported_and_left_to_others(caplog):
    number = shard_at(2)
    assert LENGTHS[number] > 4
    feed = feed_of(source(broken={number: 4}))
    feed.set_items([Unopened(0, 4)])
    read = []
    while samples := drain(feed, 2)[0]:
        read += samples
    (failed,) = [piece for piece in feed.observations() if piece.failed]
    assert (failed.place, failed.start) == (2, 4)
    assert f"shard {number} cannot be read at row 5 (OSError)" in caplog.text
    feed.set_items([Unopened(3, 4)])
    while samples := drain(feed, 2)[0]:
        read += samples
    feed.close()
    assert sorted(read) == [
        s for s in samples_of([Unopened(0, 4)], BY_PLACE) if s < (2, 4) or s > (3,)
    ]


def test_a_failure_of_the_first_shard_is_fatal():
    """The script or the storage access is broken, so waiting for two more failures is pointless."""
    feed = feed_of(source(broken={shard_at(0): 0}))
    feed.set_items([Unopened(0, 4)])
    with pytest.raises(errors.DataError, match=r"cannot be read at row 1 \(OSError\)"):
        feed.available(1)
    feed.close()


def test_a_broken_connection_is_tried_again(monkeypatch):
    monkeypatch.setattr(failures, "_BACKOFF_S", (0, 0, 0))
    breaks = [7, 2, 4]

    def open_shard(number):
        last = breaks.pop() if breaks else None
        for at in range(10):
            if at == last:
                raise RuntimeError("the store's client") from ConnectionResetError()
            yield at

    feed = feed_of(Shards(open_shard, count=1))
    feed.set_items([Unopened(0, 1)])
    assert feed.take(feed.available(20))[0] == [*range(10)]
    feed.close()


def test_a_shard_that_others_refused_raises_nothing(caplog):
    caplog.set_level(logging.ERROR)
    feed = feed_of(source(broken={shard_at(0): 0}))
    feed.set_items([Opened(place=0, refused=(b"other",))])
    assert feed.available(1) == 0
    feed.close()


def test_a_crash_of_the_thread_reaches_the_caller(monkeypatch):
    def broken(*_):
        raise AssertionError("a mistake of ours")

    feed = feed_of(source())
    monkeypatch.setattr(feed, "_read_into", broken)
    feed.set_items([Unopened(0, 4)])
    with pytest.raises(errors.DataError, match="a mistake of ours"):
        feed.available(1)


class Stateful:
    """A shard with a loadable state. It resumes `wrong` samples too far."""

    def __init__(self, number: int, opened: list[int], wrong: int = 0) -> None:
        self.number, self.at, self.opened, self.wrong = number, 0, opened, wrong

    def __iter__(self) -> Iterator[tuple[int, int]]:
        self.opened.append(self.at)
        while self.at < 1000:
            self.at += 1
            yield self.number, self.at - 1

    def state_dict(self) -> dict[str, int]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.at = state["at"] + self.wrong


@pytest.mark.parametrize("wrong", [0, 3])
def test_another_reader_resumes_from_the_state_and_verifies_it(wrong, caplog):
    starts: list[int] = []
    first = feed_of(Shards(lambda n: Stateful(n, starts), count=1), ahead=100, chunk=10)
    first.set_items([Unopened(0, 1)])
    first.available(95)
    (read,) = merge_pieces(first.take(95)[1])
    (item,) = unread([Unopened(0, 1)], [first.pack_state(read)])
    first.close()
    assert isinstance(item, Opened)
    assert item.mark is not None
    assert (item.start, item.mark.at) == (95, 90)
    second = feed_of(Shards(lambda n: Stateful(n, starts, wrong), count=1), ahead=9, chunk=10)
    second.set_items([item])
    assert second.available(1) == 1
    assert second.take(1)[0] == [(0, 95)]
    second.close()
    assert starts == ([0, 90] if not wrong else [0, 93, 0])
    assert ("cannot resume shard" in caplog.text) == bool(wrong)


def test_a_shard_with_changed_content_is_refused():
    feed = feed_of(source())
    feed.set_items([Unopened(0, 1)])
    drain(feed, 1)
    feed.set_items([Opened(place=2, start=3, mark=ResumeMark(at=2, digest=1))])
    assert feed.available(1) == 0
    (failed,) = [piece for piece in feed.observations() if piece.failed]
    assert (failed.place, failed.start) == (2, 3)
    feed.close()


@pytest.mark.parametrize("state", [{"at": object()}, {"at": list(range(3000))}])
def test_a_large_or_non_json_state_is_not_sent(state, caplog):
    """Other readers then start from the shard's beginning, and the warning is logged once."""

    class Large(Stateful):
        def state_dict(self):
            return state

    starts: list[int] = []
    feed = feed_of(Shards(lambda n: Large(n, starts), count=1), ahead=99, chunk=10)
    feed.set_items([Unopened(0, 1)])
    feed.available(95)
    (piece,) = merge_pieces(feed.take(95)[1])
    for _ in range(2):
        mark = feed.pack_state(piece).mark
        assert mark is not None
        assert (mark.at, mark.state) == (90, "")
    feed.close()
    assert caplog.text.count("cannot be shared") == 1


def test_a_leftover_of_the_stream_before_is_given_up():
    feed = ShardFeed(Shards(lambda _: range(5), count=1), seed=0, chunk=2, ahead=8)
    feed.first_place = 1
    leftover = Opened(place=0, start=8, end=9, mark=ResumeMark(at=7, digest=1))
    feed.set_items([leftover, Unopened(1, 2)])
    samples, pieces = feed.take(feed.available(9))
    feed.close()
    assert samples == [*range(5)]
    assert unread([leftover], [*pieces, *feed.observations()]) == ()
