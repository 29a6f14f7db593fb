"""A state that an accelerator computes has its home in the memory that outlives the process."""

import fcntl
import queue
import threading

import pytest
import torch

from atoll.training.rounds.state import state_buffer
from atoll.training.rounds.state.outer_state import OuterState

DEVICE = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")


class Engine:
    """Records each publication's op number and values, and keeps all of them alive."""

    def __init__(self):
        self.published, self.kept = queue.Queue(), []

    def publish(self, op_number, buffers, keep_alive, keeps_former):
        self.kept.append(keep_alive)
        self.published.put((op_number, buffers[1][0].view(torch.float32).tolist()))

    def drop_unread(self):
        pass

    def next(self, count):
        return [self.published.get(timeout=60) for _ in range(count)]


@pytest.fixture
def bus(monkeypatch):
    """Copies to the host wait until this event is set."""
    free, copy = threading.Event(), state_buffer._copy
    monkeypatch.setattr(state_buffer, "_copy", lambda *x: free.wait(60) and copy(*x))
    yield free
    free.set()


def state_in(path=None):
    return OuterState([2], ["theta"], ["w"], {}, held=path, device=DEVICE)


def step(state, engine, number, *, has_joiner=False):
    out = state.acquire(0)
    out.theta.fill_(number)
    state.advance(0, out)
    state.publish(engine, state.manifest(number, {}), keeps_former=has_joiner)
    return out.theta


def test_rounds_go_on_during_the_copy_and_only_the_newest_version_is_served(bus):
    state, engine = state_in(), Engine()
    step(state, engine, 1)
    step(state, engine, 2)
    assert engine.next(2) == [(1, []), (2, [])]
    bus.set()
    assert engine.next(1) == [(2, [2, 2])]


def test_a_slow_joiner_sees_whole_versions_and_ties_up_no_memory_of_the_device():
    state, engine = state_in(), Engine()
    vectors = [step(state, engine, number, has_joiner=True) for number in range(4)]
    assert engine.next(4) == [(n, [n, n]) for n in range(4)]
    assert [buffers[1].view(torch.float32)[0] for _, buffers in engine.kept] == [0, 1, 2, 3]
    assert len({vector.data_ptr() for vector in vectors}) == 2


def test_a_restarted_process_inherits_the_last_complete_version(bus, tmp_path):
    state, engine = state_in(tmp_path / "held"), Engine()
    step(state, engine, 1)
    bus.set()
    engine.next(2)
    bus.clear()
    step(state, engine, 2)
    fcntl.flock(state._memory._file, fcntl.LOCK_UN)  # as at the end of its process
    successor = state_in(tmp_path / "held")
    successor.adopt_inherited()
    assert successor.current[0].theta.tolist() == [1, 1]
    assert successor.current[0].theta.device == DEVICE
