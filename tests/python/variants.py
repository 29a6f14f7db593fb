"""Variants of a costly test that `make test` leaves to `make test-full`."""

import pytest


def full(*values):
    """Returns a case for `parametrize`. Another case of its kind must stay in `make test`."""
    return pytest.param(*values, marks=pytest.mark.full)
