"""The parts of the coordinator's state. Each names its owner, the module that decides on it.

Other modules read a part. `State` also updates the parts when a peer comes or departs.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field

from atoll.membership.events import JobEvent
from atoll.membership.messages import ChangeKind, Departure, LinkFigures, PeerId, Peers, View
from atoll.membership.op_numbers import Issued
from atoll.membership.records import Change, Ends, Island, Roll

KEPT_EVENTS = 10_000
KEPT_ISLANDS = 1_000
KEPT_DEPARTURES = 1_000


@dataclass(slots=True)
class Views:
    """Tracks the issued views and the change to the next one. Owner: `view_change`."""

    issued: list[Issued] = field(
        default_factory=lambda: [Issued(view=View(), kind=ChangeKind.ABORT)]
    )
    """Some member may still be in each of these. The newest comes last."""
    attempt: int = 0
    change: Change | None = None
    broken: bool = False
    """Only an abort can mend the newest view."""
    returned: frozenset[PeerId] = frozenset()
    """These joiners never heard of the view that named them, and wait for a later one."""
    holders: frozenset[PeerId] = frozenset()
    state_epoch: int = 0
    """The shared state began in this view."""
    roll: Roll = field(default_factory=Roll)


@dataclass(slots=True)
class Forming:
    """Times the wait for a first view. Owner: `view_change`."""

    since_s: float | None = None
    """Enough islands have been ready since this time."""
    founders: frozenset[PeerId] = frozenset()
    changed_s: float = 0.0
    """The founders last changed at this time."""
    next_look_s: float = 0.0


@dataclass(slots=True)
class Directory:
    """Remembers what peers were told about one another's addresses. Owner: `directory`."""

    listed: list[Peers] = field(default_factory=list)
    """The last list of each shard group."""
    changed: bool = False
    """Any module sets this to have new lists sent."""
    uninformed: set[PeerId] = field(default_factory=set)
    """These peers are on a new stream and have no list yet."""
    next_list_s: float = 0.0


@dataclass(slots=True, kw_only=True)
class Measurement:
    """A measurement of links that is under way."""

    number: int
    epoch: int
    until_s: float
    fresh: frozenset[PeerId]
    waiting: set[PeerId]


@dataclass(slots=True)
class Measuring:
    """Holds the links' figures and schedules their measurement. Owner: `measuring`."""

    figures: dict[tuple[PeerId, PeerId], LinkFigures] = field(default_factory=dict)
    version: int = 0
    """Grows whenever figures arrive."""
    has_news: bool = False
    measured: set[PeerId] = field(default_factory=set)
    running: Measurement | None = None
    count: int = 0
    asked: bool = False
    measured_s: float = -math.inf
    told_s: float = -math.inf
    installed_epoch: int = 0
    """All members have been in this view since `settled_s`."""
    settled_s: float = 0.0

    def forget(self, peer: PeerId) -> None:
        """Drops a peer that has departed."""
        self.figures = {pair: one for pair, one in self.figures.items() if peer not in pair}
        self.measured.discard(peer)
        if self.running is not None:
            self.running.waiting.discard(peer)


@dataclass(slots=True)
class Trust:
    """Remembers used tokens and revoked names. Owner: `trust`."""

    used_tokens: dict[str, tuple[float, str]] = field(default_factory=dict)
    """Maps a token to its expiry and the key that redeemed it."""
    revoked: dict[str, float] = field(default_factory=dict)


@dataclass(slots=True)
class JobPhase:
    """Says how far the job has come and what operators want. Owners: `coordinator`, `orders`."""

    trained: bool = False
    """A round has committed."""
    complete: bool = False
    """The last members have finished, so nothing is left to join."""
    stopping: str = ""
    dismissed: set[str] = field(default_factory=set)
    """An operator has sent these islands away for good."""


@dataclass(slots=True)
class Shortlists:
    """Spares the machine a look at every peer after every event. Owner: `State`; a module that
    makes a peer leave adds its island."""

    watched: set[str] = field(default_factory=set)
    """A process of each of these islands is missing or leaves."""
    departing: set[str] = field(default_factory=set)
    """A process of each of these islands leaves or has departed."""
    outsiders: set[str] = field(default_factory=set)
    """A process of each of these islands is no member."""
    kept_out: dict[str, Island] = field(default_factory=dict)
    """Maps a joiner to a member that has no link with it."""
    gone: bool = False
    """A member of the newest view has departed."""
    due_s: float = -math.inf
    """No peer's deadline passes before this time."""


@dataclass(slots=True)
class History:
    """Records what has happened, for people and for peers that come back. Owner: `State`."""

    events: deque[JobEvent] = field(default_factory=lambda: deque(maxlen=KEPT_EVENTS))
    next_event: int = 1
    departed: OrderedDict[PeerId, tuple[Departure, str]] = field(default_factory=OrderedDict)
    departures: Counter[str] = field(default_factory=Counter)
    view_changes: Counter[str] = field(default_factory=Counter)
    ends: Ends = field(default_factory=Ends)
    names: dict[str, None] = field(default_factory=dict)
    """These islands have been members. The latest comes last."""

    def remember_island(self, name: str) -> None:
        """Keeps a member's name, so that no joiner takes it while the member is away."""
        self.names.pop(name, None)
        self.names[name] = None
        if len(self.names) > KEPT_ISLANDS:
            del self.names[next(iter(self.names))]

    def remember_departure(self, peer: PeerId, reason: Departure, message: str) -> None:
        """Keeps why a peer departed, to tell it if it comes back late."""
        self.departed[peer] = (reason, message)
        if len(self.departed) > KEPT_DEPARTURES:
            self.departed.popitem(last=False)
