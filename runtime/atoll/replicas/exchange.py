"""The ops of a step: sent off in order, absorbed in order, again where the view has changed.

`position` has the rule. Thread: the user's, and autograd's while the user's waits for it.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from atoll import errors
from atoll.replicas import position as positions
from atoll.replicas.memo import StepMemo, decode
from atoll.replicas.position import Position

if TYPE_CHECKING:
    import torch

    from atoll.checkpoint.own_store import Beginning
    from atoll.collectives.handle import Handle
    from atoll.replicas.combining import Combining
    from atoll.session import Session

_LOOK_S = 0.02
"""While it waits for an op, a replica checks at this interval whether a joiner needs the state."""


def _nothing() -> None:
    """There is nothing to look after."""


@dataclass(frozen=True, slots=True)
class Totals:
    """The result of a step: the gradients by bucket, and the memos of the replicas by slot."""

    buckets: list[torch.Tensor]
    memos: list[StepMemo]


class Exchange:
    """Runs the ops of one replica's steps.

    `op_number` counts the ops absorbed, and `began` is its value at the start of the running step.
    `epoch` is the view that completed the last step, and `notes` are its members' last notes.
    `follows` makes this member's note while it lacks the state (`position.following`); a member
    that sends such a note with a step's last op gets no slot in the next step. `memo` goes with the
    last bucket. `serve` is called often while the state is that after the last complete step.
    """

    def __init__(self, session: Session, buckets: Sequence[Combining], *, channel: int) -> None:
        self.session = session
        self.channel = channel
        self.op_number = self.epoch = self.began = 0
        self.follows: Callable[[], int] | None = None
        self.notes: dict[bytes, int] = {}
        self.memo = b""
        self.line = ""  # the line of checkpoints
        self.beginning: Beginning | None = None  # the checkpoint that the job began from
        self.position = Position(buckets=len(buckets))
        self.serve: Callable[[], None] = _nothing
        self._buckets = buckets
        self._flights: deque[Handle[torch.Tensor]] = deque()
        self._results: dict[int, Handle[torch.Tensor]] = {}
        self._last: Handle[torch.Tensor] | None = None  # that has committed

    @property
    def slot(self) -> int | None:
        """This replica's place in the running step's work; None: it has none."""
        peer, assigned = self.session.peer_id, self.position.assigned
        return assigned.index(peer) if peer in assigned else None

    def stand_at(self, op_number: int, position: Position, *, began: int | None = None) -> None:
        """Continues at op `op_number`. `began` is the running step's first op, by default the
        same."""
        self.op_number, self.position = op_number, position
        self.began = op_number if began is None else began
        self._begin()

    def launch(self, weight: float) -> None:
        """Sends off the next bucket of the running pass."""
        bucket = self.position.todo[len(self._flights)]
        how = self._buckets[bucket]
        note = 0 if self.follows is None else self.follows()
        memo = self.memo if bucket == len(self._buckets) - 1 else b""
        self._flights.append(how.exchange(self.session, self.channel, weight, note, memo))

    def complete(self, weight: float) -> Totals | None:
        """Ends the running step: the buckets' totals, or None when a part of it is missing, and it
        must be computed again. weight: of what this replica has put in.

        Raises what `Handle.wait` does; nothing has changed then, and the same may be called again.
        """
        while True:
            epoch = self._pass(weight)
            self.position = positions.next_pass(self.position, epoch)
            if not self.position.todo:
                return self._completed(epoch)

    # --- within -----------------------------------------------------------------------------------

    def _begin(self) -> None:
        self._results.clear()
        for bucket in self._buckets:
            bucket.begin(self.slot, len(self.position.assigned))

    def _pass(self, weight: float) -> int:
        """Absorbs every op of the pass; returns the last one's epoch."""
        epoch, fault = 0, None
        while self.position.todo:
            # A follower says as late as it can whether it still is one.
            ahead = len(self.position.todo) if self.follows is None else 1
            while len(self._flights) < ahead:
                self.launch(weight)
            handle = self._flights[0]
            try:
                epoch = self._waited(handle)
            except errors.ViewChanged:
                self._absorbed(None, 0)
            except (errors.MismatchError, errors.OpAborted, errors.DeadlineExceeded) as error:
                fault = error
                self._absorbed(None, 0)
            else:
                self._absorbed(handle, epoch)
        if fault is not None:
            self.position = positions.next_pass(self.position, epoch)
            raise fault
        return epoch

    def _absorbed(self, handle: Handle[torch.Tensor] | None, epoch: int) -> None:
        bucket = self.position.todo[0]
        if handle is not None:
            self._results[bucket] = self._last = handle
        self.position = positions.absorbed(self.position, epoch=epoch, ok=handle is not None)
        self.op_number += 1
        self._flights.popleft()

    def _waited(self, handle: Handle[torch.Tensor]) -> int:
        while True:
            with contextlib.suppress(errors.DeadlineExceeded):
                return handle.wait(_LOOK_S).epoch
            if handle.done():  # it may have ended just now, so ask again for its outcome
                return handle.wait().epoch
            self.serve()

    def _completed(self, epoch: int) -> Totals | None:
        members = self.session.members_of(epoch)
        before = self.position
        places = {peer: rank for rank, peer in enumerate(members)}
        ranks = [places.get(peer) for peer in before.assigned]
        totals: list[torch.Tensor] = []
        for number, how in enumerate(self._buckets):
            handle = self._results[number]
            assert handle.outcome is not None  # it was waited for
            total = how.taken(handle.target, handle.outcome.weights, ranks)
            if total is not None:
                totals.append(total)
        whole = len(totals) == before.buckets
        assert self._last is not None  # a step has ops
        assert self._last.outcome is not None  # as above
        self.notes = dict(zip(members, self._last.outcome.notes, strict=True))
        able = [peer for peer, note in self.notes.items() if note in (0, positions.WAITING)]
        last = self._results[len(self._buckets) - 1].outcome
        assert last is not None  # it was waited for
        sent = last.memos
        memos = [decode(sent[rank]) for rank in ranks if rank is not None] if sent else []
        after = positions.begun(before.buckets, able or members, step=before.step + whole)
        self.position, self.epoch, self.began = after, epoch, self.op_number
        self._begin()
        return Totals(totals, memos) if whole else None
