"""A mixture has exact proportions, independent passes per source, and batches in the given
order."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from test_token_files import no_lookahead

import atoll
from atoll import errors

LENGTH = 8


@pytest.mark.integration
@given(
    st.lists(st.tuples(st.integers(1, 60), st.integers(1, 9)), min_size=1, max_size=4),
    st.integers(0, 5),
)
def test_each_source_repeats_only_after_a_full_pass(sources, seed):
    data = atoll.Mixture([range(size) for size, _ in sources], [weight for _, weight in sources])
    assert len(data) == sum(size for size, _ in sources)
    positions = np.arange(len(data))
    drawn = np.concatenate([data.sample_order(positions, seed=seed, epoch=at) for at in range(4)])
    first = 0
    for size, weight in sources:
        own = drawn[(drawn >= first) & (drawn < first + size)] - first
        expected = len(drawn) * weight / sum(weight for _, weight in sources)
        assert abs(len(own) - expected) < 1
        for at in range(0, len(own) - size + 1, size):
            assert sorted(own[at : at + size].tolist()) == [*range(size)]
        assert max(Counter(own[len(own) // size * size :].tolist()).values(), default=1) == 1
        first += size


def test_sources_of_equal_size_have_different_orders():
    data = atoll.Mixture([range(50), range(50)], [1, 1])
    order = data.sample_order(np.arange(100), seed=1, epoch=0)
    assert order[order < 50].tolist() != (order[order >= 50] - 50).tolist()


def files(folder: Path, name: str, count: int, *, targets: bool = False) -> atoll.TokenFiles:
    path = folder / f"{name}.npy"
    np.save(path, np.random.default_rng(count).integers(0, 60_000, count).astype(np.uint16))
    return atoll.TokenFiles(path, LENGTH, targets=targets)


@pytest.mark.parametrize("targets", [False, True])
def test_prefetched_batches_equal_collated_samples(tmp_path, targets):
    sizes = {"web": 9000, "code": 4000, "small": 50}
    sources = [files(tmp_path, name, size, targets=targets) for name, size in sizes.items()]
    data = atoll.Mixture(sources, weights=[0.7, 0.28, 0.02])
    order = data.sample_order(np.arange(1500), seed=1, epoch=0)
    lists = np.split(order, range(7, 1500, 7))
    assert data.read_batches is not None
    for samples, batch in zip(lists, data.read_batches(lists, no_lookahead), strict=True):
        one_by_one = [data[sample] for sample in samples.tolist()]
        expected: Any = torch.utils.data.default_collate(one_by_one)
        for mine, theirs in zip(batch, expected, strict=True):
            assert torch.equal(mine, theirs)


def test_other_data_sets_are_read_one_by_one():
    data = atoll.Mixture([range(10), range(100, 120)], [1, 1])
    assert data.read_batches is None
    assert [data[at] for at in (0, 9, 10, 29)] == [0, 9, 100, 119]
    with pytest.raises(IndexError):
        data[30]


@pytest.mark.parametrize("labels", [list, torch.tensor, np.array])
def test_other_data_sets_may_have_their_own_length_and_targets(labels):
    class Labelled(list):
        def __init__(self, rows):
            super().__init__(rows)
            self.length, self.targets = len(rows), labels(rows)

    assert [*atoll.Mixture([Labelled([1, 2]), Labelled([3, 4, 5])], [1, 1])] == [1, 2, 3, 4, 5]


def test_invalid_sources_and_weights_are_refused(tmp_path):
    for sources, weights, reason in [
        ([range(3)], [1, 2], "1 sources and 2 weights"),
        ([range(3), range(4)], [1, 0], "must be above 0"),
        ([range(3), range(0)], [1, 1], "source 1 is empty"),
        ([files(tmp_path, "a", 50), range(9)], [1, 1], "must have the same length"),
        ([files(tmp_path, "a", 50), files(tmp_path, "b", 50, targets=True)], [1, 1], "targets="),
    ]:
        with pytest.raises(errors.MisuseError, match=reason):
            atoll.Mixture(sources, weights)


def test_the_fingerprint_covers_weights_and_sources(tmp_path):
    one, two = files(tmp_path, "a", 50), files(tmp_path, "b", 60)
    prints = {
        atoll.Mixture([one, two], [1, 1]).fingerprint,
        atoll.Mixture([one, two], [1, 2]).fingerprint,
        atoll.Mixture([two, one], [1, 1]).fingerprint,
    }
    assert len(prints) == 3
    assert atoll.Mixture([one, two], [3, 3]).fingerprint in prints
