"""Variants of a costly test that `make test` leaves to `make test-full`."""

import pytest


def full(*values):
    """Returns a case for `parametrize`. Another case of its kind must stay in `make test`."""
    return pytest.param(*values, marks=pytest.mark.full)


def full_except(cases, *kept):
    """Returns all the cases, of which only the `kept` ones stay in `make test`."""
    assert all(one in cases for one in kept)
    return [one if one in kept else full(one) for one in cases]
