"""Groups for tests of the backend: their members are threads of this process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from thread_group import Form, Members


@pytest.fixture(scope="module")
def members() -> Iterator[Members]:
    """A group of three that all tests of a module share."""
    with Members(3) as three:
        yield three


@pytest.fixture
def form() -> Iterator[Form]:
    """Creates fresh groups, for tests that break them."""
    with ExitStack() as stack:
        yield lambda count: stack.enter_context(Members(count))
