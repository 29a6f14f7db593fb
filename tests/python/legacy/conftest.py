import pytest
import torch


@pytest.fixture(autouse=True, scope="module")
def one_thread():
    """Pins torch to one thread, since sums depend on the thread count."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)
