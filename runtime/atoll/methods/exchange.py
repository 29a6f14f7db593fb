"""The second part of a method: `Exchange`, the values that go in and come out, and the thread in
which it runs while the model computes.

The user's thread makes and takes the values; in between they belong to the thread that runs the
exchange. That thread holds the interpreter lock only between calls of torch and the core.
"""

from __future__ import annotations

import math
import queue
import threading
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from atoll.methods.shares import LedgerShares, Shares
from atoll.methods.vectors.passes import Taken
from atoll.state.parity import NO_VOTE, Vote

if TYPE_CHECKING:
    import torch

    from atoll import _core
    from atoll.membership.messages import PeerId
    from atoll.methods.outer_state import Slot
    from atoll.methods.shared import SharedOuter

_LATE = 1 << 31
_MOST = _LATE - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class OpMetadata:
    """The 64 bits that a member tells all others with an op.

    vote: on the fragment's state. trained: how many samples of its data share (without a data set:
    steps) the contribution holds. late: the island was not ready, and keeps its share.
    """

    vote: Vote = NO_VOTE
    trained: int = 0
    late: bool = False

    def packed(self) -> int:
        """Returns the 64 bits. `trained` saturates at 2^31 - 1."""
        return self.vote << 32 | (_LATE if self.late else 0) | min(self.trained, _MOST)

    @staticmethod
    def unpacked(bits: int) -> OpMetadata:
        """The inverse of `packed`."""
        return OpMetadata(vote=bits >> 32, trained=bits & _MOST, late=bool(bits & _LATE))


@dataclass(slots=True, kw_only=True, eq=False)
class Staged:
    """An island's contribution to op `index`. It counts in the mean by `weight`."""

    index: int
    fragment: int
    delta: torch.Tensor
    """fp32, [numel]. It may be read once `ready` has returned."""
    ready: Callable[[], Taken] = Taken
    weight: float = 0.0
    trained: int = 0
    late: bool = False
    anchor: Slot | None = None
    """The state that Delta was taken from, which `lease` keeps unchanged."""
    lease: object = None
    slot: Slot | None = None
    are_replicas_equal: Callable[[], bool] = lambda: True
    """Says whether the island's replicas held the same parameters. All its processes must ask."""
    memo: bytes = b""
    """Tells what the island has read of a stream in the round that this op closes."""
    loss: torch.Tensor | float = math.nan

    @property
    def spare(self) -> Slot:
        """The slot that the outer step fills. Until then Delta and the result may lie in it."""
        assert self.slot is not None  # the engine stages with one
        return self.slot

    def note(self, vote: Vote) -> int:
        """Returns the op's packed `OpMetadata`."""
        return OpMetadata(vote=vote, trained=self.trained, late=self.late).packed()

    def leave_out(self) -> None:
        """This island takes part in the op, but brings nothing."""
        self.weight, self.trained, self.memo = 0.0, 0, b""


@dataclass(slots=True, kw_only=True, eq=False)
class Exchanged:
    """The outcome of an op. members, notes, weights and memos are by rank in view `epoch`.

    slot: the fragment's next state; None: it stays as it is. refused: why this island's parameters
    were left out, if they were. sound: this process's state is still what it has published.
    """

    epoch: int
    members: tuple[PeerId, ...]
    notes: list[OpMetadata]
    weights: Sequence[float]
    memos: Sequence[bytes] = ()
    slot: Slot | None = None
    refused: str = ""
    sound: bool = True
    seconds: float = 0.0
    extra: dict[str, Any] = field(default_factory=dict)
    """Holds whatever else an exchange wants to pass on."""
    batch_size: int = 0
    """Samples of a batch from the next round on; 0: as before."""
    result: torch.Tensor | None = None
    """A copy of the mean, if islands that are away will want to repeat the outer step."""


@dataclass(slots=True, kw_only=True, eq=False)
class Launched:
    """An op under way."""

    staged: Staged
    flight: Flight[Exchanged]


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Mean:
    """The mean Delta is scale * total, fp32 [numel]. weight: of all contributions together."""

    total: torch.Tensor
    scale: float = 1.0
    weight: float = 1.0


Result = TypeVar("Result")
"""An exchange hands this to its outer step: a `Mean`, unless the two agree on something else."""


class Exchange(ABC, Generic[Result]):
    """Carries Deltas between islands. A new exchange needs only `run` and `bytes_per_round`."""

    kinds: tuple[str, ...] = ()
    """Names the vectors that the exchange adds to the shared state."""
    own_bytes = 0.0
    """The bytes a parameter that it keeps beside the shared state and Delta."""
    is_collective = True
    """All members commit every op, and get the same result."""
    why_on_host = why_blocking = why_no_stream = ""
    """Each tells users why the exchange rules something out; empty if it does not."""

    def __init__(self, identity: Mapping[str, Any]) -> None:
        """identity: the settings that all islands must have in common, as JSON values."""
        self.identity = dict(identity)
        self._free: defaultdict[int, list[torch.Tensor]] = defaultdict(list)

    def open(self, shared: SharedOuter) -> None:
        """Binds the exchange to a model's layout and state."""
        self.shared = shared

    @abstractmethod
    def run(self, staged: Staged, vote: Vote) -> tuple[Exchanged, Result]:
        """Sends `staged.delta` with `staged.note(vote)` and `staged.memo`, and waits for the
        commit. It may run in the exchange thread."""

    @abstractmethod
    def bytes_per_round(self, members: int) -> float:
        """Returns the payload that this island sends in a round of so many members."""

    def committed(
        self, outcome: _core.Outcome, weights: Sequence[float], result: torch.Tensor | None = None
    ) -> Exchanged:
        """Describes an op that has committed. result: the mean, if others can step along it."""
        members = self.shared.session.members_of(outcome.epoch)
        return Exchanged(
            epoch=outcome.epoch,
            members=members,
            notes=[OpMetadata.unpacked(bits) for bits in outcome.notes],
            weights=weights,
            memos=outcome.memos,
            result=None if result is None else self.shared.copy_if_wanted(result, members),
        )

    def weight_in(self, begun: _core.Begun) -> float:
        """Returns the weight with which another island has begun an op."""
        return begun.weight

    # --- Delta's memory ---------------------------------------------------------------------------

    def room_for_delta(self, fragment: int, spare: Slot) -> torch.Tensor:
        """Returns fp32 [numel]: the spare slot's momentum if it has one, which costs no memory."""
        if "momentum" in spare.tensors:
            return spare.momentum
        free = self._free[fragment]
        return free.pop() if free else self.shared.empty(spare.theta.numel())

    def take_delta(self, staged: Staged, theta: torch.Tensor) -> Callable[[], Taken]:
        """Begins to fill `staged.delta` with theta - model; returns what waits for it."""
        return self.shared.layout.fragments[staged.fragment].subtract_from(theta, staged.delta)

    def stepped(self, staged: Staged, exchanged: Exchanged) -> None:
        """The outer step is over, and needs neither Delta nor the result any more."""
        if "momentum" not in staged.spare.tensors:
            self._free[staged.fragment].append(staged.delta)

    # --- state of the exchange's own --------------------------------------------------------------

    def own_numbers(self) -> dict[str, torch.Tensor]:
        """Returns the tensors that a checkpoint saves, and fills again, for this island alone."""
        return {}

    def values(self) -> dict[str, Any]:
        """Returns the JSON values that the exchange adds to the shared state."""
        return {}

    def take_values(self, values: Mapping[str, Any]) -> None:
        """Takes them from another island or a checkpoint. Raises MismatchError."""

    def repeated(self, result: torch.Tensor, then: Slot) -> None:
        """Fills `kinds` of a slot from the result of an op that this island has missed."""

    # --- for exchanges without a collective -------------------------------------------------------

    def shares(self) -> Shares:
        """Returns what deals out the data."""
        return LedgerShares(self.shared)

    def joined(self) -> None:
        """This process holds a state of the job."""

    def prepare(self) -> None:
        """The present state is the one that the next op begins from."""

    def publish(self) -> None:
        """Serves the state to joiners, after it has absorbed an op."""
        self.shared.publish()

    def has_contributed(self, staged: Staged) -> bool:
        """Whether other islands have received the contribution."""
        return staged.weight > 0

    def finish(self) -> None:
        """Gives up what `prepare` has begun."""


# --- the exchange thread --------------------------------------------------------------------------

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

_LOOK_S = 0.5
"""A waiting thread returns to the interpreter this often, so that Ctrl-C is noticed."""


class Flight(Protocol[T_co]):
    """A computation that may not have ended yet."""

    def done(self) -> bool:
        """Whether `result` returns at once."""

    def result(self) -> T_co:
        """Waits for it; raises what it raised."""


class Inline(Generic[T]):
    """Runs the work in the thread that asks for its result."""

    def __init__(self, work: Callable[[], T]) -> None:
        self._work = work

    def done(self) -> bool:
        return False

    def result(self) -> T:
        return self._work()


class _Task(Generic[T]):
    def __init__(self, work: Callable[[], T]) -> None:
        self._work = work
        self._over = threading.Event()
        self._value: T | None = None
        self._error: BaseException | None = None

    def run(self) -> None:
        try:
            self._value = self._work()
        except BaseException as error:  # noqa: BLE001 - the thread's top: raised where it is awaited
            self._error = error
        self._over.set()

    def done(self) -> bool:
        return self._over.is_set()

    def result(self) -> T:
        while not self._over.wait(_LOOK_S):
            pass
        if self._error is not None:
            raise self._error
        return self._value  # type: ignore[return-value]


class Background:
    """The thread `atoll-exchange`, which starts with the first flight and lives as long as this."""

    def __init__(self) -> None:
        self._tasks: queue.SimpleQueue[_Task[object] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def start(self, work: Callable[[], T]) -> Flight[T]:
        """Runs `work` after all that was started before."""
        if self._thread is None:
            self._thread = threading.Thread(
                target=_run, args=(self._tasks,), name="atoll-exchange", daemon=True
            )
            self._thread.start()
        task = _Task(work)
        self._tasks.put(task)  # type: ignore[arg-type]
        return task

    def __del__(self) -> None:
        self._tasks.put(None)


def _run(tasks: queue.SimpleQueue[_Task[object] | None]) -> None:
    while (task := tasks.get()) is not None:
        task.run()
        del task  # its buffers are not kept until the next one comes
