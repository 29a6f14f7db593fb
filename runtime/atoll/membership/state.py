"""Holds what the coordinator knows: the registered peers, and the parts in `state_parts`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from atoll.membership.events import (
    Close,
    CoordinatorAction,
    CoordinatorOptions,
    End,
    JobEvent,
    Send,
    Snapshot,
    Tell,
)
from atoll.membership.messages import (
    CoordinatorMessage,
    Departure,
    Expelled,
    PeerId,
    PeerInfo,
    StopNotice,
)
from atoll.membership.missing_links import MissingLinks
from atoll.membership.op_numbers import Issued
from atoll.membership.peer_bitset import SPARE, PeerBitset
from atoll.membership.records import Island, Peer, Relays
from atoll.membership.state_parts import (
    Directory,
    Forming,
    History,
    JobPhase,
    Measuring,
    Shortlists,
    Trust,
    Views,
)

SKIPPED_EVENTS = 1_000_000
"""A restart skips this many event numbers, more than are used between two snapshots."""
COMPLETE = "the job is complete; start a new one to train more"


class State:
    """The coordinator's knowledge, and the actions that the present event has caused so far."""

    def __init__(
        self, options: CoordinatorOptions, secret: bytes, snapshot: Snapshot | None
    ) -> None:
        self.options = options
        self.secret = secret
        self.now_s = 0.0
        # The registered peers. Owner: `registration`.
        self.peers: dict[PeerId, Peer] = {}
        self.islands: dict[str, Island] = {}
        self.shards = 0  # The job has this many shard groups; 0: no peer has said yet.
        self.next_order = 1
        self.peer_bitset = PeerBitset()
        self.streams: dict[int, PeerId] = {}
        self.ended_streams: set[int] = set()
        # Each part names its owner.
        self.views = Views()
        self.forming = Forming()
        self.links = MissingLinks()
        self.relays = Relays(() if snapshot is None else snapshot.relayed)
        self.directory = Directory()
        self.measuring = Measuring()
        self.trust = Trust()
        self.job = JobPhase()
        self.shortlists = Shortlists()
        self.history = History()
        # The present event has caused these actions; if `dirty`, a snapshot precedes them.
        self.actions: list[CoordinatorAction] = []
        self.dirty = False
        if snapshot is not None:
            self._restore(snapshot)

    def _restore(self, snapshot: Snapshot) -> None:
        self.secret = snapshot.secret
        self.next_order = snapshot.next_order
        # Watchers may have seen events after the snapshot; no number may be used twice.
        self.history.next_event = snapshot.next_event + SKIPPED_EVENTS
        self.views.attempt = snapshot.attempt
        self.views.issued = list(snapshot.issued)
        self.views.holders = snapshot.holders
        self.views.state_epoch = snapshot.state_epoch
        self.job.trained = snapshot.trained
        self.job.complete = snapshot.complete
        self.history.names = dict.fromkeys(snapshot.islands)
        self.shards = snapshot.shards
        self.trust.used_tokens = dict(snapshot.used_tokens)
        self.trust.revoked = dict(snapshot.revoked)
        # Somebody may be frozen by a fence that nobody remembers: begin the change again.
        self.views.broken = snapshot.pending
        for info in snapshot.peers:
            # Their grace begins with the first call, which sets the clock.
            peer = Peer(info=info, stream=None, heard_s=0.0, lost_s=0.0, restored=True)
            self.peers[info.id] = peer
            self.admit(peer)
        for end in snapshot.ends:
            self.islands[end.shard.island].end = end
            self.shortlists.departing.add(end.shard.island)
        self.begin_view()
        self.views.returned = snapshot.returned

    def snapshot(self) -> Snapshot:
        return Snapshot(
            job=self.options.job,
            secret=self.secret,
            next_order=self.next_order,
            next_event=self.history.next_event,
            attempt=self.views.attempt,
            pending=self.views.change is not None or self.views.broken,
            issued=tuple(self.views.issued),
            holders=self.views.holders,
            state_epoch=self.views.state_epoch,
            trained=self.job.trained,
            complete=self.job.complete,
            peers=tuple(peer.info for peer in self.peers.values()),
            islands=tuple(self.history.names),
            shards=self.shards,
            ends=tuple(i.end for i in self.islands.values() if i.end is not None),
            returned=self.views.returned,
            used_tokens=dict(self.trust.used_tokens),
            revoked=dict(self.trust.revoked),
            relayed=self.relays.all,
        )

    # --- views ------------------------------------------------------------------------------------

    @property
    def min_islands(self) -> int:
        """Returns how many islands a first view needs. Dismissed islands are not waited for."""
        gone = len(self.job.dismissed - self.islands.keys())
        return max(1, self.options.min_islands - gone)

    @property
    def newest(self) -> Issued:
        return self.views.issued[-1]

    def alive(self, ids: Iterable[PeerId]) -> list[Peer]:
        return [self.peers[peer] for peer in ids if peer in self.peers]

    def members(self) -> list[Peer]:
        """Returns the members of the newest view that are still there, oldest first."""
        return self.alive(self.newest.view.ids)

    def shard_group(self, shard: int) -> list[Peer]:
        """Returns the members of the newest view that have this shard index."""
        return [peer for peer in self.members() if peer.info.shard == shard]

    def member_islands(self) -> list[Island]:
        """Islands of the newest view of which at least a part is still there, oldest first."""
        names = dict.fromkeys(peer.info.island for peer in self.members())
        return [self.islands[name] for name in names]

    def members_of(self, epoch: int) -> tuple[PeerId, ...]:
        return next((i.view.ids for i in self.views.issued if i.view.epoch == epoch), ())

    def is_member(self, peer: PeerId) -> bool:
        return peer in self.views.roll.of(self.newest.view).ids

    def outgoing(self) -> list[Peer]:
        """Leavers that the newest view does not hold, but that have not left yet."""
        before = [peer for entry in self.views.issued[:-1] for peer in entry.view.ids]
        found = self.alive(dict.fromkeys(before))
        return [p for p in found if not self.is_member(p.id) and p.id not in self.views.returned]

    def begin_view(self) -> None:
        """Whatever was found out about the view before does not count."""
        self.links.invalidate()
        self.shortlists.gone = any(info.id not in self.peers for info in self.newest.view.members)
        self.shortlists.kept_out.clear()
        self.look_at_all(self.now_s)
        self.shortlists.outsiders = {
            peer.info.island for peer in self.peers.values() if not self.is_member(peer.id)
        }

    def look_at_all(self, at_s: float) -> None:
        """Schedules a check of all peers' deadlines for `at_s` at the latest."""
        self.shortlists.due_s = min(self.shortlists.due_s, at_s)

    # --- saying things ----------------------------------------------------------------------------

    def send(self, peer: Peer, message: CoordinatorMessage) -> None:
        if peer.stream is not None:
            self.actions.append(Send(stream=peer.stream, message=message))

    def close(self, stream: int, last_word: CoordinatorMessage | None = None) -> None:
        """Ends a stream; what it may still say is not heard."""
        self.streams.pop(stream, None)
        self.ended_streams.add(stream)
        if last_word is not None:
            self.actions.append(Send(stream=stream, message=last_word))
        self.actions.append(Close(stream=stream))

    def tell(
        self,
        kind: str,
        message: str,
        *,
        peer: PeerInfo | None = None,
        round: int = 0,
        loss: float = float("nan"),
        departure: Departure | None = None,
    ) -> None:
        event = JobEvent(
            number=self.history.next_event,
            at_s=self.now_s,
            kind=kind,
            message=message,
            island=peer.island if peer else "",
            peer=peer.id if peer else b"",
            epoch=self.newest.view.epoch,
            round=round,
            loss=loss,
            departure=departure,
        )
        self.history.next_event += 1
        self.history.events.append(event)
        self.actions.append(Tell(event=event))

    def set_info(self, peer: Peer, **changes: object) -> None:
        peer.info = replace(peer.info, **changes)  # type: ignore[arg-type]
        self.dirty = True

    # --- coming and going -------------------------------------------------------------------------

    def admit(self, peer: Peer) -> None:
        """Counts a registered peer among its island."""
        name = peer.info.island
        self.job.dismissed.discard(name)
        peer.bit = self.peer_bitset.admit(peer.id)
        if self.is_member(peer.id):
            self.links.invalidate()
        else:
            self.shortlists.outsiders.add(name)
        if len(self.peer_bitset) > 2 * len(self.peers) + SPARE:
            self.peer_bitset.forget(self.peers, (p.linked or 0 for p in self.peers.values()))
        island = self.islands.setdefault(name, Island(name=name, since_s=self.now_s))
        island.peers[peer.info.shard] = peer
        island.complete = len(island.peers) == self.shards
        if self.shards > 1:
            self.shortlists.watched.add(name)

    def depart(self, peer: Peer, reason: Departure, message: str, *, expel: bool = False) -> None:
        """Forgets a peer. Whether the view must change is for the caller to say, and what becomes
        of the rest of its island is for `islands`."""
        del self.peers[peer.id]
        self.links.invalidate()
        self.shortlists.gone = self.shortlists.gone or self.is_member(peer.id)
        self.measuring.forget(peer.id)
        self.views.returned -= {peer.id}
        self.history.remember_departure(peer.id, reason, message)
        if peer.stream is not None:
            if expel:
                self.close(peer.stream, Expelled(reason=reason, message=message))
            else:
                self.streams.pop(peer.stream, None)
                self.ended_streams.add(peer.stream)
        if self.views.change is not None:
            self.views.change.waiting.discard(peer.id)
            self.views.change.withheld.discard(peer.id)
            self.views.change.answers.pop(peer.id, None)
        self.dirty = self.directory.changed = True
        self._take_out(peer, reason, message)

    def _take_out(self, peer: Peer, reason: Departure, message: str) -> None:
        """An island has left when its last shard has, for the reason that the first one had."""
        island = self.islands[peer.info.island]
        del island.peers[peer.info.shard]
        if island.leaving_s is None:
            island.leaving_s = self.now_s
        if island.end is None:
            island.end = self._end_of(island, peer, reason, message)
        if island.peers:
            self.shortlists.watched.add(island.name)
            self.shortlists.departing.add(island.name)
            return
        del self.islands[island.name]
        self.shortlists.departing.discard(island.name)
        self.shortlists.outsiders.discard(island.name)
        self.shortlists.kept_out.pop(island.name, None)
        if not self.peers and not self.newest.view.epoch:
            self.shards = 0  # The next peer to register sets it.
        reason = island.end.reason
        self.history.departures[reason.value] += 1
        self.history.ends.note(island.name, reason, island.end.message, self.now_s)
        text = f"{island.name} left ({reason.value}): {island.end.message}"
        self.tell("left", text, peer=island.end.shard, departure=reason)
        if reason is Departure.FINISHED and self.job.trained and not self.job.stopping:
            self._complete_if_all_left()

    def _end_of(self, island: Island, peer: Peer, reason: Departure, message: str) -> End:
        """`peer` is the first to go, but who wanted to may still have something to finish."""
        if reason is Departure.SHARD_LOST:
            for other in island.peers.values():
                if other.leaving and other.leaving is not Departure.SHARD_LOST:
                    peer, reason, message = other, other.leaving, "it leaves"
        which = f"shard {peer.info.shard}: " if self.shards > 1 else ""
        return End(reason=reason, message=which + message, shard=peer.info)

    def _complete_if_all_left(self) -> None:
        """Completes a trained job when its last member finishes; waiting peers would begin it
        anew."""
        if self.job.complete or self.members() or self.outgoing():
            return
        self.job.complete = True
        for peer in list(self.peers.values()):
            if peer.stream is not None:
                self.close(peer.stream, StopNotice(message=COMPLETE))
                peer.stream = None
            self.depart(peer, Departure.STOPPED, COMPLETE)

    def lose(self, peer: Peer, reason: Departure, message: str) -> None:
        """A peer is lost against its will, and its island with it: members go on without them by an
        abort."""
        others = [p for p in self.islands[peer.info.island].peers.values() if p is not peer]
        island = {p.id for p in (peer, *others)}
        concerned = any(self.is_member(p) for p in island) or any(
            p.id in island for p in self.outgoing()
        )
        self.depart(peer, reason, message, expel=True)
        said = f"shard {peer.info.shard} of this island was lost ({reason.value}): {message}"
        for other in others:
            self.depart(other, Departure.SHARD_LOST, said, expel=True)
        if concerned:
            self.views.broken = True
