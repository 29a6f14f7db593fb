"""Islands for tests of collectives."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from island_group import Form, Islands, form_islands


@pytest.fixture(scope="module")
def islands() -> Iterator[Islands]:
    """Three of them, for all tests of a module."""
    with ExitStack() as stack:
        yield form_islands(stack, 3)


@pytest.fixture
def form() -> Iterator[Form]:
    """Makes islands that a test may lose."""
    with ExitStack() as stack:
        yield lambda count: form_islands(stack, count)
