"""Groups for tests of the backend: their members are threads of this process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from thread_group import Form, Members


@pytest.fixture(scope="module")
def members() -> Iterator[Members]:
    """Three of them, for all tests of a module."""
    with Members(3) as three:
        yield three


@pytest.fixture
def form() -> Iterator[Form]:
    """Makes groups that a test may break."""
    with ExitStack() as stack:
        yield lambda count: stack.enter_context(Members(count))
