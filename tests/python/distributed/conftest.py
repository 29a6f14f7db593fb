"""Groups for tests of the backend: their members are threads of this process."""

from contextlib import ExitStack

import pytest
from thread_group import Members


@pytest.fixture(scope="module")
def members():
    """A group of three that all tests of a module share."""
    with Members(3) as three:
        yield three


@pytest.fixture
def form():
    """Creates fresh groups, for tests that break them."""
    with ExitStack() as stack:
        yield lambda count: stack.enter_context(Members(count))
