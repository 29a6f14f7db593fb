"""Tells an outage of the coordinator's own link from the loss of its peers.

A peer's absence proves something only while others get through. So nobody is expelled for it while
nothing arrives, and everybody gets time to return afterwards. Processes on the coordinator's own
machine always get through, and say nothing about its link.
See docs/internals/protocols.md, "Who stays".
"""

from __future__ import annotations

from atoll.control.membership.records import Peer
from atoll.control.membership.state import State
from atoll.control.membership.state_parts import ControlPath

_QUIET_HEARTBEATS = 1.5
"""A link on which nothing has arrived for this long may be down. It is less than
`reconnect_grace_s`, so the doubt arises before the first deadline passes."""
_ABSENT_HEARTBEATS = 3
_RETURN_HEARTBEATS = 5
"""A peer makes a new attempt to connect at least this often."""


def is_out_of_contact(state: State, peer: Peer) -> bool:
    """Returns whether the coordinator itself has lost contact with a peer."""
    silent_s = state.now_s - peer.heard_s
    return peer.lost_s is not None or silent_s > _ABSENT_HEARTBEATS * state.options.heartbeat_s


# --- what arrives ---------------------------------------------------------------------------------


def on_arrival(state: State, *, is_local: bool) -> None:
    """Records that a message of a peer or a launcher has arrived. Call it before handling that."""
    for uplink in (
        (state.uplinks.local,) if is_local else (state.uplinks.local, state.uplinks.remote)
    ):
        if _is_quiet(state, uplink):
            _await_peers(state, uplink)
        uplink.heard_s = state.now_s


def on_return(state: State, peer: Peer) -> None:
    """Records that a known peer has opened a new stream. Call it before handling its Register."""
    uplink = _uplink_of(state, peer)
    if peer.stepped_s is not None:  # It may have trained all the time.
        peer.stepped_s += state.now_s - peer.heard_s
    if peer.is_awaited:
        uplink.back_s = state.now_s
        _restart_deadlines(state, peer)
    elif state.is_member(peer.id) and not any(
        other.stream is not None and other is not peer and _uplink_of(state, other) is uplink
        for other in state.peers.values()
    ):
        _await_peers(state, uplink)  # All streams broke together, if only for a moment.


def on_pause_ended(state: State, now_s: float) -> None:
    """Records that the coordinator has stood still. Peers may have given up their streams."""
    state.uplinks.woken_s = now_s


def _await_peers(state: State, uplink: ControlPath) -> None:
    """Ends an outage. From now on the peers behind the link have a limited time to return."""
    uplink.back_s = state.now_s
    for peer in state.peers.values():
        peer.is_awaited |= _uplink_of(state, peer) is uplink
    if uplink.is_reported:
        uplink.is_reported = False
        text = f"the coordinator is reached again after {state.now_s - uplink.heard_s:.0f} s"
        state.publish("outage", text)


def _restart_deadlines(state: State, returned: Peer) -> None:
    """Restarts the deadlines that could not be met without this peer."""
    for name in state.shortlists.outsiders:
        for joiner in state.islands[name].peers.values():
            if joiner.listening_s is not None and not state.is_member(joiner.id):
                joiner.listening_s = state.now_s
    change = state.views.change
    if change is not None and returned.id in change.waiting:
        change.since_s = state.now_s


# --- who is spared --------------------------------------------------------------------------------


def is_excused(state: State, peer: Peer) -> bool:
    """Returns whether a peer stays although it has missed a deadline by its absence."""
    if not _may_be_cut_off(state, peer):
        return False
    if _has_just_woken(state):
        return True
    uplink = _uplink_of(state, peer)
    if _is_quiet(state, uplink):
        if _goes_on_without(state, peer, is_needed=_is_change_due(state)):
            return False
        _report(state, peer, uplink)
        return True
    if not peer.is_awaited:
        return False
    if state.now_s - uplink.back_s < state.options.restored_grace_s:
        return True
    return _trains_with_others(state, peer) and not (_is_change_due(state) or _has_joiner(state))


def may_yet_return(state: State, accused: Peer) -> bool:
    """Returns whether a member's word against an absent one must wait.

    The first to return after an outage may itself have been cut off from all others.
    """
    if not _may_be_cut_off(state, accused):
        return False
    if _has_just_woken(state) and is_out_of_contact(state, accused):
        return True
    uplink = _uplink_of(state, accused)
    if _is_quiet(state, uplink):
        is_absent = is_out_of_contact(state, accused)
        return is_absent and not _goes_on_without(state, accused, is_needed=True)
    if not accused.is_awaited:
        return False
    group = state.shard_group(accused.info.shard)
    accusers = sum(one.misses(accused) and not is_out_of_contact(state, one) for one in group)
    patience_s = _RETURN_HEARTBEATS * state.options.heartbeat_s
    return 2 * accusers <= len(group) and state.now_s - uplink.back_s < patience_s


def has_just_ended(state: State) -> bool:
    """Returns whether the peers are still within their time to return from an outage."""
    back_s = max(state.uplinks.local.back_s, state.uplinks.remote.back_s)
    return state.now_s - back_s < state.options.restored_grace_s


def is_anyone_away(state: State) -> bool:
    """Returns whether a member is absent, so that a change of view would stop or expel it."""
    return any(is_out_of_contact(state, peer) for peer in state.members())


def _uplink_of(state: State, peer: Peer) -> ControlPath:
    return state.uplinks.local if peer.is_local else state.uplinks.remote


def _is_quiet(state: State, uplink: ControlPath) -> bool:
    return state.now_s - uplink.heard_s > _QUIET_HEARTBEATS * state.options.heartbeat_s


def _has_just_woken(state: State) -> bool:
    return state.now_s - state.uplinks.woken_s < _RETURN_HEARTBEATS * state.options.heartbeat_s


def _may_be_cut_off(state: State, peer: Peer) -> bool:
    """Returns false if the peer's absence has another cause, or if there is no view to keep."""
    answers_pings = peer.lost_s is None and state.now_s - peer.heard_s > state.options.pings_s
    if peer.has_failed or answers_pings:
        return False
    if peer.restored and (peer.has_lost_machine or not state.options.awaits_contact):
        return False
    return bool(state.newest.view.members) and not _is_replaced(state, peer)


def _is_replaced(state: State, peer: Peer) -> bool:
    """Returns whether the only island has closed its stream, and a newcomer that has no link with
    it is ready to go on from a checkpoint. One closed stream is weak evidence of an outage."""
    if len(state.newest.view.members) > state.shards or peer.lost_s is None or peer.restored:
        return False
    return not has_frozen(state, peer) and any(
        other.ready and other.offered_round and other.misses(peer)
        for other in state.peers.values()
        if other.info.shard == peer.info.shard and not state.is_member(other.id)
    )


def _goes_on_without(state: State, peer: Peer, *, is_needed: bool) -> bool:
    """Decides for the islands on the coordinator's machine while no other machine is heard.

    They cannot tell whether the others have died. If they hold the state and cannot train on in
    this view, they go on alone. Without the state they would undo rounds, so they wait first.
    """
    present = [p for p in state.peers.values() if p.is_local and not is_out_of_contact(state, p)]
    if peer.is_local or not present:
        return False
    if any(one.id in state.views.holders for one in present):
        return is_needed or not state.is_member(peer.id)
    options = state.options
    was_closed = peer.lost_s is not None and not has_frozen(state, peer)
    patience_s = options.restored_grace_s if was_closed else options.outage_patience_s
    return state.now_s - state.uplinks.remote.heard_s >= patience_s


def has_frozen(state: State, peer: Peer) -> bool:
    """Returns whether a peer's stream was ended by unanswered pings, and not by the other side."""
    assert peer.lost_s is not None
    return peer.lost_s - peer.heard_s > _ABSENT_HEARTBEATS * state.options.heartbeat_s


def _is_change_due(state: State) -> bool:
    return state.views.change is not None or state.views.broken


def _has_joiner(state: State) -> bool:
    """Returns whether an island is waiting to join, for which every member must learn of it."""
    return any(
        peer.stream is not None and not state.is_member(peer.id) for peer in state.peers.values()
    )


def _trains_with_others(state: State, peer: Peer) -> bool:
    """Returns whether a member that has returned, and trains, still has a link with this one."""
    return state.is_member(peer.id) and any(
        other.stepped_s is not None and other.has_link(peer) and not is_out_of_contact(state, other)
        for other in state.shard_group(peer.info.shard)
    )


def _report(state: State, peer: Peer, uplink: ControlPath) -> None:
    if not uplink.is_reported and not peer.restored and state.is_member(peer.id):
        uplink.is_reported = True
        state.publish(
            "outage",
            f"nothing reaches the coordinator from {'any island' if peer.is_local else 'outside'}; "
            "its own link may be down, so no island is removed",
        )
