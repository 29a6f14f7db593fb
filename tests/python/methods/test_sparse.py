"""SparseLoCo's payloads and formulas against a naive NumPy implementation."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from paper_formulas import sparseloco_step

from atoll.errors import MisuseError
from atoll.methods import sparse

SHAPES = [(130, 70), (5000,), (64, 64), (3,), (8, 4, 40), (1, 100)]


def vector(numel: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


# ---- the naive reference -------------------------------------------------------------------------


def naive_chunks(shape: tuple[int, ...], begin: int) -> list[list[tuple[int, int]]]:
    """Returns each element's (position in the chunk, position in the vector), by chunk."""
    rows, columns = shape[0], math.prod(shape[1:])
    if len(shape) == 1 or rows < 64 or columns < 64:
        numel = rows * columns
        return [
            [(i - start, begin + i) for i in range(start, min(start + 4096, numel))]
            for start in range(0, numel, 4096)
        ]
    return [
        [
            (r * 64 + c, begin + (top + r) * columns + left + c)
            for r in range(min(64, rows - top))
            for c in range(min(64, columns - left))
        ]
        for top in range(0, rows, 64)
        for left in range(0, columns, 64)
    ]


def naive_encode(e: np.ndarray, shapes: list[tuple[int, ...]], k: int) -> tuple[bytes, np.ndarray]:
    """Returns the payload and the vector hat that it decodes to."""
    payload, hat, begin = b"", np.zeros_like(e), 0
    for shape in shapes:
        places, positions = [], []
        for chunk in naive_chunks(shape, begin):
            count = math.ceil(k * len(chunk) / 4096)
            best = sorted(chunk, key=lambda it: (-abs(e[it[1]]), it[0]))[:count]
            for place, position in sorted(best):
                places.append(place)
                positions.append(position)
        v = e[positions].astype(np.float64)
        std = math.sqrt(((v - v.mean()) ** 2).sum() / max(1, len(v) - 1))
        s = 6 * std / 4 or 1.0
        codes = np.clip(np.round((v - v.mean()) / s + 2), 0, 3).astype(int)
        table = np.array(
            [v[codes == c].mean() if (codes == c).any() else 0 for c in range(4)], np.float32
        )
        hat[positions] = table[codes]
        bits = 0
        for j, place in enumerate(places):
            bits |= place << (12 * j)
        payload += table.tobytes() + bits.to_bytes((12 * len(places) + 7) // 8, "little")
        bits = 0
        for j, code in enumerate(codes):
            bits |= int(code) << (2 * j)
        payload += bits.to_bytes((2 * len(codes) + 7) // 8, "little")
        begin += math.prod(shape)
    return payload, hat


def test_a_payload_matches_the_reference():
    layout = sparse.SparseLayout(SHAPES)
    e = vector(layout.numel)
    actual = sparse.encode(e, layout)
    expected, hat = naive_encode(e.numpy(), SHAPES, 64)
    assert len(actual) == len(expected) == layout.payload_bytes
    dense, norm = sparse.decode(actual, layout), sparse.checked_norm(actual, layout)
    # Bin means are sums in another order; places and codes are exact.
    np.testing.assert_allclose(dense.numpy(), hat, rtol=1e-6)
    part = layout.parts[0]
    assert actual[part.begin + 16 : part.end].tobytes() == expected[part.begin + 16 : part.end]
    assert math.isclose(norm, float(np.linalg.norm(hat.astype(np.float64))), rel_tol=1e-6)


@settings(max_examples=25)
@given(
    st.lists(
        st.lists(st.integers(1, 150), min_size=1, max_size=2).map(tuple), min_size=1, max_size=3
    ),
    st.integers(1, 600),
    st.integers(0, 2**31),
)
def test_any_shapes_and_many_ties(shapes, k, seed):
    layout = sparse.SparseLayout(shapes, k=k)
    # With few distinct magnitudes, the tie-breaking decides most positions.
    e = torch.randint(-2, 3, (layout.numel,), generator=torch.Generator().manual_seed(seed)).float()
    payload = sparse.encode(e, layout)
    _, hat = naive_encode(e.numpy(), shapes, k)
    assert len(positions_in(payload, layout)) == layout.entries
    dense = sparse.decode(payload, layout).numpy()
    np.testing.assert_allclose(dense, hat, rtol=1e-5, atol=1e-6)


def positions_in(payload: np.ndarray, layout: sparse.SparseLayout) -> list[int]:
    """Returns the positions of the entries in ascending order, also of those that are 0."""
    marked = payload.copy()
    for part in layout.parts:
        marked[part.begin : part.begin + sparse.TABLE_BYTES] = np.ones(4, "<f4").view(np.uint8)
    return sparse.decode(marked, layout).nonzero().flatten().tolist()


def picked(x: torch.Tensor, shape: tuple[int, ...], k: int) -> list[int]:
    layout = sparse.SparseLayout([shape], k=k)
    return positions_in(sparse.encode(x, layout), layout)


def test_of_equal_magnitudes_the_lowest_place_is_taken():
    x = torch.zeros(4096)
    assert picked(x, (4096,), 3) == [0, 1, 2]
    x[100], x[200], x[300] = -1.0, 1.0, 1.0
    assert picked(x, (4096,), 2) == [100, 200]
    assert picked(x, (4096,), 5) == [0, 1, 100, 200, 300]


def test_positions_beyond_an_edge_are_never_selected():
    grid = sparse.grids([(66, 65)])[0]  # 64 x 64, 64 x 1, 2 x 64, 2 x 1
    assert sparse.kept(grid, 64) == (64, 1, 2, 1)
    first, right = [*range(65, 65 + 64), *range(130, 130 + 64)], [64, 129, 194]
    actual = picked(torch.zeros(66 * 65), (66, 65), 192)
    assert actual == sorted(
        [*range(64), *first, *right, *range(64 * 65, 64 * 65 + 6), 64 * 65 + 64]
    )


def test_a_matrix_narrower_than_a_tile_is_a_vector():
    narrow = sparse.grids([(5, 1000)])[0]
    assert (narrow.rows, narrow.columns, narrow.chunks) == (1, 5000, 2)
    assert picked(torch.zeros(5000), (5, 1000), 8) == [*range(8), 4096, 4097]


# ---- packing -------------------------------------------------------------------------------------


def test_two_places_in_three_bytes_and_four_codes_in_one():
    x = torch.zeros(4096)
    x[0x123], x[0xABC] = -3.0, 5.0
    layout = sparse.SparseLayout([(4096,)], k=2)
    payload = sparse.encode(x, layout)
    # shift 1, s = 1.5 * sqrt(32): the codes are those of 2 - 0.47 and 2 + 0.47.
    assert payload[sparse.TABLE_BYTES :].tolist() == [0x23, 0xC1, 0xAB, 2 | 2 << 2]
    x[0x123] = 0.0
    one = sparse.SparseLayout([(4096,)], k=1)
    assert sparse.encode(x, one)[sparse.TABLE_BYTES :].tolist() == [0xBC, 0x0A, 2]


def test_equal_values_have_one_code_and_lose_nothing():
    for x in (torch.full((7,), 0.3), torch.tensor([-5.0])):
        layout = sparse.SparseLayout([tuple(x.shape)], k=600)
        payload = sparse.encode(x, layout)
        values = sparse.decode(payload, layout)[positions_in(payload, layout)]
        assert set(values.tolist()) == {float(x[0])}


# ---- the papers' numbers -------------------------------------------------------------------------


def test_the_payload_is_146_times_smaller():
    layout = sparse.SparseLayout([(1024, 2048)])
    bits = 8 * (layout.payload_bytes - 16) / layout.numel
    assert bits == 0.21875
    assert round(32 / bits, 2) == 146.29
    assert 32 * layout.numel / (8 * layout.payload_bytes) > 146.2
    assert layout.entries / layout.numel == 0.015625


def test_an_int8_ring_is_cheaper_from_74_members_on():
    edge = sparse.break_even_members()
    assert math.floor(edge) == 73
    for members, cheaper in ((73, True), (74, False)):
        gathered = (members - 1) * 0.21875
        assert (gathered < 2 * (members - 1) / members * 8) is cheaper


# ---- the step ------------------------------------------------------------------------------------


def test_the_unsent_part_stays_in_the_residual():
    layout = sparse.SparseLayout(SHAPES)
    e, delta = vector(layout.numel, 1), vector(layout.numel, 2)
    now = sparse.accumulated(e, delta, beta=0.95)
    np.testing.assert_allclose(now.numpy(), 0.95 * e.numpy() + delta.numpy(), rtol=1e-5, atol=1e-6)
    payload = sparse.encode(now, layout)
    left, hat = now.clone(), sparse.decode(payload, layout)
    sparse.add_payload(left, payload, layout, -1.0)
    np.testing.assert_array_equal(left.numpy(), (now - hat).numpy())
    assert float(left.norm()) < float(now.norm())


def members_of(count: int, layout: sparse.SparseLayout) -> list[np.ndarray]:
    return [sparse.encode((1 + r) * vector(layout.numel, r), layout) for r in range(count)]


def test_sum_and_step_are_numpys_fp32_to_the_bit():
    layout = sparse.SparseLayout(SHAPES, k=500)
    payloads = members_of(5, layout)
    theta = vector(layout.numel, 99)
    factors = sparse.median_norm_factors([sparse.checked_norm(one, layout) for one in payloads])
    for scaled in ([1.0] * 5, factors):
        total, expected = torch.zeros(layout.numel), np.zeros(layout.numel, np.float32)
        for payload, factor in zip(payloads, scaled, strict=True):
            sparse.add_payload(total, payload, layout, factor)
            expected = expected + np.float32(factor) * sparse.decode(payload, layout).numpy()
        np.testing.assert_array_equal(total.numpy(), expected)
        actual = sparseloco_step(theta, total, alpha=0.9, members=5)
        step = np.float32(0.9) * (expected * np.float32(1 / 5))
        np.testing.assert_array_equal(actual.numpy(), theta.numpy() - step)


def test_large_norms_are_scaled_down_to_the_median():
    assert sparse.median_norm_factors([1.0, 2.0, 8.0]) == (1.0, 1.0, 0.25)
    assert sparse.median_norm_factors([0.0, 0.0, 3.0]) == (1.0, 1.0, 0.0)
    layout = sparse.SparseLayout(SHAPES)
    norms = [sparse.checked_norm(payload, layout) for payload in members_of(3, layout)]
    factors = sparse.median_norm_factors(norms)
    assert factors[:2] == (1.0, 1.0)
    assert math.isclose(factors[2] * norms[2], norms[1])


def test_alpha_one_is_local_sgd_on_the_selected_entries():
    """With two distinct values, the selected entries lose nothing in quantization."""
    layout = sparse.SparseLayout([(16,)], k=600)
    theta = torch.zeros(16)
    delta = torch.tensor([1.0, -1.0] * 8)
    decoded = sparse.decode(sparse.encode(delta, layout), layout)
    assert layout.entries == 3  # ceil(600 * 16 / 4096)
    moved = sparseloco_step(theta, decoded + decoded, alpha=1.0, members=2)
    assert moved.tolist() == [-1.0, 1.0, -1.0] + [0.0] * 13


# ---- invalid input -------------------------------------------------------------------------------


def test_an_invalid_k_is_refused_with_the_bound():
    with pytest.raises(MisuseError, match=r"k must be in \[1, 4096\].*not 4097"):
        sparse.SparseLayout([(8,)], k=4097)
    with pytest.raises(MisuseError, match=r"k must be in \[1, 4096\].*not 0"):
        sparse.SparseLayout([(8,)], k=0)
    with pytest.raises(MisuseError, match=r"k = 622 of 4096 costs 2.13 bits .* take k <= 621"):
        sparse.SparseLayout([(8,)], k=622)
    sparse.SparseLayout([(8,)], k=621)


def test_payloads_that_are_wrong_are_refused():
    layout = sparse.SparseLayout([(70, 70), (100,)])
    good = sparse.encode(vector(layout.numel), layout)
    sparse.decode(good, layout)
    with pytest.raises(MisuseError, match="bytes, this model's have"):
        sparse.decode(good[:-1], layout)
    infinite = good.copy()
    infinite[:4] = np.array([np.inf], "<f4").view(np.uint8)
    with pytest.raises(MisuseError, match="not finite"):
        sparse.decode(infinite, layout)
    twice = good.copy()
    twice[16:19] = [0x05, 0x50, 0x00]  # place 5, and once more
    with pytest.raises(MisuseError, match="or repeated"):
        sparse.decode(twice, layout)
    beyond = good.copy()
    second = layout.parts[1]
    beyond[second.begin + 16 : second.begin + 19] = [0x03, 0x40, 0x06]  # 3 and 100
    with pytest.raises(MisuseError, match="out of range"):
        sparse.decode(beyond, layout)


@settings(max_examples=50, deadline=None)
@given(st.data())
def test_any_bytes_are_refused_or_decode_inside(data):
    layout = sparse.SparseLayout([(9, 5), (30,)], k=600)
    raw = data.draw(st.binary(min_size=layout.payload_bytes, max_size=layout.payload_bytes))
    payload = np.frombuffer(raw, dtype=np.uint8)
    try:
        decoded = sparse.decode(payload, layout)
    except MisuseError:
        return
    assert len(positions_in(payload, layout)) == layout.entries
    assert bool(torch.isfinite(decoded).all())
