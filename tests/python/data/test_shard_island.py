"""The processes of an island exchange step sizes and memos, whenever each one is ready."""

from __future__ import annotations

import random
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

from atoll import errors
from atoll.data.shards.island_channel import FAILED, IslandChannel


class Gathers:
    """Fakes `Session.begin_gather_in_island`: a tag completes once all processes have sent it."""

    def __init__(self, shards: int) -> None:
        self._values: dict[int, dict[int, int]] = defaultdict(dict)
        self._shards, self._changed = shards, threading.Condition()

    def session(self, shard: int) -> Any:
        def begin(value: int, *, tag: int, channel: int = 0, timeout_s: float | None = None) -> Any:
            with self._changed:
                assert shard not in self._values[tag]
                self._values[tag][shard] = value
                self._changed.notify_all()
            return SimpleNamespace(wait=lambda: self._wait(tag))

        return SimpleNamespace(begin_gather_in_island=begin)

    def _wait(self, tag: int) -> Any:
        with self._changed:
            assert self._changed.wait_for(lambda: len(self._values[tag]) == self._shards, 20)
            return SimpleNamespace(notes=[self._values[tag][s] for s in range(self._shards)])


def test_steps_and_messages_keep_in_step():
    """Processes announce early or late at random, and some rounds end before their last step."""
    gathers, received = Gathers(3), [[], [], []]

    def process(shard):
        island, rng = IslandChannel(gathers.session(shard), 3), random.Random(shard)
        for round_ in range(20):
            for step in range(4):
                received[shard].append(island.sizes(10 * step + shard))
                if step < 3 and rng.random() < 0.5:
                    island.announce(10 * (step + 1) + shard)
            if round_ % 3 == 0:
                if rng.random() < 0.5:
                    island.announce(99)
                island.abandon_step()
            received[shard].append(island.gather(bytes([shard]) * (round_ * shard)))

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(process, range(3)))
    assert received[0] == received[1] == received[2]
    assert received[0][:5] == [(0, 1, 2), (10, 11, 12), (20, 21, 22), (30, 31, 32), [b"", b"", b""]]
    assert received[0][-1] == [b"", b"\1" * 19, b"\2" * 38]


def test_a_read_failure_reaches_the_other_processes():
    gathers = Gathers(2)
    first, second = (IslandChannel(gathers.session(shard), 2) for shard in range(2))
    second.announce(FAILED)
    with pytest.raises(errors.DataError, match="process 1 of this island cannot read"):
        first.sizes(5)
    assert second.sizes(FAILED) == (5, FAILED)
