"""The transition system of a small job: `moves(state)` lists the steps, and `after` takes one.

Only order is modelled. The head of any queue, whether a message, a frame or the end of a
connection, may be delivered next. A crash loses any suffix of what the process had sent. Time
advances to the coordinator's next deadline when nothing else can happen, and up to `hurries` times
when something could.

A state is a tuple of integers: the coordinator, each process, each queue, and the remaining fault
budgets. The integers are ids of interned values. A part's transition is computed once by the real
machine and then memoized, which pays because a part has few states and the whole has many.
"""

from __future__ import annotations

from typing import Any

from atoll.control.membership.messages import PeerId
from testbed.simulator.checks import Violation
from testbed.simulator.parts import (
    CommittedOp,
    CoordinatorNode,
    Exited,
    FromCoordinator,
    LinkRequest,
    SimulatedProcess,
    ToCoordinator,
    ToPeer,
    canonical,
)
from testbed.simulator.states import (
    ALIVE,
    CLOSED,
    COORDINATOR,
    DEAD,
    LOST,
    MARKS,
    UP,
    Case,
    CoordinatorSummary,
    ExploredStep,
    NodeSummary,
    PartTable,
    State,
)

_DELIVERIES = {"inbox", "heard", "received", "frame", "link up", "link lost", "stream lost"}
_CRASHES, _LEAVES, _CUTS, _RESTARTS, _HURRIES = range(5)
"""The order of the fault budgets at the end of a state."""


class SmallWorld:
    """A small job whose states can be enumerated. It has no thread; the caller owns it."""

    def __init__(self, case: Case) -> None:
        self.case = case
        self.chairs, self.nodes = PartTable(), PartTable()
        self.ids: list[PeerId] = []
        self._islands: list[str] = []
        self._items: list[Any] = ["lost", "closed", "up"]
        self._item_numbers: dict[object, int] = {}
        self._queues: list[tuple[int, ...]] = [()]
        self._queue_numbers: dict[tuple[int, ...], int] = {(): 0}
        count = case.peers
        self._count = count
        # Offsets into the state tuple.
        self._coordinator, self._coordinator_alive = 0, 1
        self._node, self._life, self._stream = 2, 2 + count, 2 + 2 * count
        self._up, self._down = 2 + 3 * count, 2 + 4 * count
        self._link = 2 + 5 * count
        self._budget = 2 + 5 * count + count * count

    # --- interning --------------------------------------------------------------------------------

    def _intern_item(self, value: Any) -> int:
        key = canonical(value)
        number = self._item_numbers.get(key)
        if number is None:
            number = self._item_numbers[key] = len(self._items)
            self._items.append(value)
        return number

    def _intern_queue(self, items: tuple[int, ...]) -> int:
        number = self._queue_numbers.get(items)
        if number is None:
            number = self._queue_numbers[items] = len(self._queues)
            self._queues.append(items)
        return number

    def _link_offset(self, sender: int, receiver: int) -> int:
        return self._link + sender * self._count + receiver

    # --- initial state ----------------------------------------------------------------------------

    def begin(self) -> State:
        """Returns a state in which all peers are linked, and all but the joiners hold the state."""
        case, count = self.case, self._count
        founders = count - case.joiners
        nodes = [SimulatedProcess(number, prompt=case.prompt) for number in range(count)]
        self.ids = [node.id for node in nodes]
        self._islands = [node.island for node in nodes]
        self._number_of = {peer: number for number, peer in enumerate(self.ids)}
        coordinator = CoordinatorNode(min_islands=founders, restarts=case.restarts > 0)
        state = [0] * (self._budget + 5)
        state[self._coordinator], state[self._coordinator_alive] = self.chairs.put(coordinator), 1
        for number, node in enumerate(nodes):
            state[self._node + number] = self.nodes.put(node)
            state[self._life + number] = ALIVE
        current = tuple(state)
        for number in range(count):
            current = self._settle(self.after(current, ExploredStep("stream up", number)))
        for number in range(founders):
            current = self._settle(self.after(current, ExploredStep("ready", number)))
        while not self._founders_are_ready(current, founders):
            before, current = (
                current,
                self._settle(self.after(current, ExploredStep("wait", COORDINATOR))),
            )
            if before == current:
                raise Violation("progress: no first view")
        budgets = (case.crashes, case.leaves, case.cuts, case.restarts, case.hurries)
        return current[: self._budget] + budgets

    def _founders_are_ready(self, state: State, founders: int) -> bool:
        facts = [self.nodes.facts[state[self._node + n]] for n in range(founders)]
        return all(f.epoch == 1 and f.submits for f in facts)

    def _settle(self, state: State) -> State:
        while moves := [m for m in self.moves(state) if m.what in _DELIVERIES]:
            state = self.after(state, moves[0])
        return state

    # --- enabled moves ----------------------------------------------------------------------------

    def moves(self, state: State) -> list[ExploredStep]:
        """Returns the enabled moves: ordinary ones first, then faults, then the passing of time."""
        enabled: list[ExploredStep] = []
        for pid in range(self._count):
            if state[self._life + pid] == ALIVE:
                self._add_process_moves(state, pid, enabled)
            queue = self._queues[state[self._up + pid]]
            if queue and state[self._coordinator_alive]:
                if queue[0] >= MARKS:
                    enabled.append(ExploredStep("received", COORDINATOR, pid))
                if LOST in queue or queue[0] == CLOSED:
                    enabled.append(ExploredStep("stream lost", COORDINATOR, pid))
        if state[self._coordinator_alive] and self._awaits_the_dead(state):
            enabled.append(ExploredStep("resume anyway", COORDINATOR))
        quiescent = not enabled
        self._add_fault_moves(state, enabled)
        if state[self._coordinator_alive] and (quiescent or state[self._budget + _HURRIES]):
            enabled.append(ExploredStep("wait" if quiescent else "hurry", COORDINATOR))
        return enabled

    def _awaits_the_dead(self, state: State) -> bool:
        """Returns whether the coordinator waits for islands that never return. It cannot tell them
        from islands that train on, so only an operator may end that wait."""
        awaited = self.chairs.facts[state[self._coordinator]].awaited
        lives = (state[self._life + self._islands.index(name)] for name in awaited)
        return bool(awaited) and ALIVE not in lives

    def _add_process_moves(self, state: State, pid: int, enabled: list[ExploredStep]) -> None:
        facts: NodeSummary = self.nodes.facts[state[self._node + pid]]
        if facts.inbox:
            enabled.append(ExploredStep("inbox", pid))
        if facts.submits:
            enabled.append(ExploredStep("submit", pid))
        if facts.reconnects and state[self._coordinator_alive]:
            enabled.append(ExploredStep("stream up", pid))
        if facts.may_be_ready and pid >= self._count - self.case.joiners:
            enabled.append(ExploredStep("ready", pid))
        if facts.redials and self._lacks_a_link(state, pid, facts):
            enabled.append(ExploredStep("redial", pid))
        queue = self._queues[state[self._down + pid]]
        if queue:
            if queue[0] >= MARKS:
                enabled.append(ExploredStep("heard", pid))
            if LOST in queue or queue[0] == CLOSED:
                enabled.append(ExploredStep("stream lost", pid))
        for other in range(self._count):
            queue = self._queues[state[self._link_offset(other, pid)]]
            if not queue:
                continue
            if queue[0] >= MARKS:
                enabled.append(ExploredStep("frame", pid, other))
            elif queue[0] == UP and self._both_want_link(state, pid, other, facts):
                enabled.append(ExploredStep("link up", pid, other))
            if LOST in queue or queue[0] == CLOSED:
                enabled.append(ExploredStep("link lost", pid, other))

    def _lacks_a_link(self, state: State, pid: int, facts: NodeSummary) -> bool:
        return any(
            state[self._life + other] == ALIVE
            and self.ids[other] in facts.wanted
            and self.ids[other] not in facts.links
            and UP not in self._queues[state[self._link_offset(other, pid)]]
            for other in range(self._count)
            if other != pid
        )

    def _both_want_link(self, state: State, pid: int, other: int, facts: NodeSummary) -> bool:
        theirs: NodeSummary = self.nodes.facts[state[self._node + other]]
        wants = self.ids[pid] in theirs.wanted or self.ids[pid] in theirs.links
        return self.ids[other] in facts.wanted and wants

    def _add_fault_moves(self, state: State, enabled: list[ExploredStep]) -> None:
        crashes, leaves, cuts, restarts, _ = state[self._budget :]
        for pid in range(self._count):
            if state[self._life + pid] != ALIVE:
                continue
            facts: NodeSummary = self.nodes.facts[state[self._node + pid]]
            if crashes:
                enabled.append(ExploredStep("crash", pid))
            if leaves and facts.epoch and not facts.leaving:
                enabled.append(ExploredStep("leave", pid))
            for other in range(pid):
                if cuts and self._cuttable(state, pid, other):
                    enabled.append(ExploredStep("cut", pid, other))
        if restarts and state[self._coordinator_alive]:
            enabled.append(ExploredStep("coordinator crashes", COORDINATOR))
        if not state[self._coordinator_alive]:
            enabled.append(ExploredStep("coordinator restarts", COORDINATOR))

    def _cuttable(self, state: State, one: int, other: int) -> bool:
        for pid, receiver in ((one, other), (other, one)):
            queue = self._queues[state[self._link_offset(pid, receiver)]]
            facts: NodeSummary = self.nodes.facts[state[self._node + receiver]]
            if self.ids[pid] not in facts.links or LOST in queue or CLOSED in queue:
                return False
        return state[self._life + other] == ALIVE

    # --- transitions ------------------------------------------------------------------------------

    def after(self, state: State, move: ExploredStep) -> State:
        """Returns the state after a move. Raises Violation if a part's invariant fails."""
        draft = list(state)
        what, pid, other = move
        match what:
            case "received":
                item, stream = self._pop(draft, self._up + other), draft[self._stream + other]
                self._coordinator_step(
                    draft, what, item * 1000 + stream, (stream, self._items[item])
                )
            case "heard":
                item = self._pop(draft, self._down + pid)
                self._node_step(draft, pid, what, item, self._items[item])
            case "stream lost" if pid == COORDINATOR:
                draft[self._up + other], stream = 0, draft[self._stream + other]
                self._coordinator_step(draft, "lost", stream, stream)
            case "stream lost":
                draft[self._down + pid] = 0
                self._node_step(draft, pid, what)
            case "frame":
                item = self._pop(draft, self._link_offset(other, pid))
                payload = (self.ids[other], self._items[item])
                self._node_step(draft, pid, what, item * 10 + other, payload)
            case "link up" | "link lost":
                queue = self._queues[draft[offset := self._link_offset(other, pid)]]
                end = 0 if what == "link up" or queue[0] == CLOSED else queue.index(LOST)
                draft[offset] = self._intern_queue(queue[end + 1 :])
                self._node_step(draft, pid, what, other, self.ids[other])
            case "inbox" | "submit" | "ready" | "redial":
                self._node_step(draft, pid, what)
            case "stream up":
                draft[self._stream + pid] += self._count if draft[self._stream + pid] else pid + 1
                self._node_step(draft, pid, what)
            case "leave":
                draft[self._budget + _LEAVES] -= 1
                self._node_step(draft, pid, what)
            case "crash":
                draft[self._budget + _CRASHES] -= 1
                self._end(draft, pid, LOST)
            case "cut":
                draft[self._budget + _CUTS] -= 1
                for one, two in ((pid, other), (other, pid)):
                    self._push(draft, self._link_offset(one, two), LOST)
            case "coordinator crashes":
                draft[self._budget + _RESTARTS] -= 1
                draft[self._coordinator_alive] = 0
                for peer in range(self._count):
                    draft[self._up + peer] = 0
                    if draft[self._life + peer] == ALIVE and not self._closing(draft, peer):
                        self._push(draft, self._down + peer, LOST)
            case "coordinator restarts":
                draft[self._coordinator_alive] = 1
                self._coordinator_step(draft, "restart")
            case "resume anyway":
                self._coordinator_step(draft, what)
            case "wait" | "hurry":
                draft[self._budget + _HURRIES] -= what == "hurry"
                self._coordinator_step(draft, "wait")
            case _:
                raise ValueError(what)
        for peer in range(self._count):
            self._purge(draft, peer)
        return tuple(draft)

    def _purge(self, draft: list[int], pid: int) -> None:
        """Drops queued frames that the receiver would ignore, to shrink the state space."""
        facts: NodeSummary = self.nodes.facts[draft[self._node + pid]]
        for other in range(self._count):
            offset = self._link_offset(other, pid)
            queue = self._queues[draft[offset]]
            while queue and queue[0] >= MARKS and self._items[queue[0]].epoch <= facts.deaf:
                queue = queue[1:]
            draft[offset] = self._intern_queue(queue)

    def _closing(self, draft: list[int], peer: int) -> bool:
        queue = self._queues[draft[self._down + peer]]
        facts: NodeSummary = self.nodes.facts[draft[self._node + peer]]
        return facts.reconnects or CLOSED in queue or LOST in queue

    def _pop(self, draft: list[int], offset: int) -> int:
        queue = self._queues[draft[offset]]
        draft[offset] = self._intern_queue(queue[1:])
        return queue[0]

    def _push(self, draft: list[int], offset: int, item: int) -> None:
        draft[offset] = self._intern_queue((*self._queues[draft[offset]], item))

    def _coordinator_step(
        self, draft: list[int], event: str, item: int = 0, payload: Any = None
    ) -> None:
        number, out = self.chairs.step(draft[self._coordinator], event, item, payload)
        draft[self._coordinator] = number
        for output in out:
            assert isinstance(output, FromCoordinator)
            pid = (output.stream - 1) % self._count
            if draft[self._life + pid] != ALIVE or draft[self._stream + pid] != output.stream:
                continue
            if output.message is not None:
                self._push(draft, self._down + pid, self._intern_item(output.message))
            elif not self._closing(draft, pid):
                self._push(draft, self._down + pid, CLOSED)
                draft[self._up + pid] = self._intern_queue((LOST,))  # its unread messages are lost

    def _node_step(
        self, draft: list[int], pid: int, event: str, item: int = 0, payload: Any = None
    ) -> None:
        number, out = self.nodes.step(draft[self._node + pid], event, item, payload)
        draft[self._node + pid] = number
        for output in out:
            match output:
                case ToCoordinator(message=message):
                    if draft[self._coordinator_alive] and not self._closing(draft, pid):
                        self._push(draft, self._up + pid, self._intern_item(message))
                case ToPeer(peer=peer, frame=frame):
                    other = self._number_of[peer]
                    offset = self._link_offset(pid, other)
                    if draft[self._life + other] == ALIVE and not self._ended(draft, offset):
                        self._push(draft, offset, self._intern_item(frame))
                case LinkRequest(peer=peer, wanted=True):
                    other = self._number_of[peer]
                    if draft[self._life + other] == ALIVE:
                        self._push(draft, self._link_offset(pid, other), UP)
                        self._push(draft, self._link_offset(other, pid), UP)
                case LinkRequest(peer=peer):
                    self._hang_up(draft, pid, self._number_of[peer], CLOSED)
                case Exited():
                    self._end(draft, pid, CLOSED)

    def _ended(self, draft: list[int], offset: int) -> bool:
        queue = self._queues[draft[offset]]
        return (LOST in queue or CLOSED in queue) and UP not in queue

    def _end(self, draft: list[int], pid: int, mark: int) -> None:
        """Ends a process and all its connections."""
        if draft[self._life + pid] == DEAD:
            return
        draft[self._life + pid] = DEAD
        if draft[self._coordinator_alive] and not self._closing(draft, pid):
            self._push(draft, self._up + pid, mark)
        draft[self._down + pid] = 0
        for other in range(self._count):
            if other != pid:
                self._hang_up(draft, pid, other, mark)

    def _hang_up(self, draft: list[int], pid: int, other: int, mark: int) -> None:
        draft[self._link_offset(other, pid)] = 0
        offset = self._link_offset(pid, other)
        queue = self._queues[draft[offset]]
        theirs: NodeSummary = self.nodes.facts[draft[self._node + other]]
        if draft[self._life + other] != ALIVE:
            draft[offset] = 0
        elif self.ids[pid] not in theirs.links and UP in queue:
            # The other process never saw the link come up.
            draft[offset] = self._intern_queue(queue[: queue.index(UP)])
        elif self.ids[pid] in theirs.links and not self._ended(draft, offset):
            self._push(draft, offset, mark)

    # --- invariants -------------------------------------------------------------------------------

    def check(self, state: State) -> None:
        """Checks the safety invariants in a state. Raises Violation."""
        coordinator: CoordinatorSummary = self.chairs.facts[state[self._coordinator]]
        facts: list[NodeSummary] = [
            self.nodes.facts[state[self._node + pid]] for pid in range(self._count)
        ]
        results: dict[tuple[int, int], CommittedOp] = {}
        for pid, one in enumerate(facts):
            for epoch, ids in one.installed:
                if coordinator.views.get(epoch) != ids:
                    raise Violation(f"one line: {self._name(pid)} is in a view {epoch} of its own")
            for commit in one.committed:
                key = (coordinator.lineage[commit.result.epoch], commit.sequence)
                known = results.setdefault(key, commit)
                if known.result != commit.result:
                    raise Violation(f"agreement: op {commit.sequence} has two results")
                if commit.heard:
                    self._check_all_done(state, pid, commit, facts)

    def _check_all_done(
        self, state: State, pid: int, commit: CommittedOp, facts: list[NodeSummary]
    ) -> None:
        for contribution in commit.result.contributions:
            other = self._number_of[contribution.peer]
            if state[self._life + other] == ALIVE and facts[other].done <= commit.sequence:
                raise Violation(
                    f"commit: op {commit.sequence} at {self._name(pid)}, which is not done at "
                    f"{self._name(other)}"
                )

    def check_end(self, state: State) -> None:
        """Checks liveness in a final state: no process may still be waiting. Raises Violation."""
        coordinator: CoordinatorSummary = self.chairs.facts[state[self._coordinator]]
        alive = [pid for pid in range(self._count) if state[self._life + pid] == ALIVE]
        if not coordinator.idle and alive:
            raise Violation("progress: a change of view that never ends")
        for pid in alive:
            facts: NodeSummary = self.nodes.facts[state[self._node + pid]]
            if facts.ids != coordinator.ids or self.ids[pid] not in coordinator.ids:
                raise Violation(f"progress: {self._name(pid)} never comes into the view")
            if len(coordinator.ids) != len(alive):
                raise Violation("progress: the view holds somebody who is gone")
            if facts.settled < 1:
                raise Violation(f"progress: {self._name(pid)} waits for its op for ever")

    def _name(self, pid: int) -> str:
        return self.ids[pid].rstrip(b".").decode()

    def describe(self, state: State, move: ExploredStep) -> str:
        """Returns a move as one line of a trace."""
        what, pid, other = move
        name = "coordinator" if pid == COORDINATOR else self._name(pid)
        item: object = ""
        match what:
            case "received":
                item = self._items[self._queues[state[self._up + other]][0]]
            case "heard":
                item = self._items[self._queues[state[self._down + pid]][0]]
            case "frame":
                item = self._items[self._queues[state[self._link_offset(other, pid)]][0]]
        of = f" of {self._name(other)}" if other != COORDINATOR else ""
        return f"{name}: {what}{of} {item}"
