"""Invariants of the multi-node state machine under random sequences of events."""

from __future__ import annotations

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from atoll_launcher.islands.multinode.nodes import Begin, Ended, Nodes, Over, Ready, Stop, ToNode
from atoll_launcher.islands.processes.exits import Exit

COUNT = 3
STEPS = st.tuples(st.integers(0, COUNT - 1), st.sampled_from(["finish", "fail", "die", "go on"]))


class Island:
    """A model of the launchers. One that dies loses its processes and then reconnects."""

    def __init__(self) -> None:
        self.nodes = Nodes("a", COUNT, lambda: 4711)
        self.running: set[int] = set()
        self.ended: set[int] = set()  # waiting for Over
        self.stopping: set[int] = set()
        self.waiting = set(range(COUNT))  # have not sent Ready yet
        self.ready: set[int] = set()
        self.starts = 0

    def step(self, node: int, what: str) -> None:
        match what:
            case "go on" if node in self.waiting:
                self.waiting.discard(node)
                self.ready.add(node)
                self.deliver(self.nodes.handle(node, Ready()))
            case "go on" if node in self.stopping:
                self.end(node, code=0, signal=9)
            case "finish" | "fail" if node in self.running:
                self.end(node, code=int(what == "fail"), signal=0)
            case "die":
                self.running.discard(node)
                self.ended.discard(node)
                self.stopping.discard(node)
                self.ready.discard(node)
                self.waiting.add(node)
                self.deliver(self.nodes.lost(node, "its launcher is gone"))

    def end(self, node: int, *, code: int, signal: int) -> None:
        self.running.discard(node)
        self.ended.add(node)
        self.stopping.discard(node)
        label = f"a.{node}"
        exit_ = Exit(
            island="a", label=label, pid=7, code=code, signal=signal, log=Path("log"), tail=()
        )
        self.deliver(self.nodes.handle(node, Ended(exit=exit_)))

    def deliver(self, messages: list[tuple[int, ToNode]]) -> None:
        begun = [node for node, message in messages if isinstance(message, Begin)]
        assert begun in ([], list(range(COUNT))), "all start, or none"
        for node, message in messages:
            match message:
                case Begin():
                    assert node in self.ready, "what starts is ready, and does not run"
                    self.ready.discard(node)
                    self.running.add(node)
                    self.starts += 1
                case Stop():
                    assert node in self.running
                    self.stopping.add(node)
                case Over():
                    assert not self.running, "it is over when the processes of all nodes have ended"
                    assert node in self.ended, "who was not there does not hear of it"
                    self.ended.discard(node)
                    self.waiting.add(node)


@given(st.lists(STEPS, max_size=40))
def test_the_island_starts_and_ends_as_one_and_always_comes_back(steps):
    island = Island()
    for node in range(COUNT):
        island.step(node, "go on")
    for node, what in steps:
        island.step(node, what)
    # No more faults: stopping nodes stop, and the others finish.
    for node in range(COUNT):
        island.step(node, "go on" if node in island.stopping else "finish")
    assert not island.running
    before = island.starts
    for node in range(COUNT):
        island.step(node, "go on")
    assert island.starts == before + COUNT
    assert island.running == set(range(COUNT))
