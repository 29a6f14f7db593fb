"""Accelerator gradient copies, simulated on the host with copies that run as late as possible."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from replica_worker import compute, replica, state_digest

import atoll
from atoll.replicas import reducer
from atoll.replicas.gradient_copy import AcceleratorCopy, HostCopy


class LazyEvent:
    """Waiting for this event runs its copy and all earlier ones."""

    def __init__(self, copy_stream: LazyStream, copy: Callable[[], None]) -> None:
        self._copy_stream, self.copy = copy_stream, copy

    def query(self) -> bool:
        return self not in self._copy_stream.pending

    def synchronize(self) -> None:
        while not self.query():
            self._copy_stream.pending.pop(0).copy()


class LazyStream:
    """A copy stream that defers every copy. The host acts as the training stream."""

    def __init__(self) -> None:
        self.pending: list[LazyEvent] = []
        self.ready_count = 0

    def record_producer(self) -> None:
        self.ready_count += 1

    def wait_for_producers(self, gradients: Sequence[torch.Tensor]) -> None:
        assert self.ready_count >= len(gradients) > 0
        self.ready_count = 0

    def run(self, copy: Callable[[], None]) -> LazyEvent:
        self.pending.append(LazyEvent(self, copy))
        return self.pending[-1]

    def wait_for(self, event: Any) -> None:
        event.synchronize()


def train(steps: int) -> str:
    with atoll.join({"metrics_port": -1}) as session:
        model, ddp, optimizer = replica(session, "constant", bucket_mib=0.001)
        assert len(ddp.reducer._buckets) > 2
        for _ in range(steps):
            compute(ddp, "constant")  # gradients accumulate without zero_grad
            assert optimizer.step()
        return state_digest(model, optimizer.inner)


@pytest.fixture
def copy_stream(monkeypatch):
    copy_stream = LazyStream()

    def lazy_copy(bucket, flat, total):
        return AcceleratorCopy(bucket, flat, copy_stream, torch.device("cpu"))

    monkeypatch.setattr(reducer, "copy_of", lazy_copy)
    return copy_stream


def test_a_bucket_is_sent_once_its_copy_has_finished(copy_stream, monkeypatch):
    in_flight: list[int] = []
    finish = reducer.Reducer._finish

    def at_the_end_of_backward(self):
        in_flight.append(len(self.exchange._in_flight))
        finish(self)

    monkeypatch.setattr(reducer.Reducer, "_finish", at_the_end_of_backward)
    states = [train(4)]
    assert in_flight == [0] * 4, "backward must not wait for a copy"

    run = LazyStream.run

    def run_promptly(self, copy):
        for event in self.pending[:]:
            event.synchronize()  # finish each copy when the next one starts
        return run(self, copy)

    with monkeypatch.context() as patch:
        patch.setattr(LazyStream, "run", run_promptly)
        states.append(train(4))
    assert all(count > 0 for count in in_flight[4:]), "copied buckets are sent during backward"

    monkeypatch.setattr(reducer, "copy_of", HostCopy)
    states.append(train(4))
    assert len(set(states)) == 1


def test_host_gradients_are_views_of_the_totals():
    with atoll.join({"metrics_port": -1}) as session:
        _, ddp, optimizer = replica(session, "constant")
        vectors = {each.total.untyped_storage().data_ptr() for each in ddp.reducer._combiners}
        compute(ddp, "constant")
        assert optimizer.step()
        grads = [parameter.grad for parameter in ddp.parameters()]
        assert {grad.untyped_storage().data_ptr() for grad in grads} == vectors
