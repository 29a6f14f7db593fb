"""The peer's side of relaying: which relays it uses, and which pairs it relays for.

Part of `PeerMachine`. All peers receive the same list of relayed pairs from
`atoll.membership.relays`. The younger peer of a pair asks the relay to connect it to the older one,
and authorizes the request with a ticket that only peers of this job can compute.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable, Iterable

from atoll.membership.messages import PeerId, PeerInfo, Relayed
from atoll.membership.peer_events import Carry, Detour, PeerAction


def ticket(secret: bytes, relayed: Relayed) -> bytes:
    """Returns the 32-byte ticket of a relayed pair.

    Tickets travel in the clear, so they are an HMAC-SHA256 (RFC 2104) that does not reveal the
    job's secret.
    """
    pair = b"".join(sorted((relayed.one, relayed.other)))
    return hmac.digest(secret, b"atoll relay 1" + pair + relayed.relay, hashlib.sha256)


class Detours:
    """The relayed links that this peer takes part in, as an endpoint or as the relay."""

    def __init__(self, peer: PeerId, *, act: Callable[[PeerAction], None]) -> None:
        self._peer = peer
        self._act = act
        self._detours: dict[PeerId, tuple[PeerInfo, Detour]] = {}
        self._carried: dict[tuple[PeerId, PeerId], bytes] = {}

    def plan(self, relayed: Iterable[Relayed], listed: Iterable[PeerInfo], secret: bytes) -> None:
        """Applies the coordinator's latest relay assignments, skipping those with unlisted
        peers."""
        infos = {info.id: info for info in listed}
        self._detours.clear()
        carried: dict[tuple[PeerId, PeerId], bytes] = {}
        for entry in relayed:
            if not {entry.one, entry.other, entry.relay} <= infos.keys():
                continue
            if self._peer == entry.relay:
                carried[entry.one, entry.other] = ticket(secret, entry)
            elif self._peer in (entry.one, entry.other):
                peer = entry.other if self._peer == entry.one else entry.one
                detour = Detour(relay=entry.relay, ticket=ticket(secret, entry))
                self._detours[peer] = (infos[entry.relay], detour)
        for pair in self._carried.keys() - carried.keys():
            self._act(Carry(one=pair[0], other=pair[1], ticket=b""))
        for pair, pair_ticket in carried.items():
            if self._carried.get(pair) != pair_ticket:
                self._act(Carry(one=pair[0], other=pair[1], ticket=pair_ticket))
        self._carried = carried

    def to(self, peer: PeerId) -> tuple[PeerInfo, Detour] | None:
        """Returns the relay and the detour to `peer`, or None if it is reached directly."""
        return self._detours.get(peer)
