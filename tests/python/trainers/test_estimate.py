"""An island's estimate of a step's divisor weighs each kind of sample as the true one does."""

import random

import pytest

from atoll.trainers.loop.estimate import Estimate


@pytest.mark.parametrize("islands", [2, 4])
def test_samples_with_few_and_with_many_targets_keep_their_weights(islands):
    """The mean of the others' targets would give the short samples less than half of theirs."""
    draws, estimate = random.Random(0), Estimate()
    alone, in_job = {1: 0.0, 20: 0.0}, {1: 0.0, 20: 0.0}
    for _ in range(1000):
        own, *others = draws.choices([1, 20], [0.7, 0.3], k=islands)
        alone[own] += own / (own + sum(others))
        in_job[own] += own / estimate.whole([own], 1, islands)
    assert in_job == pytest.approx(alone, rel=0.1)


def test_an_estimate_follows_sorted_samples():
    estimate = Estimate()
    found = [estimate.whole([targets], 2, 8) for targets in range(10, 60)]
    assert found[-1] == pytest.approx(4 * 59, rel=0.02)


def test_a_divisor_is_computed_from_all_sums():
    assert Estimate().whole([2, 6], 1, 4, lambda count, total: total / count) == 3


def test_a_step_without_targets_gets_those_of_the_others():
    estimate = Estimate()
    assert [estimate.whole([targets], 1, 2) for targets in (0, 4, 0)] == [0, 4, 4]
