"""The control thread makes these snapshots of a session's membership."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from atoll.errors import AtollError
from atoll.membership.messages import PeerId, PeerInfo, View


@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """`view`, `first_ops` and `holders` are those that the engine has installed."""

    peer: PeerId
    order: int
    view: View
    first_ops: Mapping[int, int]
    holders: frozenset[PeerId]
    member: bool
    """Whether this peer is in `view`."""
    peers: tuple[PeerInfo, ...]
    """All listening peers, as the coordinator last listed them."""
    current_holders: frozenset[PeerId]
    """The peers from which a joiner can fetch; empty when there is no state yet."""
    linked: frozenset[PeerId]
    connected: bool
    """Whether the stream to the coordinator is up."""
    left: bool
    ended: AtollError | None
    """CannotJoin, Expelled or SessionClosed: nothing comes after it."""
    draining: str = ""
    """Why this island is to leave once its round is over; empty: it may stay."""
    links_measured: bool = False
    """Whether the engine has been told, with `view`, what was measured of its links."""
    history: Mapping[int, View] = field(default_factory=dict)
    """The last views that the engine was told to install, by epoch, the present one included."""
