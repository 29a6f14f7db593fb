"""Carries out an operator's order to drain or kill an island. See docs/deploy.md."""

from __future__ import annotations

from atoll.membership.events import DrainRequested, KillRequested
from atoll.membership.messages import Departure, DrainNotice
from atoll.membership.state import State


def drain(state: State, event: DrainRequested) -> None:
    """Asks all shards of an island to leave after their current round. Idempotent."""
    island = state.islands.get(event.island)
    if island is None:
        return
    state.job.dismissed.add(event.island)
    peers = list(island.peers.values())
    if not any(peer.draining for peer in peers):
        text = f"{event.island} is to leave: {event.message}"
        state.publish("draining", text, peer=peers[0].info)
    for peer in peers:
        peer.draining = event.message
        state.send(peer, DrainNotice(message=event.message))


def kill(state: State, event: KillRequested) -> None:
    """Expels an island immediately. The other members continue after an abort."""
    island = state.islands.get(event.island)
    if island is None:
        return
    if not event.restart:
        state.job.dismissed.add(event.island)
    reason = Departure.SILENT if event.restart else Departure.KILLED
    state.lose(next(iter(island.peers.values())), reason, event.message)
