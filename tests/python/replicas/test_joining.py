"""A replica comes by the state while the others train on; who serves it holds nobody up."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch
from harness import Coordinator
from replica_worker import compute, held, replica
from test_replicas import PATIENCE_S, Group, join, one_thread

from atoll.replicas import offer, state_fetch
from atoll.replicas.offer import Offer
from atoll.replicas.position import EVERYTHING, following, received
from atoll.state.manifest import Manifest, TensorEntry, bytes_of, decode, describe

ONE, TWO = b"1" * 16, b"2" * 16


class Steps:
    """What replicas hold after each step, and who waits for one."""

    def __init__(self) -> None:
        self.held: dict[str, dict[int, str]] = {}
        self._changed = threading.Condition()

    def over(self, name: str, step: int, state: str) -> None:
        with self._changed:
            self.held.setdefault(name, {})[step] = state
            self._changed.notify_all()

    def wait_for(self, name: str, step: int) -> None:
        with self._changed:
            assert self._changed.wait_for(lambda: step in self.held.get(name, {}), PATIENCE_S)


@pytest.mark.processes
@pytest.mark.parametrize("batch", ["constant", "fixed"])
def test_nobody_waits_for_the_state_of_a_new_replica(
    batch: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its transfer ends only when the others have completed three more steps."""
    steps, group = Steps(), Group()
    taken, first, sessions = state_fetch.StateFetch.taken, list[int](), dict[str, Any]()

    def late(self: Any) -> Any:
        found = taken(self)
        if found is None or "c" not in sessions or self._ops is not sessions["c"].collectives:
            return found
        first.append(found.manifest.values["state"]["step"])
        return found if first[0] + 3 in steps.held["a"] else None

    monkeypatch.setattr(state_fetch.StateFetch, "taken", late)

    def work(port: int, name: str) -> None:
        with join(port, name) as session:
            sessions[name] = session
            model, ddp, optimizer = replica(session, batch)
            own = 0
            while own < 3:
                optimizer.zero_grad()
                compute(ddp, batch)
                optimizer.step()
                steps.over(name, ddp.step, held(model, optimizer.inner))
                own += ddp.slots == 3 or name == "c"

    with one_thread(), Coordinator(min_islands=2) as coordinator:
        for name in "ab":
            group.start(lambda name=name: work(coordinator.port, name))
        steps.wait_for("a", 2)
        group.start(lambda: work(coordinator.port, "c"))
        group.wait()
    assert first
    a, b, c = (steps.held[name] for name in "abc")
    both = a.keys() & b.keys()
    assert len(both) > 5
    assert {step: a[step] for step in both} == {step: b[step] for step in both}
    assert c
    assert c.items() <= (a | b | c).items()
    assert any(a.get(step) == state for step, state in c.items())
    assert all(a.get(step, state) == state for step, state in c.items())


@pytest.mark.processes
def test_replicas_of_a_new_job_need_no_step_to_begin() -> None:
    """A program may wait for all of them before it trains."""
    group, all_there = Group(), threading.Barrier(3, timeout=PATIENCE_S)
    begun: set[str] = set()

    def work(port: int, name: str) -> None:
        with join(port, name) as session:
            model, ddp, optimizer = replica(session, "constant")
            begun.add(held(model, optimizer.inner))
            all_there.wait()
            compute(ddp, "constant")
            assert optimizer.step()

    with one_thread(), Coordinator(min_islands=3) as coordinator:
        for name in "abc":
            group.start(lambda name=name: work(coordinator.port, name))
        group.wait()
    assert len(begun) == 1


class Engine:
    """Remembers what was published last."""

    def __init__(self) -> None:
        self.op_number: int | None = None
        self.manifest: Manifest | None = None
        self._kept: Any = None

    def publish(self, op_number: int, buffers: Any, keep_alive: Any) -> None:
        self.op_number, self._kept = op_number, keep_alive
        self.manifest = decode(keep_alive[0][0].numpy().tobytes())

    def served(self, tensor: int) -> list[float]:
        found: list[float] = self._kept[0][1 + tensor].view(torch.float32).tolist()
        return found

    def is_lent(self, tensor: torch.Tensor) -> bool:
        return tensor.data_ptr() in {buffer.data_ptr() for buffer in self._kept[0]}

    def unpublish(self) -> None:
        self.op_number = self.manifest = self._kept = None


def test_what_a_newcomer_lacks_is_copied_before_the_next_step() -> None:
    engine: Any = Engine()
    served = Offer(lambda: engine)
    tensors = {"a": torch.arange(4.0), "b": torch.ones(3)}
    served.place(7, {"position": "here"})
    assert engine.manifest.values == {"position": "here", "state": None}
    served.show(frozenset([ONE]), {"began": 5}, tensors)
    assert served.suffices(frozenset([ONE]))
    assert not served.suffices(frozenset([ONE, TWO]))
    served.settle([following(5, 1)])  # it has the first one
    assert engine.op_number == 7
    assert engine.manifest.values["state"] == {"began": 5, "count": 2}
    for tensor in tensors.values():
        tensor.zero_()  # the next step
    assert engine.served(0) == [0.0] * 4, "nobody needs it"
    assert engine.served(1) == [1.0] * 3
    assert engine.manifest.tensors[1] == describe("b", bytes_of(torch.ones(3)))
    served.settle([following(5, 1)])  # there is nothing left to copy
    served.show(frozenset([ONE]), {"began": 6}, tensors)
    served.settle([0])  # it has the state by now
    assert engine.is_lent(tensors["b"])
    served.close()
    assert engine.op_number is None


def test_other_weights_are_not_served(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program puts averages into the model, evaluates, and puts the weights back."""
    engine: Any = Engine()
    served = Offer(lambda: engine)
    weights = {"a": torch.arange(4.0), "b": torch.ones(3)}

    def swapped(name: str, data: memoryview) -> TensorEntry:
        weights["b"].data.fill_(2.0)
        return describe(name, data)

    with monkeypatch.context() as patch:
        patch.setattr(offer, "describe", swapped)
        served.place(7, {})
        served.show(frozenset([ONE]), {"began": 5}, weights)
        served.settle([])
    assert not served.suffices(frozenset([ONE]))
    weights["b"].data.fill_(1.0)
    served.show(frozenset([ONE]), {"began": 5}, weights)
    served.settle([])
    assert served.suffices(frozenset([ONE]))
    assert engine.manifest.tensors[1] == describe("b", bytes_of(torch.ones(3)))


def test_who_follows_says_how_far_it_has_come() -> None:
    assert received(following(70_000, 12), 70_000) == 12
    assert received(following(70_000, 12), 69_999) == 0
    assert received(0, 70_000) == received(following(3, EVERYTHING + 5), 3) == EVERYTHING
    assert 0 < following(0, 0) < following((1 << 40) - 2, EVERYTHING) < 1 << 64
