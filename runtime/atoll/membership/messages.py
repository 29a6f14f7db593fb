"""Defines what peers and the coordinator say to each other, as values. docs/membership.md.

The gRPC shell translates these from and to protobuf (`atoll.control.convert`); the machines and the
simulation know nothing else.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field

PROTOCOL_VERSION = 3

PeerId = bytes
"""16 random bytes."""


class ChangeKind(enum.Enum):
    """Says how members go from one view to the next."""

    DRAIN = "drain"
    ABORT = "abort"


class Departure(enum.Enum):
    """Says why a peer is no longer there. A closed list: logs, status and metrics use these
    names."""

    FINISHED = "finished"
    DRAINED = "drained"
    CRASHED = "crashed"
    SILENT = "silent"
    UNREACHABLE = "unreachable"
    PROTOCOL = "protocol"
    STOPPED = "stopped"
    SHARD_LOST = "shard_lost"
    """Another shard of its island was lost, or has left: an island goes as a whole."""
    INCOMPLETE = "incomplete"
    """Other shards of its island never came."""
    REVOKED = "revoked"
    """An operator has declared its certificate void."""
    KILLED = "killed"
    """An operator has put it out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    host: str
    port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerInfo:
    """A registered peer. `order` counts registrations: a younger peer dials an older one."""

    id: PeerId
    island: str
    order: int
    endpoints: tuple[Endpoint, ...]
    shard: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """Epoch number and islands by rank, oldest first. Epoch 0 with no members: none yet.

    `members`: the peers, island after island, each island's by shard.
    """

    epoch: int = 0
    members: tuple[PeerInfo, ...] = ()

    @property
    def ids(self) -> tuple[PeerId, ...]:
        return tuple(member.id for member in self.members)

    @property
    def islands(self) -> tuple[str, ...]:
        """Their names, by rank."""
        return tuple(member.island for member in self.members if member.shard == 0)

    def shard_group(self, shard: int) -> View:
        """The view as the peers of one shard index see it: one member of each island."""
        return View(
            epoch=self.epoch,
            members=tuple(member for member in self.members if member.shard == shard),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Counters:
    """One channel's ops since the beginning of the run: started >= done >= committed."""

    started: int = 0
    done: int = 0
    committed: int = 0


# --- peer to coordinator --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Register:
    protocol_version: int = PROTOCOL_VERSION
    software_version: str
    job: str
    peer: PeerId
    island: str
    installed_epoch: int = 0
    shard: int = 0
    shards: int = 1
    """The number of peers in the island, which equals the job's shard groups."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Listening:
    """A peer sends this after Welcome, once its engine listens. From here on the others are told of
    this peer."""

    endpoints: tuple[Endpoint, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    steps: int = 0
    """Optimizer steps that the peer's program has taken."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Linked:
    """All with whom it has a link: the first that it says of that on a stream."""

    peers: frozenset[PeerId]


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkedMore:
    """Lists the links that have changed since the peer's last report on this stream."""

    added: frozenset[PeerId] = frozenset()
    removed: frozenset[PeerId] = frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class Ready:
    """Holds the shared state that is current, or needs none: may be made a member."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Holding:
    """A member that now holds the shared state of its view and can be a holder."""


UNASKED = 0
"""The attempt of a member that froze by itself, certain that another one's process has died. It is
worth as much as an answer as long as the newest view is the one that it says it has installed:
nothing that could wake it is under way then."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fenced:
    """attempt: 0 for who froze before it was asked (`UNASKED`)."""

    attempt: int
    epoch: int
    progress: Mapping[int, Counters]


@dataclass(frozen=True, slots=True, kw_only=True)
class Installed:
    epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspect:
    peer: PeerId
    reason: Departure
    message: str = ""
    certain: bool = False
    """The kernel of the machine that both are on says that its process has died."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Unreached:
    """The sender has given up dialling a peer. `relay` names the relay that it tried."""

    peer: PeerId
    relay: PeerId = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    reason: Departure


NOTICES = (
    "checkpoint",
    "checkpoint_failed",
    "checkpoint_damaged",
    "restored",
    "healed",
    "layout",
    "recovery",
    "throughput",
)
"""Kinds of notices that the coordinator makes events of."""

MAX_NOTICE = 1000
"""Characters of one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """Informs people and metrics; the protocol ignores it. Units are in the names; NaN is
    unknown."""

    round: int = 0
    loss: float = float("nan")
    tokens: int = 0
    tokens_per_s: float = 0.0
    sync_s: float = 0.0
    sent_bytes: int = 0
    received_bytes: int = 0
    digest: str = ""
    phase: str = "joining"
    validation_loss: float = float("nan")
    contributed: bool = False
    metrics_port: int = 0
    epoch: int = 0
    notice_number: int = 0  # numbers notices, so that the coordinator tells each once
    notice_kind: str = ""
    notice: str = ""
    round_s: float = 0.0
    rounds_due: int = 0  # after which the program ends; 0: not known
    refused: int = 0  # own contributions left out for not being finite


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkFigures:
    """Holds what was measured of a link: from one member to another, and back."""

    rate_bytes_per_s: float
    rtt_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Links:
    """Carries the figures of the sender's outgoing links after measurement `number`."""

    number: int
    figures: Mapping[PeerId, LinkFigures]


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasureRequest:
    """This peer's program wants all links measured anew."""


PeerMessage = (
    Register
    | Listening
    | Heartbeat
    | Linked
    | LinkedMore
    | Ready
    | Holding
    | Fenced
    | Installed
    | Suspect
    | Unreached
    | Leave
    | Report
    | Links
    | MeasureRequest
)

# --- coordinator to peer --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    order: int
    secret: bytes
    heartbeat_s: float
    min_islands: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Relayed:
    """Two peers that cannot reach each other, and the one that carries bytes between them."""

    one: PeerId
    other: PeerId
    relay: PeerId


@dataclass(frozen=True, slots=True, kw_only=True)
class Peers:
    """Everybody who listens now, the receiver too. `holders`: a joiner's holders, if any."""

    peers: tuple[PeerInfo, ...]
    holders: frozenset[PeerId] = frozenset()
    relayed: tuple[Relayed, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class IslandPeers:
    """The processes of the receiver's island that listen, the receiver too, by shard."""

    peers: tuple[PeerInfo, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Fence:
    attempt: int
    kind: ChangeKind


@dataclass(frozen=True, slots=True, kw_only=True)
class Install:
    """The view, and what concerns the shard group of the peer that it is sent to."""

    view: View
    kind: ChangeKind
    first_ops: Mapping[int, int] = field(default_factory=dict)
    holders: frozenset[PeerId] = frozenset()
    topology: bytes = b""  # the group's link figures (`topology`); empty if unknown


@dataclass(frozen=True, slots=True, kw_only=True)
class Measure:
    """Measure, in the slots of a tournament, the links that a member of `fresh` is an end of."""

    number: int
    epoch: int
    fresh: frozenset[PeerId]
    burst_s: float  # filler occupies a link for this long
    slot_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Expelled:
    reason: Departure
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Refused:
    message: str
    shard_groups: int = 0
    """The job has this many, so a smaller island can register again; 0: not known yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StopNotice:
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainNotice:
    """The receiver's island is to leave once its running round is over."""

    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NotLeader:
    """Another coordinator decides now: the one at `leader` (HOST:PORT), or nobody knows which."""

    leader: str
    message: str


CoordinatorMessage = (
    Welcome
    | Peers
    | IslandPeers
    | Fence
    | Install
    | Measure
    | Expelled
    | Refused
    | StopNotice
    | DrainNotice
    | NotLeader
    | Heartbeat
)
