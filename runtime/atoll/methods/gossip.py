"""The pure rules of NoLoCo: random pairing, the outer step and its stability (arXiv 2506.10911).

phi is a member's slow weights, theta its fast weights, and delta its momentum. Members hold
different phi, and the pull towards the partner's phi keeps them together. `pairs` implements the
exchange.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from dataclasses import dataclass, field
from fractions import Fraction
from typing import TYPE_CHECKING, Any

from atoll import errors
from atoll.data.order import mix
from atoll.errors import MisuseError
from atoll.membership.peer_ids import relative_size
from atoll.methods import traffic
from atoll.methods.exchange import Exchange, Exchanged, Staged
from atoll.methods.island.vote import Topic
from atoll.methods.shares import Settled, Shares
from atoll.methods.vectors.finite import is_finite

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from torch import Tensor

    from atoll.collectives.handle import Handle
    from atoll.data.ledger import Plan, Spans
    from atoll.membership.messages import PeerId
    from atoll.methods.vectors.passes import Taken
    from atoll.session.host import MethodHost
    from atoll.state.parity import Vote

logger = logging.getLogger(__name__)


def groups(members: int, *, seed: int, epoch: int, round_: int) -> tuple[tuple[int, ...], ...]:
    """Divides the ranks 0..members-1 into pairs and at most one group of three.

    The permutation depends only on the seed, the view's epoch and the round, so members agree on it
    without communicating. All pairings are equally likely. Ranks ascend within a group, and a lone
    member forms a group of one. Section 3 (random local pairing).
    """
    key = mix(mix(mix(seed) ^ epoch) ^ round_)
    order = list(range(members))
    for place in range(members - 1, 0, -1):  # Fisher-Yates; 64 bits make the bias 2^-54
        key = mix(key)
        other = key % (place + 1)
        order[place], order[other] = order[other], order[place]
    pairs = [order[place : place + 2] for place in range(0, members, 2)]
    if len(pairs) > 1 and len(pairs[-1]) == 1:
        alone = pairs.pop()
        pairs[-1] = pairs[-1] + alone
    return tuple(tuple(sorted(pair)) for pair in pairs)


def partners(rank: int, members: int, *, seed: int, epoch: int, round_: int) -> tuple[int, ...]:
    """Returns the other ranks in the group of `rank`, in ascending order."""
    for group in groups(members, seed=seed, epoch=epoch, round_=round_):
        if rank in group:
            return tuple(other for other in group if other != rank)
    raise ValueError(f"rank {rank} is not in [0, {members})")


def noloco_step(
    phi: Tensor,
    delta: Tensor,
    dbar: Tensor,
    pbar: Tensor,
    *,
    alpha: float,
    beta: float,
    gamma: float,
) -> tuple[Tensor, Tensor]:
    """Returns (phi', delta') after one outer step. The fast weights then restart from phi'.

    delta' = alpha * delta + beta * dbar + gamma * (pbar - phi);  phi' = phi + delta'.

    `dbar` is the group's mean of theta_j - phi_j (new minus old), and `pbar` its mean of phi_j. A
    lone member passes its own values. All tensors have one shape. Equations 2 and 3, with the sign
    of beta that the paper's proof uses.
    """
    delta = alpha * delta + beta * dbar + gamma * (pbar - phi)
    return phi + delta, delta


def gamma_bound(alpha: float, *, group: int = 2) -> float:
    """Returns the bound for which gossip is mean-square stable exactly if 0 < gamma < bound.

    For groups of n it is 2 (1 - alpha^2) / (1 + alpha (2/n - 1)). The spread of phi over many
    members obeys a linear recursion of (E phi^2, E phi delta, E delta^2), whose largest eigenvalue
    is 1 at the bound. The paper's own condition is neither necessary nor sufficient.
    """
    return 2 * (1 - alpha**2) / (1 + alpha * (2 / group - 1))


def check_stable(alpha: float, gamma: float, *, group: int = 2) -> None:
    """Raises MisuseError, naming the bound, if the replicas would diverge."""
    if not 0 <= alpha < 1:
        raise MisuseError(f"alpha must be in [0, 1), not {alpha}")
    bound = gamma_bound(alpha, group=group)
    if not 0 < gamma < bound:
        raise MisuseError(
            f"gamma must be in (0, {bound:.6g}) for alpha {alpha} in groups of {group}, not "
            f"{gamma}: the replicas would not stay together"
        )


# --- a pair's exchange ----------------------------------------------------------------------------

_PARTS = 4
_LONG_S = 24 * 3600.0
"""Effectively no timeout: phi is in flight for a whole round, until `PairSwap.end` aborts it."""

_LOOK_S = 0.2
_MOMENT_S = 0.001

_MOST_HELD = 20
"""Publishing is deferred for at most this many rounds while a joiner is fetching the state."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Group:
    """The theta - phi and the phi of each island in a group, this island's first."""

    deltas: list[Tensor]
    phis: list[Tensor]


class Pairs(Exchange[Group]):
    """Swaps phi with a partner during the inner steps, and theta - phi after them."""

    is_collective = False
    why_on_host = "NoLoCo sends it whole in every round"
    why_no_stream = (
        "NoLoCo has no rounds in common, by which islands could agree on who has read what of "
        "a stream: take atoll.DiLoCo, or data with a length"
    )

    def __init__(self, seed: int, deadline_s: float) -> None:
        if not deadline_s > 0:
            raise MisuseError(f"deadline_s must be above 0, not {deadline_s}")
        super().__init__({"seed": seed})
        self.seed, self.deadline_s = seed, deadline_s
        self.unpaired = 0
        self.first_block = Fraction(0)
        """The block of rank 0 in the oldest open round."""
        self.members: tuple[PeerId, ...] = ()
        """The view as of `prepare`, which is the same in all processes of the island."""
        self._rooms = Rooms()
        self._epoch = self._nth = 0
        self._ids: tuple[PeerId, ...] = ()
        self._has_met = False
        self._donated = self._held = 0

    def joined(self) -> None:
        # A joiner's processes may have copied their states from members in different rounds.
        shared = self.shared
        rounds = shared.island.gather(Topic.PARTNERS, shared.round)
        firsts = shared.island.gather(Topic.PARTNERS, int(self.first_block * shared.session.shards))
        shared.round, first = max(zip(rounds, firsts, strict=True))
        self.first_block = Fraction(first, shared.session.shards)
        shared.index = shared.round

    def prepare(self) -> None:
        self._meeting = self._meet()
        self.members = self._ids

    def take_delta(self, staged: Staged, theta: Tensor) -> Callable[[], Taken]:
        return self.shared.layout.fragments[0].subtract_from(theta, staged.delta, reversed_=True)

    def run(self, staged: Staged, vote: Vote) -> tuple[Exchanged, Group]:
        if staged.weight <= 0:
            staged.delta[0] = math.inf  # partners drop a Delta that is not finite
        met = self._swap(staged.delta, staged.spare.theta)
        self._has_met = bool(met)
        if self._meeting.partners and not met:
            self.unpaired += 1
            self.shared.session.count("unpaired")
        deltas = [staged.delta] if staged.weight > 0 else []
        deltas += [one.delta for one in met if one.delta is not None]
        phis = [self.shared.state.now[0].theta, *(one.phi for one in met)]
        exchanged = Exchanged(epoch=self._epoch, members=self._ids, notes=[], weights=[])
        return exchanged, Group(deltas=deltas or [staged.delta.zero_()], phis=phis)

    def _swap(self, delta: Tensor, room: Tensor) -> list[Met]:
        """Sends Delta and returns the partners' contributions.

        If the view changes before any arrives, it retries with the partners of the new view.
        """
        end = time.monotonic() + self.deadline_s
        while True:
            self._meeting.send_delta(delta, room)
            came, changed = self._meeting.results(end)
            in_time = time.monotonic() < end
            told = self.shared.island.gather(
                Topic.PARTNERS, in_time | changed << 1 | sum(4 << place for place in came)
            )
            # A partner counts only if all processes of this island have received its part.
            met = [one for place, one in came.items() if all(votes & 4 << place for votes in told)]
            if met or not (all(votes & 1 for votes in told) and any(votes & 2 for votes in told)):
                return met
            self._meeting.forget()
            self._meeting = self._meet()

    def _meet(self) -> Meeting:
        """Picks the next partners and starts swapping phi with them."""
        shared, session = self.shared, self.shared.session
        # Wait until all processes of the island see the same view, which takes only a moment.
        while len(set(shared.island.gather(Topic.PARTNERS, (view := session.view).epoch))) > 1:
            time.sleep(_MOMENT_S)
        # A joiner may be a round behind, so swaps are numbered from the start of the view.
        self._nth = self._nth + 1 if view.epoch == self._epoch else 0
        self._epoch, self._ids = view.epoch, view.ids
        meeting = Meeting(
            session=session,
            channel=shared.channel,
            epoch=view.epoch,
            nth=self._nth,
            lease=shared.state.lend(),
            rooms=self._rooms,
        )
        if session.peer_id not in view.ids:
            return meeting
        rank, count = view.ids.index(session.peer_id), len(view.ids)
        ranks = partners(rank, count, seed=self.seed, epoch=view.epoch, round_=self._nth)
        for place, other in enumerate(ranks):
            try:
                meeting.send_phi(view.ids[other], shared.state.now[0].theta, place=place)
            except MisuseError:
                logger.debug("round %d: a partner has just left", shared.round)
        return meeting

    def stepped(self, staged: Staged, exchanged: Exchanged) -> None:
        self._meeting.forget()

    def publish(self) -> None:
        # Unlike a collective, no op here waits for a joiner. Keep serving the old state while one
        # is fetching it.
        donated = self.shared.session.engine.stats().donated_bytes
        is_fetched, self._donated = donated != self._donated, donated
        self._held = self._held + 1 if is_fetched and self._held < _MOST_HELD else 0
        if not self._held:
            self.shared.publish()

    def has_contributed(self, staged: Staged) -> bool:
        return self._has_met

    def finish(self) -> None:
        self._meeting.end()

    def shares(self) -> Shares:
        return BlockShares(self)

    def own_numbers(self) -> dict[str, Tensor]:
        return dict(self.shared.state.now[0].tensors)

    def values(self) -> dict[str, Any]:
        first = self.first_block
        return {"blocks": int(first) if first.denominator == 1 else str(first)}

    def take_values(self, values: Mapping[str, Any]) -> None:
        self.first_block = Fraction(values.get("blocks", 0))

    def bytes_per_round(self, members: int) -> float:
        return traffic.noloco_bytes(self.shared.layout.numel, partners=int(members > 1))


def tag_of(epoch: int, nth: int, part: int) -> int:
    """Returns the op tag for one part (phi or Delta) of a view's `nth` swap."""
    return (epoch << 36 | (nth & ((1 << 34) - 1)) * _PARTS | part) & ((1 << 64) - 1)


class Rooms:
    """Receive buffers that are reused from one swap to the next."""

    def __init__(self) -> None:
        self._all: list[Tensor] = []
        self._lent = 0

    def like(self, tensor: Tensor) -> Tensor:
        """Returns a buffer of the tensor's shape."""
        if self._lent == len(self._all):
            self._all.append(tensor.new_empty(tensor.shape))
        self._lent += 1
        return self._all[self._lent - 1]

    def take_back(self) -> None:
        """Makes all buffers available again. No op may still be writing to them."""
        self._lent = 0


@dataclass(slots=True, kw_only=True, eq=False)
class _Partner:
    peer: PeerId
    place: int
    phi: Handle[Tensor]
    delta: Handle[Tensor] | None = None


@dataclass(slots=True, kw_only=True)
class Met:
    """One partner's phi and Delta, both [numel]. `delta` is None if it contributed no work."""

    phi: Tensor
    delta: Tensor | None


@dataclass(slots=True, kw_only=True, eq=False)
class Meeting:
    """One round's transfers between this island and its partners: first phi, then Delta.

    Attributes:
        nth: The number of this swap within view `epoch`.
        lease: Keeps phi unchanged while it is being sent.
        pool: Provides the receive buffers.
    """

    session: MethodHost
    channel: int
    epoch: int
    nth: int
    lease: object
    rooms: Rooms
    partners: list[_Partner] = field(default_factory=list)

    def send_phi(self, peer: PeerId, phi: Tensor, *, place: int) -> None:
        """Starts swapping phi with `peer`, whose index among the partners is `place`."""
        handle = self.session.exchange(
            phi,
            self.rooms.like(phi),
            partner=peer,
            tag=tag_of(self.epoch, self.nth, 0),
            channel=self.channel,
            timeout_s=_LONG_S,
        )
        self.partners.append(_Partner(peer=peer, place=place, phi=handle))

    def send_delta(self, delta: Tensor, room: Tensor | None = None) -> None:
        """Starts swapping Delta with all partners. The first partner's is received into `out`."""
        for one in self.partners:
            one.delta = self.session.exchange(
                delta,
                room if room is not None and one is self.partners[0] else self.rooms.like(delta),
                partner=one.peer,
                tag=tag_of(self.epoch, self.nth, 1),
                channel=self.channel,
                timeout_s=_LONG_S,
            )

    def results(self, end: float) -> tuple[dict[int, Met], bool]:
        """Waits for the partners until the monotonic time `end`.

        Returns:
            The contributions that arrived, by partner index, and whether the view has changed.
        """
        met = {}
        for one in self.partners:
            assert one.delta is not None
            try:
                for handle in (one.phi, one.delta):
                    self._wait(handle, end)
            except (errors.PeerLost, errors.DeadlineExceeded, errors.OpAborted):
                continue
            found = _sound(one.phi.target, one.delta.target)
            if found is not None:
                met[one.place] = found
        self.end()
        return met, self.session.view.epoch != self.epoch

    def _wait(self, handle: Handle[Tensor], end: float) -> None:
        """Waits for one transfer, and raises its error if it fails.

        Raises DeadlineExceeded at the deadline, and also after a view change, because the partner
        may have moved on to the new view. Transfers started before the change fail by themselves.
        """
        while True:
            left = end - time.monotonic()
            try:
                handle.wait(max(0.001, min(_LOOK_S, left)))
            except errors.DeadlineExceeded:
                if handle.done():  # It has failed, or has succeeded since the poll timed out.
                    handle.wait()
                    return
                if left <= _LOOK_S or self.session.view.epoch != self.epoch:
                    raise
            else:
                return

    def forget(self) -> None:
        """Frees the buffers of the partners' contributions."""
        self.rooms.take_back()
        self.partners = []

    def end(self) -> None:
        """Aborts the transfers still in flight, and waits until their buffers are free."""
        for one in self.partners:
            for handle in (one.phi, one.delta):
                if handle is not None and not handle.done():
                    handle.abort()
                    with contextlib.suppress(errors.AtollError):
                        handle.wait()


def _sound(phi: Tensor, delta: Tensor) -> Met | None:
    """Drops the parts of a partner's contribution that are not finite."""

    if not is_finite(phi):
        return None
    return Met(phi=phi, delta=delta if is_finite(delta) else None)


# --- data shares without a collective -------------------------------------------------------------
#
# A pass is cut into blocks of one island's samples of one round. In a round of N members the member
# of rank r has block `first + r`; then `first` goes on by N. Members that see the same views in the
# same rounds never have the same block. When a view changes, some see it a round later: about a
# round's blocks are then used twice, or not at all.


def block_after(first: Fraction, members: tuple[PeerId, ...], plan: Plan | None) -> Fraction:
    """Returns where the blocks of these members end. A small island takes a fraction of a block,
    and no island's share crosses the end of a pass."""
    for peer in members:
        end = first + relative_size(peer)
        if plan is not None:
            passes = first // _count(plan)
            if (end - passes * _count(plan)) * plan.batch_size * plan.steps >= plan.samples:
                end = Fraction((passes + 1) * _count(plan))
        first = end
    return first


class BlockShares:
    """Implements `Shares` by counting blocks."""

    def __init__(self, pairs: Pairs) -> None:
        self._pairs, self._shared = pairs, pairs.shared
        self._members: dict[int, tuple[PeerId, ...]] = {}  # by open round

    def enter(self, round_: int) -> bool:
        self._members[round_] = self._pairs.members
        return True

    def holders(self, round_: int) -> tuple[PeerId, ...]:
        return self._members[round_]

    def own(self, round_: int) -> tuple[Spans, int]:
        members, peer = self._members[round_], self._shared.session.peer_id
        rank = members.index(peer) if peer in members else 0  # expelled, but not yet notified
        plan = self._shared.ledger.plan
        if plan is None:
            return (), 0
        epoch, block = divmod(block_after(self._first(round_), members[:rank], plan), _count(plan))
        size = plan.batch_size * plan.steps
        end = int((block + relative_size(peer)) * size)
        return ((int(block * size), min(plan.samples, end)),), epoch

    def settle(self, exchanged: Exchanged) -> Settled:
        _, data_epoch = self.own(self._shared.round)
        self.give_back()
        return Settled(round=self._shared.round, data_epoch=data_epoch)

    def give_back(self) -> None:
        self._pairs.first_block = self._first(self._shared.round + 1)
        del self._members[self._shared.round]
        self._shared.round += 1

    def _first(self, round_: int) -> Fraction:
        first = self._pairs.first_block
        for earlier in range(self._shared.round, round_):
            first = block_after(first, self._members[earlier], self._shared.ledger.plan)
        return first


def _count(plan: Plan) -> int:
    """Returns the number of blocks in a pass. The last block may be smaller."""
    return -(-plan.samples // (plan.batch_size * plan.steps))
