"""All-reduces whose sums are made by their caller: the pieces that it is asked for, and the handle
that asks. docs/collectives.md, "Sums made by the caller", has the rules.

Thread: any; usually one takes and puts all pieces of an op, beside the one that waits for it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from atoll.collectives.handle import Handle, Registry

if TYPE_CHECKING:
    import torch

    from atoll import _core

_SLICE_NS = 100_000_000
"""A wait for a piece returns to the interpreter this often, so that Ctrl-C is noticed."""
_FINISH_NS = 1_000_000
"""The last question is withdrawn a moment before the op's outcome is there."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Piece:
    """A run of this member's elements of which all contributions are there.

    The result is the sum of weight * x over the members, in fp32, in the order of `contributions`,
    divided (in double, rounded once) by `total_weight` unless that is 0 or 1, and encoded.
    """

    begin: int
    """Elements `begin` to `end` of the vector."""
    end: int
    codec: str
    contributions: tuple[torch.Tensor | None, ...]
    """Encoded weight * x of each member that has a weight, uint8, in the order in which they are
    added. None: the caller's own, which enters the sum without having been rounded. Read-only."""
    weights: tuple[float, ...]
    """The members' weights, by rank."""
    total_weight: float
    rank: int
    """The caller's rank."""
    room: torch.Tensor
    """Receives the encoded result: uint8, a part of the op's target."""
    core: _core.Piece
    inbox: torch.Tensor | None = None
    """Keeps the contributions' memory alive, if the caller has lent it."""

    @property
    def alone(self) -> bool:
        """The view has no other member. Its result is then the caller's sum as it is, in fp32: an
        all-reduce rounds nothing that does not travel. `room` need not be filled."""
        return len(self.weights) == 1


class PieceHandle(Handle["torch.Tensor"]):
    """An all-reduce in flight whose caller makes the sums.

        while (piece := handle.next_piece()) is not None:
            ...  # fill piece.room
            handle.put(piece)
        outcome = handle.wait()

    or `outcome = handle.sum_with(function)`. The op commits on no member before that is done.
    """

    def __init__(
        self,
        registry: Registry,
        op: int,
        *,
        what: str,
        codec: str,
        pieces: _core.PieceQueue,
        target: torch.Tensor,
        inbox: torch.Tensor | None,
        buffers: tuple[Any, ...],
    ) -> None:
        super().__init__(registry, op, kind="all_reduce", what=what, target=target, buffers=buffers)
        self._codec = codec
        self._pieces, self._inbox = pieces, inbox

    def next_piece(self) -> Piece | None:
        """Waits for a piece that is ready to be summed. None: the op is over, well or badly.

        A change of the view may ask for the same elements again, or for others: what was put before
        then counts for nothing. Every piece that was taken must be put, or the op cannot go on.
        """
        while True:
            found = self._pieces.next(_SLICE_NS)
            if found is not None:
                return self._piece(found)
            if self._take(_FINISH_NS) is not None:
                return None

    def put(self, piece: Piece) -> None:
        """`piece.room` holds the encoded result, and is not touched any more."""
        self._pieces.put(piece.core.number)

    def sum_with(self, function: Callable[[Piece], object]) -> _core.Outcome:
        """Calls `function(piece)`, which fills `piece.room`, for every piece; then as `wait`.

        What it raises ends the op on all members and is raised here.
        """
        while (piece := self.next_piece()) is not None:
            try:
                function(piece)
            except BaseException:
                self.abort()
                raise
            self.put(piece)
        return self.wait()

    def _piece(self, found: _core.Piece) -> Piece:
        import torch

        from atoll import _core

        first, last = (_core.encoded_bytes(self._codec, n) for n in (found.begin, found.end))
        return Piece(
            begin=found.begin,
            end=found.end,
            codec=self._codec,
            contributions=tuple(
                None if one is None else torch.frombuffer(one, dtype=torch.uint8)
                for one in found.contributions
            ),
            weights=tuple(found.weights),
            total_weight=found.total_weight,
            rank=found.rank,
            room=self._target[first:last],
            core=found,
            inbox=self._inbox,
        )


def encode_on_host(own: torch.Tensor, codec: str, *, weight: float = 1.0) -> torch.Tensor:
    """Returns what a member contributes to `Session.all_reduce_encoded`: weight * own, encoded.

    own: float32, contiguous, on the CPU, any shape. Returns uint8, [bytes].
    """
    import torch

    from atoll import _core

    values = own if weight == 1 else own * weight
    encoded = torch.empty(_core.encoded_bytes(codec, own.numel()), dtype=torch.uint8, device="cpu")
    _core.encode(codec, values, values.numel(), encoded)
    return encoded


def sum_on_host(piece: Piece, own: torch.Tensor) -> torch.Tensor:
    """Fills `piece.room` with the core's kernels, bit for bit as `Session.all_reduce` would.

    own: this member's whole vector, not weighted; float32, contiguous, on the CPU. Returns the
    piece's part of the result as all members will have it, float32, [end - begin].
    """
    import torch

    from atoll import _core
    from atoll.collectives.tensors import check_target

    result = torch.empty(piece.end - piece.begin, dtype=torch.float32, device="cpu")
    check_target(own, result, own.numel(), "")
    part = own.reshape(-1)[piece.begin : piece.end]
    _core.sum_piece(piece.core, piece.codec, part, result, piece.room)
    return result
