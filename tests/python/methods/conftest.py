"""Islands for tests of methods."""

from contextlib import ExitStack

import pytest
from island_group import form_islands


@pytest.fixture
def form():
    """Makes islands that a test may lose."""
    with ExitStack() as stack:
        yield lambda count: form_islands(stack, count)
