"""The state machine that starts and stops the nodes of a multi-node island."""

from __future__ import annotations

from pathlib import Path

from atoll_launcher.islands.multinode.nodes import (
    Begin,
    Ended,
    Gone,
    Leave,
    Nodes,
    Over,
    Ready,
    Stop,
)
from atoll_launcher.islands.processes.exits import Exit
from atoll_launcher.watch.traces import Failure

PORT = 4711


def ended(label: str, *, code: int = 0, signal: int = 0, error: str = "") -> Ended:
    failure = Failure(error=error, place="train.py:7", site=error) if error else None
    return Ended(
        exit=Exit(
            island="a", label=label, pid=7, code=code, signal=signal, log=Path("log"), tail=(),
            failure=failure,
        )
    )  # fmt: skip


def started(count: int) -> Nodes:
    nodes = Nodes("a", count, lambda: PORT)
    for node in range(count - 1):
        assert nodes.handle(node, Ready()) == []
        assert nodes.missing == list(range(node + 1, count))
    to_all = [(node, Begin(port=PORT)) for node in range(count)]
    assert nodes.handle(count - 1, Ready()) == to_all
    return nodes


def test_all_nodes_finish_together():
    nodes = started(2)
    assert nodes.handle(1, ended("a.1")) == []
    first = ended("a.0")
    assert [out for _, out in nodes.handle(0, first)] == [Over(exit=ended("a.1").exit)] * 2


def test_a_failure_stops_the_others_and_is_reported_to_all():
    nodes = started(3)
    cause = ended("a.1", code=1, error="ValueError: 17")
    assert nodes.handle(1, cause) == [(0, Stop()), (2, Stop())]
    assert nodes.handle(0, ended("a.0", signal=9)) == []
    to_all = [(node, Over(exit=cause.exit)) for node in range(3)]
    assert nodes.handle(2, ended("a.2", signal=9)) == to_all
    assert nodes.handle(2, Ready()) == []
    assert nodes.missing == [0, 1]


def test_the_cause_may_come_after_its_consequence():
    nodes = started(2)
    nodes.handle(0, ended("a.0", code=1, error="ConnectionResetError: by peer"))
    cause = ended("a.1", code=1, error="ValueError: 17")
    assert nodes.handle(1, cause)[0] == (0, Over(exit=cause.exit))


def test_a_lost_launcher_is_waited_for():
    nodes = started(2)
    assert nodes.lost(1, "its launcher is gone") == [(0, Stop())]
    over = nodes.handle(0, ended("a.0", signal=9))[0][1]
    assert isinstance(over, Over)
    assert (over.exit.label, over.exit.cause) == ("node 1 of a", "its launcher is gone")
    assert nodes.handle(0, Ready()) == []
    assert len(nodes.handle(1, Ready())) == 2


def test_a_node_that_comes_back_before_the_others_have_ended_waits_for_them():
    nodes = started(2)
    nodes.lost(1, "its launcher is gone")
    assert nodes.handle(1, Ready()) == []
    messages = nodes.handle(0, ended("a.0", signal=9))
    assert [(node, type(out)) for node, out in messages] == [(0, Over)], "the new one did not run"
    assert [type(out) for _, out in nodes.handle(0, Ready())] == [Begin, Begin]


def test_the_island_cannot_restart_after_a_node_quits():
    nodes = started(2)
    assert nodes.handle(1, Gone(why="stopped by the user")) == [(0, Stop())]
    nodes.handle(0, ended("a.0", signal=9))
    why = "node 1 has stopped: stopped by the user"
    assert nodes.handle(0, Ready()) == [(0, Gone(why=why))]


def test_a_leave_request_is_forwarded_to_the_other_nodes():
    assert started(3).handle(1, Leave()) == [(0, Leave()), (2, Leave())]
