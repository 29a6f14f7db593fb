"""Decides which islands the next view is to have, when nobody is lost."""

from __future__ import annotations

import re

from atoll.membership.islands import candidates, going, peers_of, reach
from atoll.membership.peer_bitset import each
from atoll.membership.records import Island
from atoll.membership.state import State
from atoll.membership.suspicion import largest_clique

_DIGITS = re.compile(r"([0-9]+)")


def changes(state: State) -> bool:
    """Returns whether a new view is needed. This runs after every event, so the common case of no
    change does not iterate over the members."""
    departing = (state.islands[name] for name in state.shortlists.departing)
    may = state.shortlists.gone or any(going(island) for island in departing)
    if not may and all(_kept_out(state, newcomer) for newcomer in candidates(state)):
        return False
    ids = tuple(peer.id for peer in peers_of(next_islands(state)))
    return ids != state.newest.view.ids


def next_islands(state: State) -> list[Island]:
    """Islands of the next view if nobody is lost: without the leavers, with the joiners."""
    members = state.member_islands()
    staying = [island for island in members if not going(island)]
    new = [c for c in candidates(state) if all(reach(c, member) for member in members)]
    return staying + sorted(clique(new), key=lambda island: island.order)


def founding(islands: list[Island]) -> list[Island]:
    """Orders the islands of a first view by name, `island-2` before `island-10`, so that a
    restarted job has the same ranks in whatever order they register."""
    return sorted(
        islands, key=lambda island: [_natural(part) for part in _DIGITS.split(island.name)]
    )


def _natural(part: str) -> tuple[int, str]:
    return (int(part) if part.isdecimal() else -1, part)


def _kept_out(state: State, newcomer: Island) -> bool:
    """Whether some member has no link with it: the one that had none the last time, or another."""
    witness = state.shortlists.kept_out.get(newcomer.name)
    there = witness is not None and state.islands.get(witness.name) is witness
    if witness is not None and there and not reach(newcomer, witness):
        return True
    for member in state.member_islands():
        if not reach(newcomer, member):
            state.shortlists.kept_out[newcomer.name] = member
            return True
    return False


def clique(islands: list[Island], least: int = 1) -> list[Island]:
    """The largest set of them that all reach each other; none when it has fewer than `least`."""
    shard_groups: dict[int, int] = {}
    rank_of = {}
    for rank, island in enumerate(islands):
        for shard, peer in island.peers.items():
            shard_groups[shard] = shard_groups.get(shard, 0) | peer.bit
            rank_of[peer.bit] = rank
    lacking = [
        [
            shard_group & ~((island.peers[s].linked or 0) | island.peers[s].bit)
            for s, shard_group in shard_groups.items()
        ]
        for island in islands
    ]
    most = len(islands) - least
    if sum(all(lacks.bit_count() <= most for lacks in of_one) for of_one in lacking) < least:
        return []  # most have not linked yet, and the pairs of those would be too many
    pairs = {
        (min(rank, rank_of[bit]), max(rank, rank_of[bit]))
        for rank, of_one in enumerate(lacking)
        for lacks in of_one
        for bit in each(lacks)
    }
    found = [islands[rank] for rank in largest_clique(len(islands), pairs)]
    return found if len(found) >= least else []
