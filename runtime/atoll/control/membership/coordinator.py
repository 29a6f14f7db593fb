"""The coordinator as a pure state machine: `handle(event, now_s) -> actions`.

    machine = CoordinatorMachine(CoordinatorOptions(job="reef"), secret=32 random bytes)
    for action in machine.handle(Received(stream=1, message=Register(...)), now_s=0.0):
        ...  # Send, Close, Persist, Publish

The caller executes the actions in order, and completes a Persist before it starts the next action.
See docs/internals/protocols.md.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import assert_never

from atoll.control.membership import events as ev
from atoll.control.membership import max_rates, newest_state, one_history, orders, outage, trust
from atoll.control.membership import messages as m
from atoll.control.membership.answers import on_fenced
from atoll.control.membership.directory import advance_directory
from atoll.control.membership.loading import prolong_waits
from atoll.control.membership.measuring import on_links
from atoll.control.membership.pulse import Pulse
from atoll.control.membership.records import Peer
from atoll.control.membership.registration import register
from atoll.control.membership.relays import on_unreached, unlinked
from atoll.control.membership.reports import Reports
from atoll.control.membership.state import State
from atoll.control.membership.steering import Order, Orders, SteeringNews
from atoll.control.membership.view_change import (
    advance,
    on_installed,
    on_leave,
    on_linked,
    on_suspect,
)


class CoordinatorMachine:
    """The coordinator's state machine. It has no thread; the caller owns it."""

    def __init__(
        self,
        options: ev.CoordinatorOptions,
        *,
        secret: bytes,
        snapshot: ev.CoordinatorSnapshot | None = None,
    ) -> None:
        """Starts a new job, or resumes one from `snapshot`.

        `secret` is 32 random bytes for the data plane. A snapshot's secret takes precedence.
        """
        self._state = State(options, secret, snapshot)
        self._reports = Reports()
        self._pulse = Pulse()
        self._last_s: float | None = None
        if snapshot is None:
            self._state.dirty = True

    def handle(self, event: ev.CoordinatorEvent, now_s: float) -> list[ev.CoordinatorAction]:
        """Applies an event at the monotonic time `now_s` and returns the resulting actions."""
        state = self._state
        self._set_clock(now_s)
        match event:
            case ev.Received(stream=stream, message=message, also=also):
                outage.on_arrival(state, is_local=event.is_local)
                for one in (message, *also):
                    self._receive(stream, one)
                if (peer := state.peers.get(state.streams.get(stream, b""))) is not None:
                    peer.is_local, peer.is_awaited, peer.has_failed = event.is_local, False, False
            case ev.StreamLost(stream=stream):
                self._lose_stream(stream)
            case ev.LauncherHeard(is_local=is_local):
                outage.on_arrival(state, is_local=is_local)
                if event.stored:
                    newest_state.expect(state, sorted(event.islands), event.stored)
                if prolong_waits(state, event.loading):
                    self._pulse.note_loading(state)
                if state.job.trained:  # Before that, the launcher ends a job that lacks one.
                    state.job.dismissed |= event.given_up - state.islands.keys()
            case ev.Failed(peer=failed):
                if self.absent(failed) is not None:
                    state.peers[failed].has_failed = True
            case ev.LeaderLost():
                one_history.on_leader_lost(state, event)
            case ev.Tick():
                pass
            case ev.StopRequested(message=message):
                self._stop(message)
            case ev.DrainRequested():
                orders.drain(state, event)
            case ev.KillRequested():
                orders.kill(state, event)
            case ev.WaitGivenUp():
                newest_state.give_up(state, event)
            case Order():
                orders.steer(state, event)
            case ev.MeasureRequested():
                state.measuring.asked = True
            case ev.RelayListening(address=address):
                state.relays.address, state.directory.changed = address, True
            case ev.MaxRateOrdered():
                max_rates.order(state, event)
            case ev.Redeem():
                trust.redeem(state, event)
            case ev.NameGiven():
                trust.give_name(state, event)
            case ev.Revoke():
                trust.revoke(state, event)
            case _:
                assert_never(event)
        advance(state)
        advance_directory(state)
        actions = state.actions
        state.actions = []
        if state.dirty:
            state.dirty = False
            actions.insert(0, ev.Persist(snapshot=state.snapshot()))
        return actions

    # --- queries ----------------------------------------------------------------------------------

    @property
    def view(self) -> m.View:
        """The newest view, which some members may not have installed yet."""
        return self._state.newest.view

    @property
    def holders(self) -> frozenset[m.PeerId]:
        """Members that are known to hold the shared state."""
        return self._state.views.holders

    @property
    def idle(self) -> bool:
        """Whether all members have installed the newest view and no change is under way."""
        return self._state.views.change is None and not self._state.views.broken

    @property
    def stopping(self) -> bool:
        """Whether the job was stopped."""
        return bool(self._state.job.stopping)

    def redeemed_by(self, token: str) -> str | None:
        """Returns the key that redeemed a token, or None if it is unused."""
        use = self._state.trust.used_tokens.get(token)
        return None if use is None else use[1]

    def note_expired(self, names: tuple[str, ...], clocks: tuple[str, ...] = ()) -> None:
        """Records whose certificates have expired, and which wrong clocks reject valid ones. It
        changes only the wording of departures."""
        self._state.trust.expired, self._state.trust.clocks = names, clocks

    @property
    def revoked(self) -> Mapping[str, float]:
        """Maps a name to the Unix time up to which its certificates and tokens are revoked."""
        return self._state.trust.revoked

    @property
    def secret(self) -> bytes:
        """The job's secret for the data plane."""
        return self._state.secret

    @property
    def max_rates(self) -> Mapping[str, float]:
        """The operators' caps by site, as in `MaxRateOrdered`."""
        return self._state.job.max_rates

    @property
    def islands(self) -> frozenset[str]:
        """Names of the islands that have at least one registered peer."""
        return frozenset(self._state.islands)

    @property
    def seen_islands(self) -> tuple[str, ...]:
        """Names of the islands that have ever been members, most recent last."""
        return tuple(self._state.history.names)

    @property
    def removed(self) -> frozenset[str]:
        """Names of the islands that were drained or killed, and have not been readmitted."""
        return frozenset(self._state.job.removed)

    @property
    def wait(self) -> ev.Wait | None:
        """Why the islands that are present may not begin, if they may not."""
        return self._state.job.wait

    @property
    def ahead(self) -> Mapping[str, int]:
        """The round of each island's checkpoint that came after the job had begun."""
        return self._state.job.ahead

    def absent(self, peer: m.PeerId) -> m.PeerInfo | None:
        """Returns the addresses of a peer that is registered but has no stream, or else None."""
        known = self._state.peers.get(peer)
        return None if known is None or known.stream is not None else known.info

    def holds_alone(self, island: str) -> bool:
        """Returns whether this island is the only holder of a trained state."""
        state = self._state
        own = {peer.id for peer in state.islands[island].peers.values()}
        return (
            state.job.trained and bool(state.views.holders & own) and not state.views.holders - own
        )

    def events(self, after: int) -> list[ev.JobEvent]:
        """Returns the retained events whose number is greater than `after`."""
        return [event for event in self._state.history.events if event.number > after]

    @property
    def training(self) -> int:
        """Which of the script's trainings the job is in, from 1."""
        return self._state.job.training

    @property
    def last_event(self) -> int:
        """The number of the newest retained event, or 0."""
        events = self._state.history.events
        return events[-1].number if events else 0

    def status(self, now_s: float) -> ev.JobStatus:
        """Returns the current status of the job."""
        state = self._state
        return ev.JobStatus(
            job=state.options.job,
            epoch=state.newest.view.epoch,
            members=state.newest.view.ids,
            peers=tuple(self._peer_status(peer, now_s) for peer in state.peers.values()),
            round=self._reports.round if state.job.trained else 0,  # not an earlier training's
            loss=self._reports.loss,
            parity_failures=self._reports.parity_failures,
            min_islands=state.min_islands,
            view_changes=dict(state.history.view_changes),
            departures=dict(state.history.departures),
            islands=tuple(state.history.names),
            shards=state.shards,
            departed=dict(state.history.departure_log),
            removed=tuple(sorted(state.job.removed)),
            relayed=state.relays.all,
            unreached=state.relays.unreached,
            unlinked=unlinked(state),
            relay_address=state.relays.address,
            complete=state.job.complete,
            stopping=state.job.stopping,
            is_after_outage=outage.has_just_ended(state),
            wait=state.job.wait,
            ahead=dict(state.job.ahead),
            usage=self._reports.usage(state),
        )

    @property
    def steering(self) -> tuple[Orders, SteeringNews | None]:
        """The operators' orders, and the members' latest news if the job can be steered."""
        job = self._state.job
        return job.orders, None if job.complete or job.stopping else job.news

    def figures(self) -> tuple[int, Mapping[tuple[m.PeerId, m.PeerId], m.LinkFigures]]:
        """Returns a version that grows with every update, and the measured link figures."""
        return self._state.measuring.version, self._state.measuring.figures

    def caps(self) -> Mapping[str, float]:
        """Returns the bytes per second of each island that has a cap."""
        return max_rates.caps(self._state)

    def measuring(self) -> tuple[int, bool]:
        """Returns the number of measurements so far, and whether one is running or requested."""
        state = self._state
        return state.measuring.count, state.measuring.running is not None or state.measuring.asked

    def _peer_status(self, peer: Peer, now_s: float) -> ev.PeerStatus:
        if peer.leaving:
            label = "leaving"
        elif peer.draining:
            label = "draining"
        elif self._state.is_member(peer.id):
            label = "member"
        else:
            complete = self._state.islands[peer.info.island].complete
            label = "ready" if peer.ready and complete else "registered"
        return ev.PeerStatus(
            info=peer.info,
            state=label,
            heard_ago_s=max(0.0, now_s - peer.heard_s),
            connected=peer.stream is not None,
            report=peer.report,
            still_s=None if peer.stepped_s is None else max(0.0, now_s - peer.stepped_s),
            pause_s=peer.pause_s,
            work=peer.work,
            waiting=peer.waiting,
            full_s=peer.full_s,
            full_bytes=peer.full_bytes,
            open_samples=peer.open_samples,
            traffic=peer.traffic,
            holds=peer.id in self._state.views.holders,
            restored=peer.restored,
        )

    # --- events -----------------------------------------------------------------------------------

    def _set_clock(self, now_s: float) -> None:
        """Advances the clock. A long gap means that the coordinator itself stalled, so it does not
        count against any deadline."""
        state = self._state
        if self._last_s is None:
            for peer in state.peers.values():  # the grace period of restored peers starts now
                peer.heard_s = peer.lost_s = now_s
            state.schedule_deadline_check(now_s)
            for island in state.islands.values():
                island.since_s = now_s
                island.leaving_s = None if island.end is None else now_s
        elif now_s - self._last_s > state.options.stall_s:
            self._postpone_deadlines(now_s - self._last_s)
            outage.on_pause_ended(state, now_s)
        self._last_s = state.now_s = now_s

    def _postpone_deadlines(self, gap_s: float) -> None:
        state = self._state
        state.schedule_deadline_check(state.now_s)
        for peer in state.peers.values():
            peer.heard_s += gap_s
            if peer.lost_s is not None:
                peer.lost_s += gap_s
            if peer.listening_s is not None:
                peer.listening_s += gap_s
            if peer.stepped_s is not None:
                peer.stepped_s += gap_s
        for uplink in (state.uplinks.local, state.uplinks.remote):
            uplink.heard_s += gap_s
            uplink.back_s += gap_s
        if state.views.change is not None:
            state.views.change.since_s += gap_s
        if state.measuring.running is not None:
            state.measuring.running.until_s += gap_s
        for island in state.islands.values():
            island.since_s += gap_s
            if island.leaving_s is not None:
                island.leaving_s += gap_s
        state.links.severed = {
            pair: since_s + gap_s for pair, since_s in state.links.severed.items()
        }
        relays = state.relays
        relays.named_s = {pair: at_s + gap_s for pair, at_s in relays.named_s.items()}

    def _receive(self, stream: int, message: m.PeerMessage) -> None:
        state = self._state
        if stream in state.ended_streams:
            return
        peer = state.peers.get(state.streams.get(stream, b""))
        if peer is None:
            if isinstance(message, m.Register):
                register(state, stream, message)
            else:
                state.close(stream, m.Refused(message="the first message must be Register"))
            return
        peer.heard_s = state.now_s
        match message:
            case m.Register():
                state.lose(peer, m.Departure.PROTOCOL, "it registered twice on one connection")
            case m.Listening(endpoints=endpoints):
                if peer.listening_s is None or endpoints != peer.info.endpoints:
                    state.schedule_deadline_check(state.now_s + state.options.join_timeout_s)
                    peer.info = replace(peer.info, endpoints=endpoints)
                    state.directory.changed = state.dirty = True
                if peer.listening_s is None:
                    peer.listening_s = state.now_s
            case m.Heartbeat():
                state.send(peer, self._pulse.answer(state, peer, message))
            case m.Linked(peers=linked):
                on_linked(state, peer, state.peer_bitset.admit_all(linked))
            case m.LinkedMore(added=added, removed=removed):
                bitset = state.peer_bitset
                linked_before = peer.linked or 0
                linked_now = (linked_before | bitset.admit_all(added)) & ~bitset.bits(removed)
                on_linked(state, peer, linked_now)
            case m.Ready():
                peer.ready = peer.listening_s is not None
                peer.offered_round = max(message.round, peer.offer.stored)
            case m.Offer():  # A location that others share may get a checkpoint at any time.
                peer.offer = message
                peer.offered_round = max(peer.offered_round, message.stored * peer.ready)
            case m.Holding():
                self._hold(peer)
            case m.Fenced():
                on_fenced(state, peer, message)
            case m.Installed(epoch=view_number):
                on_installed(state, peer, view_number)
            case m.Suspect():
                on_suspect(state, peer, message)
            case m.Unreached():
                on_unreached(state, peer, message)
            case m.Leave(reason=reason):
                self._leave(peer, reason)
            case m.Links():
                on_links(state, peer, message)
            case m.TrafficReport(links=links):
                peer.traffic = links
            case m.MeasureRequest():
                state.measuring.asked = True
            case SteeringNews():
                if state.is_member(peer.id):
                    orders.take_news(state, message)
            case m.Report():
                if peer.report is None or message.round != peer.report.round:
                    peer.progressed(state.now_s)
                self._reports.add(state, peer, message)
            case _:
                assert_never(message)

    def _hold(self, peer: Peer) -> None:
        """Records that a peer holds the state, unless the state was lost since it fetched it. An
        island holds the state when all its peers do."""
        state = self._state
        if not state.is_member(peer.id) or peer.installed_view < state.views.state_view:
            return
        peer.held_view = peer.installed_view
        island = state.islands[peer.info.island]
        peers = island.peers.values()
        if island.whole and all(p.held_view >= max(1, state.views.state_view) for p in peers):
            if peer.id not in state.views.holders:
                state.dirty = state.directory.changed = True
            state.views.holders |= {p.id for p in peers}

    def _leave(self, peer: Peer, reason: m.Departure) -> None:
        state = self._state
        peer.leaving = reason
        state.shortlists.departing.add(peer.info.island)
        state.schedule_deadline_check(state.now_s)
        island = state.islands[peer.info.island]
        if island.leaving_s is None:
            island.leaving_s = state.now_s
        if state.shards > 1:
            state.shortlists.watched.add(island.name)
        on_leave(state, peer)
        if reason is m.Departure.FINISHED and peer.id in state.views.holders:
            newest_state.stop_late_joiners(state)
        outgoing = any(peer is p for p in state.outgoing())
        if state.job.stopping or not (state.is_member(peer.id) or outgoing):
            message = state.job.stopping or peer.left("it left before it was a member")
            state.depart(peer, reason, message)

    def _lose_stream(self, stream: int) -> None:
        state = self._state
        state.ended_streams.discard(stream)
        peer = state.peers.get(state.streams.pop(stream, b""))
        if peer is None:
            return
        peer.stream = None
        peer.lost_s = state.now_s
        state.schedule_deadline_check(
            state.now_s + (0.0 if peer.leaving else state.options.reconnect_grace_s)
        )
        if state.job.stopping:
            state.depart(peer, m.Departure.STOPPED, state.job.stopping)

    def _stop(self, message: str) -> None:
        state = self._state
        if state.job.stopping:
            return
        state.job.stopping = message or "stopped by the operator"
        state.dirty = True
        state.publish("stopping", state.job.stopping)
        for peer in list(state.peers.values()):
            if peer.stream is None:
                state.depart(peer, m.Departure.STOPPED, state.job.stopping)
            else:
                state.send(peer, m.StopNotice(message=state.job.stopping))
