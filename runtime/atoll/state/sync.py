"""Fetches the shared state before a peer's first op, and when its own is wrong (docs/rounds.md).

Outside: fetch what is current, say Ready. Inside: hold the very state from which the view starts,
compared by its manifest, and fetched again only if an op was committed in between. The members
cannot pass that op without this peer, so the second fetch never chases a moving target. The same
holds for a member whose state is wrong: until it takes part in the next op, which it does when it
is healed, the others serve the state from just before that op.

Thread: the user's.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from atoll import errors
from atoll.state.transfer import Fetched, Receiver, fetch

if TYPE_CHECKING:
    from atoll.collectives.in_flight import Collectives
    from atoll.control.membership import Membership
    from atoll.membership.messages import PeerId
    from atoll.state.manifest import Manifest

logger = logging.getLogger(__name__)

_NEAR_S = 1.0
"""The members may wait this long for a joiner."""

_RETRY_S = 0.02
"""A holder that has not applied the last op yet will have in a moment."""


class ControlFace(Protocol):
    """The part of the control client that this module needs."""

    def membership(self) -> Membership: ...
    def wait(self, predicate: Callable[[Membership], bool], timeout_s: float) -> Membership: ...
    def ready(self) -> None: ...
    def holding(self, epoch: int | None = None) -> None: ...


class SharedState(Receiver, Protocol):
    """Defines what a method shares. Called by the user's thread only."""

    channel: int

    def seed(self, op_number: int, members: tuple[PeerId, ...]) -> None:
        """This peer's state becomes everybody's: the members start from it, whether it is this
        island's own, was fetched before its holders were lost, or comes from a checkpoint."""

    def adopt(self, manifest: Manifest) -> None:
        """The targets are filled: this is the state now."""

    def publish(self) -> None:
        """Serve the present state to joiners."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Held:
    """Holds what this peer holds; `manifest` is empty for a state that began here."""

    op_number: int
    manifest: bytes


class StateSync:
    """Brings one method's shared state to this peer."""

    def __init__(
        self,
        client: ControlFace,
        collectives: Collectives,
        shared: SharedState,
        *,
        observe: Callable[[Fetched], None] = lambda fetched: None,
    ) -> None:
        """`observe` is told of every fetch that came to its end."""
        self._client = client
        self._collectives = collectives
        self._shared = shared
        self._observe = observe
        self._asked: Membership | None = None
        self._missing: tuple[frozenset[PeerId], frozenset[PeerId]] = (frozenset(), frozenset())

    def attach(self, *, timeout_s: float, restore: Callable[[], bool] = lambda: False) -> None:
        """Makes this peer a member that holds the shared state, and is known to.

        restore: called when the members are to start from this peer's own state, before they do;
        brings a checkpoint of the job into the state and returns True, if one is newer.
        Raises CannotJoin, StateUnavailable, MismatchError or DeadlineExceeded, and what `restore`
        does.
        """
        end = time.monotonic() + timeout_s
        client = self._client
        membership = client.wait(knows_holders, timeout_s)
        held: Held | None = None
        if not membership.member and membership.current_holders:
            held = self._fetch_until_near(end)
        client.ready()
        while True:
            membership = wait_for_view(client, end)
            confirmed = self._confirm(membership, held, end, restore)
            if confirmed is None:
                self._pause(membership, end)
                continue
            held = confirmed
            self._shared.publish()
            client.holding(membership.view.epoch)
            # The coordinator does not count a state that was lost since: the next view then has
            # other holders, and this peer must take theirs.
            now = client.wait(_settled_since(membership), max(0.0, end - time.monotonic()))
            if now.peer in now.current_holders or now.peer in now.holders:
                return

    def heal(
        self, op_number: int, holders: frozenset[PeerId], *, timeout_s: float
    ) -> Fetched | None:
        """Takes the state of `holders` at `op_number`, the one before the channel's next op.

        None when none of them is left, or they did not serve it in time. Raises what ended the
        session, and MismatchError.
        """
        end = time.monotonic() + timeout_s
        while time.monotonic() < end:
            membership = self._client.membership()
            left = holders & membership.linked & frozenset(membership.view.ids)
            if not left:
                return None
            fetched = self._fetch(left, op_number, b"", end)
            if isinstance(fetched, Fetched):
                return fetched
            with contextlib.suppress(errors.StateUnavailable):
                self._pause(membership, end)
        return None

    def missing(self) -> tuple[frozenset[PeerId], frozenset[PeerId]]:
        """Returns the peers without the state: the members, which the next op waits for, and the
        peers outside the view."""
        now = self._client.membership()
        if now is not self._asked:  # a snapshot that is never written to
            inside = frozenset(now.view.ids)
            outside = frozenset(peer.id for peer in now.peers) - inside
            self._asked, self._missing = now, (inside - now.current_holders - {now.peer}, outside)
        return self._missing

    # --- within -----------------------------------------------------------------------------------

    def _confirm(
        self, membership: Membership, held: Held | None, end: float, restore: Callable[[], bool]
    ) -> Held | None:
        """Holds what the view starts from: its holders' state, to the byte; None: not yet."""
        needed = membership.first_ops.get(self._shared.channel, 0)
        if membership.peer not in membership.holders:
            return self._held(linked_holders(membership), needed, held, end)
        if held is not None and held.op_number == needed:
            return held
        if not restore() and (needed > 0 or held is not None):
            logger.error("no holder of the state is left; starting from what this island has")
        self._shared.seed(needed, membership.view.ids)
        return Held(op_number=needed, manifest=b"")

    def _fetch_until_near(self, end: float) -> Held | None:
        """Repeats the fetch until it is quick or stops getting quicker. The members go on
        meanwhile, but must wait for this peer once it is among them."""
        began = time.monotonic()
        held = self._fetch_current(end)
        took_s = time.monotonic() - began
        while held is not None and took_s > _NEAR_S:
            began = time.monotonic()
            newer = self._fetch_current(end, held)
            before_s, took_s = took_s, time.monotonic() - began
            if newer is None or newer is held:
                break
            held = newer
            if took_s > before_s / 2:
                break
        return held

    def _fetch_current(self, end: float, than: Held | None = None) -> Held | None:
        """Fetches the current state, unless it equals `than`. Returns None if no holder is left."""
        while True:
            membership = self._client.membership()
            if membership.member or not membership.current_holders:
                return None
            held = self._held(linked_holders(membership), None, than, end)
            if held is not None:
                return held
            self._pause(membership, end)

    def _held(
        self, holders: frozenset[PeerId], op_number: int | None, held: Held | None, end: float
    ) -> Held | None:
        """Fetches from these holders unless they serve `held`. Returns what is held then, or None if
        they serve nothing."""
        fetched = self._fetch(holders, op_number, b"" if held is None else held.manifest, end)
        if not isinstance(fetched, Fetched):
            return None if fetched is None else held
        return Held(op_number=fetched.manifest.op_number, manifest=fetched.encoded)

    def _fetch(
        self, holders: frozenset[PeerId], op_number: int | None, unless: bytes, end: float
    ) -> Fetched | bytes | None:
        fetched = fetch(
            self._collectives,
            self._shared,
            holders,
            op_number=op_number,
            unless=unless,
            reached=lambda: linked_holders(self._client.membership()),
            end=end,
        )
        if isinstance(fetched, Fetched):
            self._shared.adopt(fetched.manifest)
            logger.info("shared state: %s", fetched)
            self._observe(fetched)
        return fetched

    def _pause(self, before: Membership, end: float) -> None:
        if time.monotonic() > end:
            raise errors.StateUnavailable("no holder served the shared state in time")
        with contextlib.suppress(errors.DeadlineExceeded):
            self._client.wait(lambda now: now is not before and now != before, _RETRY_S)


def _settled_since(before: Membership) -> Callable[[Membership], bool]:
    return lambda now: now.peer in now.current_holders or now.view.epoch != before.view.epoch


def knows_holders(membership: Membership) -> bool:
    """Whether this peer is listed, and linked with somebody who has the state, if anybody has."""
    listed = any(peer.id == membership.peer for peer in membership.peers)
    reachable = not membership.current_holders or bool(
        membership.current_holders & membership.linked
    )
    return membership.member or (listed and reachable)


def wait_for_view(client: ControlFace, end: float) -> Membership:
    """Raises CannotJoin when this peer is no member by then, and what ended the session."""
    try:
        return client.wait(lambda membership: membership.member, max(0.0, end - time.monotonic()))
    except errors.DeadlineExceeded:
        seen = len(client.membership().peers)
        raise errors.CannotJoin(
            f"not in the view in time; the coordinator sees {seen} islands, perhaps fewer than "
            "min_islands, or islands that cannot reach one another"
        ) from None


def linked_holders(membership: Membership) -> frozenset[PeerId]:
    """Returns the peers from which the state can be fetched."""
    holders = membership.holders if membership.member else membership.current_holders
    return (holders & membership.linked) - {membership.peer}
