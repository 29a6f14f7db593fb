"""The parts of the coordinator's state. Each names its owner, the module that maintains it.

Other modules mostly read a part. `State` also updates the parts when a peer arrives or departs.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from atoll.control.membership.events import Departed, JobEvent, Regrouped, Wait
from atoll.control.membership.messages import (
    ChangeKind,
    Departure,
    LinkFigures,
    PeerId,
    Peers,
    View,
)
from atoll.control.membership.op_numbers import IssuedView
from atoll.control.membership.records import Change, IslandRecord, Peer, Seat, keep
from atoll.control.membership.steering import Orders, SteeringNews
from atoll.control.membership.topology import links_from

KEPT_EVENTS = 10_000
KEPT_ISLANDS = 1_000
KEPT_DEPARTURES = 1_000
KEPT_FIGURES_S = 600.0
"""An island that is away for longer has its links probed again."""


@dataclass(slots=True)
class Views:
    """The issued views and the change to the next one. Owner: `view_change`."""

    issued: list[IssuedView] = field(
        default_factory=lambda: [IssuedView(view=View(), kind=ChangeKind.ABORT)]
    )
    """The views that some member may still be in, newest last."""
    attempt: int = 0
    change: Change | None = None
    broken: bool = False
    """Whether the newest view needs an abort."""
    returned: frozenset[PeerId] = frozenset()
    """Joiners that never received the view that included them, and wait for a later one."""
    holders: frozenset[PeerId] = frozenset()
    state_view: int = 0
    """The view in which the shared state began."""


@dataclass(slots=True)
class Forming:
    """Timers for forming a first view. Owner: `view_change`."""

    since_s: float | None = None
    """When enough islands became ready."""
    founders: frozenset[PeerId] = frozenset()
    changed_s: float = 0.0
    """When `founders` last changed."""
    next_attempt_s: float = 0.0


@dataclass(slots=True)
class ControlPath:
    """One way by which peers reach the coordinator."""

    heard_s: float = -math.inf
    """When a message last proved that it works."""
    back_s: float = -math.inf
    """When its last outage ended, or a peer last returned from that."""
    is_reported: bool = False
    """Whether the current outage has been published."""


@dataclass(slots=True)
class ControlPaths:
    """The ways from the coordinator's own machine and from all others. Owner: `outage`."""

    local: ControlPath = field(default_factory=ControlPath)
    remote: ControlPath = field(default_factory=ControlPath)
    woken_s: float = -math.inf
    """When the coordinator's own last pause ended."""


@dataclass(slots=True)
class Directory:
    """The address lists that peers have been sent. Owner: `directory`."""

    listed: list[Peers] = field(default_factory=list)
    """The last list of each shard group."""
    changed: bool = False
    """Any module sets this to have new lists sent."""
    uninformed: set[PeerId] = field(default_factory=set)
    """Peers that have reconnected and have no list yet."""
    next_list_s: float = 0.0


@dataclass(slots=True, kw_only=True)
class LinkMeasurement:
    """A measurement of links that is under way."""

    number: int
    epoch: int
    until_s: float
    fresh: frozenset[PeerId]
    waiting: set[PeerId]


@dataclass(slots=True)
class Measuring:
    """The link figures and the schedule for measuring them. Owner: `measuring`."""

    figures: dict[tuple[PeerId, PeerId], LinkFigures] = field(default_factory=dict)
    former: dict[tuple[Seat, Seat], tuple[LinkFigures | None, float]] = field(default_factory=dict)
    """The figures of departed peers' links, each with the time at which it expires. None marks a
    link that a measurement has left out, as is usual on slow links."""
    version: int = 0
    """Grows whenever figures arrive."""
    has_new_figures: bool = False
    complete_s: float = 0.0
    """The time by which all members have sent their new figures."""
    measured: set[PeerId] = field(default_factory=set)
    running: LinkMeasurement | None = None
    count: int = 0
    asked: bool = False
    measured_s: float = -math.inf
    distributed_s: float = -math.inf
    doubt: float = 1.0
    """Multiplies the gain that a view for new figures needs."""
    installed_view: int = 0
    """The view that all members have been in since `settled_s`."""
    settled_s: float = 0.0

    def restore(self, newest: IssuedView, peers: Collection[PeerId]) -> None:
        """Takes the figures of a stored view, so that a reboot is not followed by probes."""
        for shard, topology in enumerate(newest.topologies):
            members = newest.view.shard_group(shard).ids if topology else ()
            for one in (member for member in members if member in peers):
                links = links_from(one, members, topology)
                self.figures |= {(one, to): link for to, link in links.items() if to in peers}
                self.measured.add(one)

    def forget(self, peer: PeerId, peers: Mapping[PeerId, Peer], now_s: float) -> None:
        """Drops one of `peers`, which departs, and keeps its figures for its successor."""
        self.former = {seats: kept for seats, kept in self.former.items() if now_s < kept[1]}
        shard, measured = peers[peer].info.shard, self.measured & peers.keys()
        others = measured - {peer} if peer in measured else ()
        mates = [other for other in others if peers[other].info.shard == shard]
        pairs = {pair for mate in mates for pair in ((peer, mate), (mate, peer))}
        for one, other in sorted(pairs.union(pair for pair in self.figures if peer in pair)):
            link = self.figures.pop((one, other), None)
            self.former[peers[one].seat, peers[other].seat] = link, now_s + KEPT_FIGURES_S
        self.measured.discard(peer)
        if self.running is not None:
            self.running.waiting.discard(peer)


@dataclass(slots=True)
class TrustState:
    """Used tokens and revoked names. Owner: `trust`."""

    used_tokens: dict[str, tuple[float, str]] = field(default_factory=dict)
    """Maps a token to its expiry and the key that redeemed it."""
    revoked: dict[str, float] = field(default_factory=dict)
    expired: tuple[str, ...] = ()
    """The connected islands whose certificates have expired. Not stored."""
    clocks: tuple[str, ...] = ()
    """Describes each wrong clock that rejects a valid certificate. Not stored."""

    @property
    def link_cause(self) -> str:
        """Why new links fail, as the end of a message, or "" if no certificate explains it."""
        if not self.expired:
            return f"; {self.clocks[0]}" if self.clocks else ""
        return (
            f"; the certificate of {' and of '.join(self.expired)} has expired: replace its "
            "files there (atoll certs issue)"
        )


@dataclass(slots=True)
class JobPhase:
    """The job's life cycle and operators' orders. Owners: `coordinator`, `orders`."""

    training: int = 1
    """The training of the script that the job is in. The next one gets a new `JobPhase`."""
    last_rounds: tuple[tuple[int, int], ...] = ()
    """The earlier trainings, each with its last round."""
    trained: bool = False
    """Whether a round has committed."""
    complete: bool = False
    """Whether the last members have finished, so that nothing is left to join."""
    dormant: bool = False
    """Whether the job is between two runs: its last member was asked to leave, or it comes from
    the store and none of its former processes has been seen."""
    resuming: bool = False
    """Whether new processes have taken up a trained, dormant job and have ended no round yet."""
    is_at_limit: bool = False
    """Whether the newest round has reached the limit of the script's loop."""
    departed_s: float = 0.0
    """When a peer last departed."""
    reached: int = 0
    """The last round that a departed peer has reported of the present state."""
    stopping: str = ""
    stopped: str = ""
    """The stop that an earlier coordinator has stored. It holds for the processes of that run."""
    unended: frozenset[str] = frozenset()
    """As in `Snapshot`. `one_history` explains it."""
    dismissed: set[str] = field(default_factory=set)
    """Islands that an operator has removed permanently."""
    barred: set[str] = field(default_factory=set)
    """Those of them whose processes may still be trying to come back. Owner: `absences`."""
    removed: dict[str, bool] = field(default_factory=dict)
    """As in `Snapshot`. Owner: `absences`."""
    farewells: dict[str, str] = field(default_factory=dict)
    """Why those of them that were drained at once had to leave. Owner: `absences`."""
    absent: dict[str, int] = field(default_factory=dict)
    stored: dict[str, int] = field(default_factory=dict)
    ahead: dict[str, int] = field(default_factory=dict)
    """These three are as in `Snapshot`. They and the next four belong to `newest_state`."""
    coming: dict[str, int] = field(default_factory=dict)
    """Islands that are starting, with the checkpoint that they will offer, or 0 if unknown."""
    wait: Wait | None = None
    wait_since_s: float | None = None
    has_given_up: bool = False
    """Whether an operator has ended the wait for the next first view."""
    awaited: frozenset[str] = frozenset()
    """The members that a rollback has ended. The next view needs as many."""
    orders: Orders = field(default_factory=Orders)
    max_rates: dict[str, float] = field(default_factory=dict)
    """The operators' caps by site. Owner: `max_rates`."""
    regrouped: Regrouped | None = None
    news: SteeringNews | None = None
    """The newest that a member has sent, while the state of `news_view` lasts."""
    news_view: int = 0
    obeyed: int = 0
    """The highest number of an order that members have applied, also in an earlier state."""


@dataclass(slots=True)
class Shortlists:
    """Indexes that avoid scanning all peers after every event. Owner: `State`; a module that makes
    a peer leave adds its island."""

    watched: set[str] = field(default_factory=set)
    """Islands with a process that is missing or leaving."""
    departing: set[str] = field(default_factory=set)
    """Islands with a process that is leaving or has departed."""
    outsiders: set[str] = field(default_factory=set)
    """Islands with a process that is not a member."""
    kept_out: dict[str, IslandRecord] = field(default_factory=dict)
    """Maps a joiner to a member that has no link with it."""
    gone: bool = False
    """Whether a member of the newest view has departed."""
    due_s: float = -math.inf
    """No peer's deadline passes before this time."""


@dataclass(slots=True)
class JobHistory:
    """Past events and departures, for operators and for returning peers. Owner: `State`."""

    events: deque[JobEvent] = field(default_factory=lambda: deque(maxlen=KEPT_EVENTS))
    next_event: int = 1
    departed: dict[PeerId, tuple[Departure, str]] = field(default_factory=dict)
    """Why each peer has departed, to tell one that reconnects too late."""
    departures: Counter[str] = field(default_factory=Counter)
    view_changes: Counter[str] = field(default_factory=Counter)
    departure_log: dict[str, Departed] = field(default_factory=dict)
    """The last departure of each island, most recent last."""
    names: dict[str, None] = field(default_factory=dict)
    """Islands that have been members, most recent last."""

    def remember_island(self, name: str) -> None:
        """Keeps a member's name, so that no joiner takes it while the member is away."""
        keep(self.names, name, None, KEPT_ISLANDS)
