"""The explorer's data types: cases, moves, and the interned states of the job's parts."""

from __future__ import annotations

import pickle
from dataclasses import dataclass
from typing import Any, NamedTuple

from atoll.control.membership.messages import ChangeKind, PeerId
from testbed.simulator.parts import CommittedOp, CoordinatorNode, SimulatedProcess, canonical

State = tuple[int, ...]

LOST, CLOSED, UP, MARKS = 0, 1, 2, 3
"""Markers in queues. LOST: the sender is gone, and earlier items may or may not arrive. CLOSED: the
sender closed the connection after all earlier items. UP: a new link starts here."""
ALIVE, DEAD = 1, 2
COORDINATOR = -1
UNORDERED = {
    "crash",
    "leave",
    "cut",
    "coordinator crashes",
    "coordinator restarts",
    "wait",
    "hurry",
}
"""Faults and the passing of time, which never count as detours."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """Bounds what may happen. `joiners` of the `peers` link and become ready later. `cuts` counts
    broken links, which may come back; `restarts` counts the coordinator's. `hurries` counts
    deadlines that pass while a message is under way."""

    name: str
    peers: int = 3
    joiners: int = 0
    crashes: int = 0
    leaves: int = 0
    cuts: int = 0
    restarts: int = 0
    hurries: int = 0
    prompt: bool = False
    """Delivers engine events immediately, which leaves fewer orders and allows larger cases."""
    detours: int | None = None
    """Bounds how often a path takes another move than the first enabled one; None sets no bound.
    Faults and the passing of time do not count, and may happen at any point."""

    @property
    def bounds(self) -> str:
        """The bounds as text."""
        faults = ("joiners", "crashes", "leaves", "cuts", "restarts", "hurries")
        counts = {name: getattr(self, name) for name in faults}
        terms = [f"{self.peers} peers", "1 op"]
        terms += [f"{what}: {number}" for what, number in counts.items() if number]
        terms += ["prompt"] if self.prompt else []
        terms += [] if self.detours is None else [f"detours: {self.detours}"]
        return ", ".join(terms)


class ExploredStep(NamedTuple):
    """One step. `who` is a process index or `COORDINATOR`; `other` is the sender or the link's far
    end."""

    what: str
    who: int
    other: int = COORDINATOR


@dataclass(frozen=True, slots=True)
class NodeSummary:
    """Summarizes a process for the invariants and the next moves."""

    epoch: int
    deaf: int  # it ignores frames of views up to this epoch
    ids: tuple[PeerId, ...]
    done: int
    settled: int
    committed: tuple[CommittedOp, ...]
    installed: tuple[tuple[int, tuple[PeerId, ...]], ...]
    inbox: bool
    submits: bool
    reconnects: bool
    redials: bool
    may_be_ready: bool
    leaving: bool
    links: frozenset[PeerId]
    wanted: frozenset[PeerId]


def _summarize_node(node: SimulatedProcess) -> NodeSummary:
    return NodeSummary(
        epoch=node.engine.view.epoch,
        deaf=node.engine.view.epoch - (node.engine.fenced is not ChangeKind.ABORT),
        ids=node.engine.view.ids,
        done=node.engine.channel(0).done,
        settled=node.settled,
        committed=node.committed,
        installed=node.installed,
        inbox=bool(node.inbox),
        submits=node.wants_to_submit and not node.leaving,
        reconnects=node.reconnects,
        redials=node.machine.redials,
        may_be_ready=node.may_be_ready,
        leaving=node.leaving,
        links=frozenset(node.links),
        wanted=frozenset(node.wanted),
    )


@dataclass(frozen=True, slots=True)
class CoordinatorSummary:
    """Summarizes the coordinator."""

    views: dict[int, tuple[PeerId, ...]]  # all issued views, by epoch
    lineage: dict[int, int]  # maps a view to the one in which its op numbers began
    ids: tuple[PeerId, ...]  # the members of the newest view
    idle: bool
    awaited: tuple[str, ...]  # the islands for which it has said that the first view waits


def _summarize_coordinator(coordinator: CoordinatorNode) -> CoordinatorSummary:
    machine = coordinator.machine
    return CoordinatorSummary(
        views=dict(coordinator.views),
        lineage=dict(coordinator.lineage),
        ids=machine.view.ids,
        idle=machine.idle,
        awaited=machine.wait.islands if machine.wait else (),
    )


class PartTable:
    """Interns the states of one kind of part, and memoizes their transitions."""

    def __init__(self) -> None:
        self.facts: list[Any] = []
        self._blobs: list[bytes] = []
        self._numbers: dict[object, int] = {}
        self._transitions: dict[tuple[int, str, int], tuple[int, tuple[Any, ...]]] = {}

    def put(self, part: CoordinatorNode | SimulatedProcess) -> int:
        """Returns the id of a part's state, and interns the state if it is new."""
        key = canonical(part)
        number = self._numbers.get(key)
        if number is None:
            number = self._numbers[key] = len(self._blobs)
            self._blobs.append(pickle.dumps(part, pickle.HIGHEST_PROTOCOL))
            self.facts.append(
                _summarize_node(part)
                if isinstance(part, SimulatedProcess)
                else _summarize_coordinator(part)
            )
        return number

    def step(self, number: int, event: str, item: int, payload: Any) -> tuple[int, tuple[Any, ...]]:
        """Returns a part's next state and its outputs. `item` is the payload's cache key."""
        key = (number, event, item)
        transition = self._transitions.get(key)
        if transition is None:
            part = pickle.loads(self._blobs[number])
            out = tuple(part.take(event, payload))
            transition = self._transitions[key] = (self.put(part), out)
        return transition
