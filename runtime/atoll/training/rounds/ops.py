"""What an island contributes to an op, and what it gets back.

The user's thread creates a `Staged` and consumes an `Exchanged`. In between, both belong to the
thread that runs the exchange.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar

from atoll.control.progress.settings import Settings
from atoll.model.flat.passes import DeltaInfo
from atoll.training.rounds.op_metadata import Metadata
from atoll.training.rounds.outliers import rule
from atoll.transport.state.parity import NO_VOTE, Vote

if TYPE_CHECKING:
    import torch

    from atoll.control.membership.messages import PeerId
    from atoll.control.progress.report import RoundReport
    from atoll.training.rounds.chunks.op import ChunkedOp
    from atoll.training.rounds.exchange_thread import Flight
    from atoll.training.rounds.state.outer_state import StateBuffer

_LATE_BIT = 1 << 31
_MAX_TRAINED = _LATE_BIT - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class OpMetadata:
    """The 64 bits that a member sends to all others with an op.

    Attributes:
        vote: The member's parity vote on the fragment's state.
        trained: The samples of its data share behind the contribution, or steps without a data set.
        late: The island was not ready and keeps its data share.
    """

    vote: Vote = NO_VOTE
    trained: int = 0
    late: bool = False

    def packed(self) -> int:
        """Returns the 64 bits. `trained` saturates at 2^31 - 1."""
        return self.vote << 32 | (_LATE_BIT if self.late else 0) | min(self.trained, _MAX_TRAINED)

    @staticmethod
    def unpacked(bits: int) -> OpMetadata:
        """The inverse of `packed`."""
        return OpMetadata(vote=bits >> 32, trained=bits & _MAX_TRAINED, late=bool(bits & _LATE_BIT))


@dataclass(slots=True, weakref_slot=True, kw_only=True, eq=False)
class Staged:
    """An island's contribution to op `index`, with its `weight` in the mean."""

    index: int
    fragment: int
    delta: torch.Tensor
    """fp32, [numel]. It may be read once `ready` has returned."""
    ready: Callable[[], DeltaInfo] = DeltaInfo
    chunks: ChunkedOp | None = None
    """Stands for `delta`, which is then empty, where the round runs chunk by chunk."""
    weight: float = 0.0
    trained: int = 0
    late: bool = False
    anchor: StateBuffer | None = None
    """The state that Delta was computed from. `lease` keeps it unchanged."""
    lease: object = None
    buffer: StateBuffer | None = None
    are_replicas_equal: Callable[[], bool] = lambda: True
    """Returns whether this process's replicas had equal parameters. All must call it."""
    says: Metadata = field(default_factory=Metadata)
    """What the island tells all members with the op. `memo` has its bytes."""
    whole_buffers: bytes = b""
    """All of the model's buffers, if they have changed and `says` can hold only some."""
    latest_weight: float = 1.0
    """Their weight: that of the island's last round with work, since a run may end without any."""
    report: RoundReport | None = None
    """The island's report on the round that the op closes, even if it is left out."""
    changed: Settings = field(default_factory=dict)
    """The op's settings that replace the script's."""
    loss: torch.Tensor | float = math.nan
    steps: range = range(0)
    """This process's inner steps behind Delta."""
    reach: float = 0.0
    """How far the learning rate let one of them move the model, in any unit."""
    is_sparse: Callable[[], bool] = lambda: False
    """Returns whether a step since the last op had no gradient. It may be called after `ready`."""
    compared: tuple[int, Sequence[rule.Size], Sequence[float]] | None = None
    """This island's rank, and the sizes and remaining weights, of the last `compare`."""
    exceeded: float | None = None
    """The norm that Delta has exceeded, if it is an outlier."""
    is_oldest: threading.Event = field(default_factory=threading.Event)
    """Set once all earlier ops have been absorbed."""
    is_overdue: threading.Event = field(default_factory=threading.Event)
    """Set by a schedule that should never wait, once the next op waits for this one."""

    @property
    def spare(self) -> StateBuffer:
        """The buffer that the outer step fills. Until then it may hold Delta and the result."""
        assert self.buffer is not None  # the engine always provides one
        return self.buffer

    @property
    def memo(self) -> bytes:
        return self.says.packed()

    @property
    def size(self) -> rule.Size | None:
        """Delta's size, once the exchange runs."""
        return self.says.size

    def note(self, vote: Vote) -> int:
        """Returns the op's packed `OpMetadata`."""
        return OpMetadata(vote=vote, trained=self.trained, late=self.late).packed()

    def leave_out(self) -> None:
        """Withdraws the contribution. The island still takes part in the op, with weight 0."""
        self.weight, self.trained = 0.0, 0
        self.says = Metadata(size=self.size)

    def compare(self, rank: int, sizes: Sequence[rule.Size], weights: Sequence[float]) -> set[int]:
        """Returns the ranks of the outliers, and withdraws this contribution if `rank` is one."""
        found = rule.outliers(sizes, weights)
        self.compared = rank, sizes, without(found, weights)
        if rank in found:
            self.exceeded = found[rank]
            self.leave_out()
        return set(found)


def without(ranks: Container[int], weights: Sequence[float]) -> list[float]:
    """Returns the weights with 0 for these ranks."""
    return [0.0 if rank in ranks else weight for rank, weight in enumerate(weights)]


@dataclass(slots=True, kw_only=True, eq=False)
class Exchanged:
    """The outcome of an op. Its sequences are indexed by rank in view `epoch`.

    Attributes:
        heard: The parsed `memos` once the op is absorbed, or none if they say nothing.
        reports: The members' reports, if the op has closed a round.
        next_state: The fragment's next state, or None if no outer step was taken.
        refused: The reason why this island's contribution was left out, or "".
        sound: This process's state still matches the digests that it published.
        seconds: The duration of the exchange and the outer step.
        replay_s: The time in which this member alone sends a round's results to a joiner, or 0.
        norm: The norm of this island's Delta, if it had one.
        agreement: The cosine between that Delta and the mean.
    """

    epoch: int
    members: tuple[PeerId, ...]
    notes: list[OpMetadata]
    weights: Sequence[float]
    memos: Sequence[bytes] = ()
    heard: Sequence[Metadata] = ()
    reports: list[RoundReport] = field(default_factory=list)
    next_state: StateBuffer | None = None
    refused: str = ""
    sound: bool = True
    seconds: float = 0.0
    replay_s: float = 0.0
    norm: float = math.nan
    agreement: float = math.nan
    products: tuple[float, float] = (0.0, 0.0)
    """This process's part of that cosine's numerator and denominator."""
    extra: dict[str, Any] = field(default_factory=dict)
    """Any further results of a custom exchange."""
    batch_size: int = 0
    """The batch size from the next round on, or 0 to keep it."""
    result: torch.Tensor | None = None
    """A copy of the mean, if absent islands may need to replay the outer step."""


@dataclass(slots=True, kw_only=True, eq=False)
class PendingOp:
    """An op that has been launched but not yet absorbed."""

    staged: Staged
    flight: Flight[Exchanged]


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Mean:
    """The mean Delta, scale * total (fp32 [numel]), and the total weight of its contributions."""

    total: torch.Tensor
    scale: float = 1.0
    weight: float = 1.0
    chunks: ChunkedOp | None = None
    """Stands for `total`, as in `Staged`."""


Result = TypeVar("Result")
"""The type that an exchange passes to its outer step, usually `Mean`."""
