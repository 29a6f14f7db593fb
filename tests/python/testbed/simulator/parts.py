"""The parts that the explorer combines: real state machines, wrapped so that they can be copied.

A part handles one event and returns its outputs; it knows nothing of queues, the network or other
parts. Parts are copied by pickling, and are equal if their `canonical` forms are.
"""

from __future__ import annotations

import enum
import functools
import math
import pickle
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, assert_never

from atoll.control.membership import peer_events as ev
from atoll.control.membership.coordinator import CoordinatorMachine
from atoll.control.membership.events import (
    Close,
    CoordinatorEvent,
    CoordinatorOptions,
    CoordinatorSnapshot,
    Persist,
    Publish,
    Received,
    Send,
    StreamLost,
    Tick,
    WaitGivenUp,
)
from atoll.control.membership.messages import (
    ChangeKind,
    CoordinatorMessage,
    Departure,
    Endpoint,
    PeerId,
    PeerMessage,
    View,
)
from atoll.control.membership.peer import PeerMachine
from testbed.simulator.checks import Violation, check_cut, check_result, make_peer_id
from testbed.simulator.engine import Frame, Op, OpResult, SimulatedEngine

NEVER_S = 1e9
STEP_S = 0.1
"""Shorter than any of the coordinator's timeouts."""
LONGEST_S = 100.0
"""Longer than all of them."""

OPTIONS = CoordinatorOptions(
    job="sim",
    heartbeat_s=NEVER_S,
    heartbeat_timeout_s=NEVER_S,
    stall_s=NEVER_S,
    measure_settle_s=NEVER_S,
)
"""Heartbeats and link measurement are off, because only the order of events is explored. All other
timeouts have their real values, and can expire at any point through the "wait" event."""

_HISTORY = {"options", "events", "next_event", "departures", "view_changes", "actions", "heard_s"}
_CACHES = {"shard_group_bits", "kept_out", "due_s", "outsiders"}
"""These fields of `State` do not affect behaviour here: history, constants and caches."""
_TIME = {"_now_s", "_last_received_s", "_last_sent_s", "_last_s"}
_PLUMBING = {"watcher", "_out", "_persisted"}
_IGNORED_FIELDS = _HISTORY | _CACHES | _TIME | _PLUMBING
_PLAIN = {type(None), bool, int, str, bytes}


def canonical(value: object) -> object:
    """Returns a hashable form that is equal for parts that behave alike.

    The order of a mapping counts, because machines may iterate over it; that of a set does not.
    """
    kind: type = type(value)
    return value if kind in _PLAIN else _canonicalizer(kind)(value)


@functools.cache
def _canonicalizer(kind: type) -> Callable[[Any], object]:
    """Returns the function that makes a value of this type canonical."""
    if issubclass(kind, float):
        return lambda value: "nan" if math.isnan(value) else value
    if issubclass(kind, enum.Enum):
        return lambda value: value.name
    if issubclass(kind, tuple | list | deque):
        return lambda value: tuple(map(canonical, value))
    if issubclass(kind, set | frozenset):
        return lambda value: tuple(sorted(value))
    if issubclass(kind, dict):
        return lambda value: tuple(map(canonical, value.items()))
    if is_dataclass(kind):
        names = [field.name for field in fields(kind) if field.name not in _IGNORED_FIELDS]
        return lambda value: (kind, *[canonical(getattr(value, name)) for name in names])

    def of_attributes(value: object) -> object:
        kept = (item for name, item in vars(value).items() if name not in _IGNORED_FIELDS)
        return (kind, *[canonical(item) for item in kept if not callable(item)])

    return of_attributes


# --- a peer's process -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ToCoordinator:
    message: PeerMessage


@dataclass(frozen=True, slots=True)
class ToPeer:
    peer: PeerId
    frame: Frame


@dataclass(frozen=True, slots=True)
class LinkRequest:
    """The process dials a peer, or drops its link with one."""

    peer: PeerId
    wanted: bool


@dataclass(frozen=True, slots=True)
class Exited:
    """The process ends."""


NodeOutput = ToCoordinator | ToPeer | LinkRequest | Exited


@dataclass(frozen=True, slots=True)
class CommittedOp:
    """A committed op. `heard` is true if DONE frames committed it, and false if a view did."""

    sequence: int
    result: OpResult
    heard: bool


class SimulatedProcess:
    """A training process that wants to run one op, with a record of its commits and views.

    Commands reach the engine immediately, because any event that could come in between could
    equally have come earlier. The engine's events wait in `inbox`, where the coordinator's messages
    may overtake them.
    """

    def __init__(self, number: int, *, prompt: bool) -> None:
        self.island = "abcdefg"[number]
        self.id = make_peer_id(self.island, 1, 0)
        self.machine = PeerMachine(
            peer=self.id,
            island=self.island,
            job=OPTIONS.job,
            software_version="sim",
            probes=False,
        )
        self.engine = SimulatedEngine(
            self.id, send=self._send, emit=self._emit, complete=self._complete, watcher=self
        )
        self.inbox: list[ev.PeerEvent] = []
        self.links: set[PeerId] = set()
        self.wanted: set[PeerId] = set()
        self.prompt = prompt
        self.reconnects = False
        self.ready = self.leaving = False
        self.held = 0  # the last view whose state it has reported holding
        self.submitted = 0
        self.committed: tuple[CommittedOp, ...] = ()
        self.installed: tuple[tuple[int, tuple[PeerId, ...]], ...] = ()
        self._switching = False
        self._out: list[NodeOutput] = []

    # --- events -----------------------------------------------------------------------------------

    def take(self, event: str, payload: Any) -> list[NodeOutput]:
        """Applies an event and returns the outputs. Raises Violation if an invariant fails."""
        match event:
            case "heard":
                self._feed(ev.MessageReceived(message=payload))
            case "inbox":
                self._feed(self.inbox.pop(0))
            case "frame":
                self.engine.deliver(*payload)
            case "link up":
                self.links.add(payload)
                self.inbox.append(ev.LinkUp(peer=payload))
            case "link lost":
                self.links.discard(payload)
                self.engine.link_down(payload)
                self.inbox.append(ev.LinkDown(peer=payload, reason="reset"))
            case "submit":
                self.submitted += 1
                self.engine.submit(0, "state")
            case "leave":
                self.leaving = True
                self._feed(ev.AppLeave(reason=Departure.FINISHED))
            case "ready":
                self.ready = True
                self._feed(ev.AppReady())
            case "stream up":
                self.reconnects = False
                self._feed(ev.StreamUp())
            case "stream lost":
                self._feed(ev.StreamLost())
            case "redial":
                self._feed(ev.Tick(), NEVER_S / 2)
            case _:
                raise ValueError(event)
        while self.prompt and self.inbox:
            self._feed(self.inbox.pop(0))
        out, self._out = self._out, []
        return out

    @property
    def wants_to_submit(self) -> bool:
        """Whether its program may start an op: the coordinator knows that it holds the state."""
        machine = self.machine
        known = self.id in machine.holders or self.id in machine.current_holders
        next_op = max(self.submitted, machine.first_ops.get(0, 0) if not self.submitted else 0)
        return machine.member and known and not next_op

    @property
    def may_be_ready(self) -> bool:
        """Whether it is linked with a state holder, or there is no state to fetch."""
        machine = self.machine
        listed = any(info.id == self.id for info in machine.peers)
        return (
            not self.ready
            and listed
            and (not machine.current_holders or bool(machine.current_holders & self.links))
        )

    @property
    def settled(self) -> int:
        """The number of ops committed here or before this process joined."""
        return max(self.engine.channel(0).committed, self.machine.first_ops.get(0, 0))

    # --- the machine ------------------------------------------------------------------------------

    def _feed(self, event: ev.PeerEvent, now_s: float = 0.0) -> None:
        for action in self.machine.handle(event, now_s):
            self._act(action)
        self._program()

    def _act(self, action: ev.PeerAction) -> None:
        match action:
            case ev.SendMessage(message=message):
                self._out.append(ToCoordinator(message))
            case ev.Reconnect():
                self.reconnects = True
            case ev.StartEngine():
                self.inbox.append(ev.EngineStarted(endpoints=(Endpoint(host="sim", port=1),)))
            case ev.Dial(peer=peer):
                self.wanted.add(peer)
                self._out.append(LinkRequest(peer, True))
            case ev.Drop(peer=peer):
                self.wanted.discard(peer)
                self.links.discard(peer)
                self.engine.link_down(peer)
                self._out.append(LinkRequest(peer, False))
            case ev.FenceEngine(attempt=attempt, kind=kind):
                self.engine.fence(attempt, kind)
            case ev.InstallEngine(view=view, first_ops=first_ops, kind=kind):
                self.engine.install(view, first_ops, kind)
            case ev.PeerEnded():
                self._out.append(Exited())
            case ev.Expect(peer=peer):
                self.wanted.add(peer)
            case (
                ev.Carry()
                | ev.LimitRate()
                | ev.Probe()
                | ev.StopProbe()
                | ev.GatherInIsland()
                | ev.PeerExiled()
            ):
                pass  # Its programs never settle.
            case _:
                assert_never(action)

    def _program(self) -> None:
        """Runs the program, which fetches the state instantly."""
        machine = self.machine
        if machine.left and machine.ended is None:
            self._out.append(Exited())
        if machine.member and self.held < machine.view.epoch and self.id not in machine.holders:
            self.held = machine.view.epoch
            self._feed(ev.AppHolding(epoch=machine.view.epoch))

    # --- the engine -------------------------------------------------------------------------------

    def _send(self, peer: PeerId, frame: Frame) -> None:
        if peer in self.links:
            self._out.append(ToPeer(peer, frame))

    def _emit(self, event: ev.EngineFenced | ev.EngineInstalled) -> None:
        self.inbox.append(event)
        self._switching = False

    def _complete(self, channel: int, op: Op) -> None:
        pass

    def on_done(self, engine: SimulatedEngine, channel: int, op: Op) -> None:
        check_result(engine, channel, op)

    def on_commit(self, engine: SimulatedEngine, channel: int, op: Op) -> None:
        assert op.result is not None
        self.committed += (CommittedOp(op.sequence, op.result, not self._switching),)

    def on_install(
        self, engine: SimulatedEngine, view: View, first_ops: Mapping[int, int], kind: ChangeKind
    ) -> None:
        self._switching = True
        if view.epoch <= engine.view.epoch:
            raise Violation(f"one line: {self.id!r} goes back to view {view.epoch}")
        if engine.member:
            check_cut(engine, view, first_ops, kind)
        self.installed += ((view.epoch, view.ids),)


# --- the coordinator ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FromCoordinator:
    stream: int
    message: CoordinatorMessage | None
    """None closes the stream."""


class CoordinatorNode:
    """The coordinator and its store."""

    def __init__(self, *, min_islands: int, restarts: bool) -> None:
        """Keeps snapshots only if the case `restarts` the coordinator, to save states."""
        self.options = replace(OPTIONS, min_islands=min_islands)
        self.restarts = restarts
        self.now_s = 0.0
        self.saved: CoordinatorSnapshot | None = None
        self.views: dict[int, tuple[PeerId, ...]] = {}
        self.lineage: dict[int, int] = {0: 0}
        self._out: list[FromCoordinator] = []
        self._persisted = False
        self.machine = CoordinatorMachine(self.options, secret=bytes(32))
        self._drive(Tick())

    def take(self, event: str, payload: Any) -> list[FromCoordinator]:
        """Applies an event and returns the outputs. Raises Violation if an invariant fails."""
        match event:
            case "received":
                stream, message = payload
                self._drive(Received(stream=stream, message=message))
            case "lost":
                self._drive(StreamLost(stream=payload))
            case "wait":
                self._wait()
            case "resume anyway":
                self._drive(WaitGivenUp(author="an operator"))
            case "restart":
                self.machine = CoordinatorMachine(
                    self.options, secret=bytes(32), snapshot=self.saved
                )
                self._drive(Tick())
            case _:
                raise ValueError(event)
        out, self._out = self._out, []
        return out

    def _wait(self) -> None:
        """Advances the clock until a deadline passes or no deadline is left."""
        before, start_s = pickle.dumps(self.machine), self.now_s
        self._persisted, announced = False, self.machine.wait
        while not self._out and not self._persisted and self.machine.wait == announced:
            self.now_s += STEP_S
            self._drive(Tick())
            if self.now_s > start_s + LONGEST_S:
                self.machine, self.now_s = pickle.loads(before), start_s
                return

    def _drive(self, event: CoordinatorEvent) -> None:
        for action in self.machine.handle(event, self.now_s):
            match action:
                case Send(stream=stream, message=message):
                    self._out.append(FromCoordinator(stream, message))
                case Close(stream=stream):
                    self._out.append(FromCoordinator(stream, None))
                case Persist(snapshot=snapshot):
                    self.saved = snapshot if self.restarts else None
                    self._persisted = True
                    self._record_views(snapshot)
                case Publish():
                    pass
                case _:
                    assert_never(action)

    def _record_views(self, snapshot: CoordinatorSnapshot) -> None:
        for entry in snapshot.issued:
            view = entry.view
            if self.views.setdefault(view.epoch, view.ids) != view.ids:
                raise Violation(f"one line: view {view.epoch} was issued twice")
            origin = self.lineage.get(entry.base, 0) if entry.base else view.epoch
            self.lineage.setdefault(view.epoch, origin)
