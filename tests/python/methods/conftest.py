"""Islands for tests of methods."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from island_group import Form, form_islands


@pytest.fixture
def form() -> Iterator[Form]:
    """Makes islands that a test may lose."""
    with ExitStack() as stack:
        yield lambda count: form_islands(stack, count)
