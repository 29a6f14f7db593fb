"""Brings the job's state to a new replica while the others train on.

It enters the view at once, takes part in every exchange with nothing of its own, and keeps the
totals. Meanwhile a thread fetches the state as it was before one of these steps. The steps after
that are taken here with the totals that were kept, so the state is that of the others, to the bit,
and this replica can have work of its own.

Steps that the script edits cannot be repeated (`atoll.replicas.script_edits`). The joiner then
takes a slot in the next step at once, and the others wait in that step until it has the state.

Thread: the user's, but for `Replica.check`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol

import torch

from atoll import errors
from atoll.accelerator import host_memory
from atoll.replicas.position import WAITING, Position, begun, following, from_json
from atoll.replicas.state_fetch import FetchedState, StateFetch
from atoll.state.manifest import Manifest, decode, majority
from atoll.state.transfer import manifests

if TYPE_CHECKING:
    from atoll.membership.messages import PeerId
    from atoll.replicas.exchange import Exchange, Totals
    from atoll.state.standing import Standing

logger = logging.getLogger(__name__)

_LOOK_S = 0.01
"""The interval at which members are asked again for the state."""


class Replica(Protocol):
    """The replica that joins. The user's thread calls all methods except `check`."""

    def check(self, manifest: Manifest) -> None:
        """Raises MismatchError for what is another job's; may be called on any thread."""

    def rooms(self) -> Mapping[str, torch.Tensor]:
        """Memory for some of the state's tensors, by name, while this replica has not got it."""

    def adopt(self, manifest: Manifest, received: Sequence[torch.Tensor]) -> None:
        """Loads the received state. Raises MismatchError."""

    def take_step(self, totals: Totals) -> None:
        """Takes the optimizer's step with these totals."""


@dataclass(frozen=True, slots=True)
class _Kept:
    """A complete step that was not taken yet. began: the revision at which it did."""

    began: int
    totals: Totals


class Joining:
    """`is_over` when this replica has the state, and the others count on it."""

    def __init__(
        self, standing: Standing, exchange: Exchange, replica: Replica, *, timeout_s: float
    ) -> None:
        """timeout_s: for the state to come."""
        self.is_over = False
        self._standing, self._exchange, self._replica = standing, exchange, replica
        self._end = time.monotonic() + timeout_s
        self._first_step = exchange.position.step  # of the state that this replica has brought
        self._from = 0
        self._received = 0, 0  # as `StateFetch.progress`
        self._kept: list[_Kept] = []
        self._transfer: StateFetch | None = None
        self._holders: frozenset[PeerId] = frozenset()
        self._told: int | None = None  # the epoch in which the state was reported as received

    def enter(self) -> None:
        """Takes the job's place among the channel's ops; this peer is a member. Without others who
        have the state, this replica's own is everybody's."""
        exchange, standing = self._exchange, self._standing
        while not standing.is_heir:
            start = standing.start(exchange.channel)
            found = self._current(start)
            if found is None:
                continue
            values = found.values
            exchange.stand_at(start, _place(values), began=int(values["began"]))
            if exchange.slot is None and values.get("edits", False) is not False:
                exchange.follows = lambda: WAITING
                exchange.complete(0.0)
                start = exchange.began
            exchange.follows = self._note
            self._begin_transfer(start)
            if exchange.slot is not None or exchange.session.shards > 1:
                # The running step has work for this replica: the others wait for it. The shards of
                # an island must come by their state in the same step, or their slots would differ.
                self._wait()
            return
        op_number = standing.start(exchange.channel)
        buckets = exchange.position.buckets
        self._inherit(op_number, begun(buckets, standing.members, step=exchange.position.step))

    def look(self) -> None:
        """Takes the state if it has come. Called often, also while an op is waited for. Raises what
        the transfer did."""
        if self.is_over:
            return
        if self._transfer is not None and (fetched := self._transfer.taken()) is not None:
            self._adopt(fetched)
        standing = self._standing
        if self._told is None:
            return
        if standing.is_holder:
            self.is_over, self._exchange.follows = True, None
        elif self._told < self._exchange.session.view.epoch:
            # The coordinator does not count a state that was lost since.
            if standing.holders & self._holders:
                self._told = standing.has_it()
            else:
                self._told = None
                self._begin_transfer(self._exchange.began)

    def step_over(self, began: int, totals: Totals | None) -> None:
        """A step in which this replica followed is over. began: the revision at which it did."""
        if totals is not None:
            if self._told is not None:
                self._replica.take_step(totals)
            elif began >= self._from:
                copies = [host_memory.copied(total) for total in totals.buckets]
                self._kept.append(_Kept(began, replace(totals, buckets=copies)))
        self.look()
        if not self.is_over and self._standing.is_heir:
            self._inherit(self._exchange.op_number, self._exchange.position)

    # --- within -----------------------------------------------------------------------------------

    def _current(self, op_number: int) -> Manifest | None:
        """Fetches the job's position before this op. Returns None if no member serves it yet."""
        exchange, standing = self._exchange, self._standing
        if time.monotonic() > self._end:
            raise errors.StateUnavailable("no member said in time where the job stands")
        served = manifests(exchange.session.collectives, standing.holders, op_number, self._end)
        chosen = majority(list(served.values()))
        if chosen is None:
            standing.pause(_LOOK_S)
            return None
        found = decode(chosen)
        self._replica.check(found)
        return found

    def _begin_transfer(self, since: int) -> None:
        """since: a revision. The totals of all steps that begin there or later are kept."""
        self._from = since
        if self._transfer is not None:
            self._transfer.stop()
        self._transfer = StateFetch(
            self._exchange.session.collectives,
            self._standing,
            self._replica.check,
            self._replica.rooms(),
            since,
            self._end,
        )

    def _note(self) -> int:
        """Returns the note that this replica sends with each op while it follows."""
        fetch = self._transfer
        return following(*(self._received if fetch is None else fetch.progress))

    def _wait(self) -> None:
        self.look()
        while not self.is_over:
            if self._standing.is_heir:
                self._inherit(self._exchange.op_number, self._exchange.position)
                return
            self._standing.pause(_LOOK_S)
            self.look()

    def _adopt(self, fetched: FetchedState) -> None:
        self._transfer, self._received = None, fetched.progress
        state = fetched.manifest.values["state"]
        self._replica.adopt(fetched.manifest, fetched.tensors)
        left = [kept for kept in self._kept if kept.began >= int(state["began"])]
        self._kept = []
        exchange = self._exchange
        exchange.position = replace(exchange.position, step=int(state["step"]) + len(left))
        while left:
            self._replica.take_step(left.pop(0).totals)  # its memory is free then
        self._holders = frozenset(fetched.bytes_from)
        self._told = self._standing.has_it()

    def _inherit(self, op_number: int, position: Position) -> None:
        """The members start from this replica's state."""
        exchange = self._exchange
        is_late = op_number > 0 and self._told is None
        if self._transfer is not None:
            self._transfer.stop()
            self._transfer = None
        self._kept = []
        if self._told is None:
            step = exchange.position.step if self._standing.restore() else self._first_step
            position = replace(position, step=step)
            if is_late and step == self._first_step:
                logger.error("no holder of the state is left; starting from what this replica has")
        exchange.stand_at(op_number, position)
        exchange.follows = None
        self.is_over = True


def _place(values: dict[str, Any]) -> Position:
    try:
        return from_json(values["position"])
    except (KeyError, TypeError, ValueError) as error:
        raise errors.MismatchError(f"the job is not one of replicas: {error!r}") from None
