"""The sample order is a seeded permutation that is the same on every machine."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.data.order import keys_of, order_of, permuted, permuted_all

KNOWN = [1, 6, 3, 7, 8, 5, 0, 2, 9, 4]


@given(st.integers(1, 400), st.integers(0, 2**64 - 1), st.integers(0, 5))
def test_the_order_is_a_permutation(count, seed, epoch):
    actual = [permuted(at, count=count, seed=seed, epoch=epoch) for at in range(count)]
    assert sorted(actual) == list(range(count))


def test_known_values():
    """These must never change, or a resumed run would repeat samples."""
    assert [permuted(at, count=10, seed=1, epoch=0) for at in range(10)] == KNOWN


def test_seed_and_epoch_matter():
    orders = {
        tuple(permuted(at, count=50, seed=seed, epoch=epoch) for at in range(50))
        for seed in range(3)
        for epoch in range(3)
    }
    assert len(orders) == 9


@given(st.integers(1, 400), st.integers(0, 2**64 - 1), st.integers(0, 5), st.integers(0, 1000))
def test_the_vectorized_order_equals_the_scalar_one(count, seed, epoch, length):
    """Resumed jobs depend on this order, so both implementations must agree exactly."""
    positions = np.random.default_rng(length).integers(0, count, length)
    actual = permuted_all(positions, count=count, keys=keys_of(seed, epoch))
    expected = [permuted(at, count=count, seed=seed, epoch=epoch) for at in positions.tolist()]
    assert actual.tolist() == expected


@given(st.integers(10**6, 2**62), st.integers(-5, 2**70))
def test_the_vectorized_order_equals_the_scalar_one_for_huge_counts(count, seed):
    positions = np.array([0, 1, count // 3, count - 1])
    actual = permuted_all(positions, count=count, keys=keys_of(seed, 1))
    assert actual.tolist() == [permuted(int(p), count=count, seed=seed, epoch=1) for p in positions]


def test_keys_may_differ_by_position():
    seeds = [3, 4, 3, 5]
    keys = [*np.array([keys_of(seed, 0) for seed in seeds], dtype=np.uint64).T]
    actual = permuted_all(np.array([0, 1, 2, 3]), count=50, keys=keys)
    assert actual.tolist() == [
        permuted(at, count=50, seed=seed, epoch=0) for at, seed in enumerate(seeds)
    ]


def test_out_of_range_positions_are_refused():
    with pytest.raises(ValueError, match="not in"):
        permuted(10, count=10, seed=0, epoch=0)
    for wrong in (-1, 10):
        with pytest.raises(ValueError, match="outside"):
            permuted_all(np.array([0, wrong]), count=10, keys=keys_of(0, 0))


def test_a_data_set_can_override_the_order():
    class Backwards:
        def sample_order(self, positions, *, seed, epoch):
            return 9 - positions

    positions = np.arange(10)
    own = order_of(Backwards(), 10)
    assert own(positions, seed=1, epoch=0).tolist() == [*range(9, -1, -1)]
    assert order_of([*range(10)], 10)(positions, seed=1, epoch=0).tolist() == KNOWN
