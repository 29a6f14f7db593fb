"""The block order is a stable permutation for every size, and needs few blocks at a time."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.data.order import keys_of, mix, permuted
from atoll.data.streams.block_order import BlockOrder


def pass_order(order: BlockOrder, samples: int, *, seed: int = 0, epoch: int = 0) -> list[int]:
    return order(np.arange(samples), seed=seed, epoch=epoch).tolist()


def naive_order(
    samples: int, block: int, runs: list[int] | None, window: int, seed: int, epoch: int
) -> list[int]:
    """Computes the order of a whole pass naively, with lists."""
    if runs is None:
        full = samples // block
        order = [permuted(at, count=full, seed=seed, epoch=epoch) for at in range(full)] + [full]
        row = [at * block + within for at in order for within in range(block)][:samples]
    else:
        ends = [*runs[1:], -(-samples // block)]
        order = [permuted(at, count=len(runs), seed=seed, epoch=epoch) for at in range(len(runs))]
        row = [
            sample
            for run in order
            for sample in range(runs[run] * block, min(ends[run] * block, samples))
        ]
    sequences = []
    for number in range(-(-samples // (window * block))):
        places = row[number * window * block : (number + 1) * window * block]
        key = mix(keys_of(mix(seed), epoch)[0] ^ number)
        sequences += [places[at] for at in sorted(range(len(places)), key=lambda at: mix(at ^ key))]
    return sequences


@st.composite
def geometries(draw: st.DrawFn) -> tuple[int, int, list[int] | None, int]:
    samples, block = draw(st.integers(1, 300)), draw(st.integers(1, 40))
    blocks = -(-samples // block)
    starts = draw(st.none() | st.sets(st.integers(0, blocks - 1)))
    runs = None if starts is None else sorted({0, *starts})
    return samples, block, runs, draw(st.integers(1, 5))


@pytest.mark.integration
@given(geometries(), st.integers(0, 2**64 - 1), st.integers(0, 5))
def test_the_order_is_a_permutation_and_equals_the_naive_one(geometry, seed, epoch):
    samples, block, runs, window = geometry
    given_runs = None if runs is None else np.array(runs)
    order = BlockOrder(samples=samples, block=block, runs=given_runs, window=window)
    actual = pass_order(order, samples, seed=seed, epoch=epoch)
    assert sorted(actual) == [*range(samples)]
    assert actual == naive_order(samples, block, runs, window, seed, epoch)


def test_a_window_has_few_blocks_and_a_batch_many():
    order = BlockOrder(samples=100_007, block=100)
    blocks = np.array(pass_order(order, 100_007)) // 100
    assert {len(np.unique(blocks[at : at + 1600])) for at in range(0, 100_000, 1600)} == {16, 9}
    assert min(len(np.unique(blocks[at : at + 64])) for at in range(0, 99_000, 64)) > 8
    firsts = blocks[::1600]
    assert np.abs(np.diff(firsts)).mean() > 200  # Consecutive windows are far apart.


def test_seeds_and_passes_differ():
    order = BlockOrder(samples=500, block=7)
    orders = {tuple(pass_order(order, 500, seed=s, epoch=e)) for s in range(3) for e in range(3)}
    assert len(orders) == 9


def test_known_values():
    """These must never change, or a resumed run would repeat samples."""
    assert pass_order(BlockOrder(samples=20, block=3, window=2), 20, seed=1) == BY_BLOCKS
    runs = BlockOrder(samples=20, block=3, window=2, runs=np.array([0, 1, 4]))
    assert pass_order(runs, 20, seed=1) == BY_RUNS


BY_BLOCKS = [5, 4, 0, 3, 2, 1, 11, 7, 9, 8, 10, 6, 16, 17, 14, 12, 15, 13, 19, 18]
BY_RUNS = [5, 4, 6, 3, 8, 7, 11, 13, 9, 14, 10, 12, 19, 0, 17, 15, 18, 16, 2, 1]
