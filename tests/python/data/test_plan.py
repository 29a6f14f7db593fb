"""A plan gives every process the same number of batches, none of them empty."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.data.plan import Plan, part


def make_plan(
    batch: int, *, processes: int = 1, accumulate: int = 1, drop_last: bool = False
) -> Plan:
    """Returns a plan with `batch` samples per process and batch."""
    return Plan(
        samples=1000,
        batch_size=batch * processes * accumulate,
        steps=5,
        processes=processes,
        accumulate=accumulate,
        drop_last=drop_last,
    )


def sizes(plan: Plan, samples: int) -> list[int]:
    return [end - begin for begin, end in plan.cut(samples)]


@pytest.mark.parametrize(
    ("samples", "steps"),
    [(16, [8, 8]), (17, [8, 5, 4]), (23, [8, 8, 7]), (9, [5, 4]), (5, [5]), (1, [1]), (0, [])],
)
def test_the_last_two_steps_split_the_remainder(samples, steps):
    assert sizes(make_plan(8), samples) == steps


def test_drop_last_leaves_the_remainder():
    assert sizes(make_plan(4, processes=2, drop_last=True), 23) == [8, 8]


def test_every_step_has_a_sample_for_every_process():
    assert sizes(make_plan(4, processes=3), 2) == []
    assert sizes(make_plan(1, processes=3), 8) == [3, 3]


@pytest.mark.parametrize(
    ("samples", "islands", "shares"),
    [
        (60, 2, (30, 30)),
        (113, 4, (29, 28, 28, 28)),  # 15 steps, if they were not divided
        (65, 2, ()),  # 33 samples are 5 steps, 32 are 4
        (81, 2, ()),  # more than a round
        (7, 4, ()),  # single samples
        (0, 2, ()),
    ],
)
def test_the_end_of_a_pass_gives_all_islands_equally_many_steps(samples, islands, shares):
    plan = make_plan(8)
    assert plan.divide_evenly(samples, islands) == shares
    assert len({plan.steps_in(share) for share in shares}) <= 1


@given(st.integers(0, 200), st.integers(1, 6), st.integers(1, 5), st.integers(1, 4), st.booleans())
def test_no_batch_is_empty_or_too_large(samples, batch, processes, accumulate, drop_last):
    plan = make_plan(batch, processes=processes, accumulate=accumulate, drop_last=drop_last)
    steps = list(plan.cut(samples))
    batches = [part(*step, index, plan.parts) for step in steps for index in range(plan.parts)]
    at = 0
    for begin, end in batches:
        assert begin == at
        assert end - begin == batch if drop_last else 1 <= end - begin <= batch
        at = end
    assert samples - at < plan.min_step_size
    # Splitting a share off the pool must preserve the number of steps on both sides.
    for number in range(len(steps) + 1):
        assert plan.steps_in(plan.samples_in_steps(samples, number)) == number
        assert (
            plan.steps_in(samples - plan.samples_in_steps(samples, number)) == len(steps) - number
        )
