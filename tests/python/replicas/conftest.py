"""Fixtures for all tests of replicas."""

import pytest
import torch


@pytest.fixture(autouse=True)
def one_thread():
    """Limits torch to one thread, because the bits of a sum depend on the number of threads."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)
