"""The native core: links, collectives, state transfer. See csrc/atoll/engine/engine.h.

Every call releases the interpreter lock while it may wait. A buffer is a torch tensor on the host
or has the buffer protocol. It must be contiguous, long enough and of the dtype that the call names
(any dtype passes as bytes), or the call raises CoreError. The caller keeps it alive until the op's
`OpEnded` event (atoll.collectives does).
"""

from collections.abc import Sequence
from typing import Any, Protocol, final, overload

import numpy as np

class _Tensor(Protocol):
    def data_ptr(self) -> int: ...

# An int would pass as an unchecked address. It is left out here, so that mypy refuses one.
_Buffer = _Tensor | np.ndarray[Any, Any] | bytes | bytearray | memoryview | None
_Ends = Sequence[tuple[str, int]]
_Names = Sequence[str]
NEVER_NS: int  # a timeout that never passes

class CoreError(Exception):
    """A native call was refused. `code` is one of the names of atoll_core::Code."""

    code: str
    sys_errno: int

@final
class Outcome:
    code: str
    message: str
    epoch: int
    sequence: int
    op_number: int
    elapsed_ns: int  # from submit to the end
    bytes_per_s: float  # probes only
    round_trip_ns: int  # probes only
    plan: str  # the plan that an all-reduce used; otherwise empty
    chunk_bytes: int  # the most bytes of the vector that one frame carried
    members: int
    """Size of the view in which the op committed. This and the rest are 0 if it failed."""
    contributors: int  # reductions: members whose weight is not 0
    total_weight: float  # reductions: the sum of the members' weights
    weights: list[float]  # reductions: the members' weights, by rank
    notes: list[int]
    """The members' notes, by rank. Pair ops have none."""
    memos: list[bytes]
    """The members' memos, by rank; empty if nobody had any."""
    non_finite: int
    """NaNs and infinities that this member's encoders met, sums that it owns included."""
    saturated: int  # finite numbers beyond the codec's format (bf16, fp16), likewise

@final
class LinkStats:
    peer: bytes
    up: bool
    relay: bytes  # the peer through which the link that is up goes; empty: none
    transport: str  # "tcp", "tls" or "shm"; empty while it is down
    connections: int  # that live now
    expected_bytes_per_s: float
    delivered_bytes_per_s: float
    pace_bytes_per_s: float
    repairs: int  # connections that took the place of lost ones
    damaged_frames: int
    saved_bytes: int
    sent_bytes: int
    received_bytes: int
    sending_ns: int
    receiving_ns: int
    round_trip_ns: int  # as the kernel smooths it, of the best connection; 0: down, or no TCP
    retransmitted: int  # TCP segments

@final
class EngineStats:
    links: list[LinkStats]
    stale_frames: int
    early_frames: int
    ops_committed: int
    ops_failed: int
    ops_rerun: int
    payload_bytes: dict[str, int]  # handed to links, by codec
    rejected_bad_hello: int
    rejected_garbage: int
    rejected_timeout: int
    rejected_overload: int
    rejected_tls: int
    rejected_name: int
    protocol_errors: int
    donated_bytes: int
    withheld: int  # requests for state that was published without its bytes
    shared_memory_failures: int
    relay_pairs: int  # pairs of peers that this one may connect
    relay_connections: int  # that it carries now
    relay_connections_made: int
    relay_bytes: int
    relay_refused: int

@final
class LinkUp:
    peer: bytes

@final
class LinkDown:
    peer: bytes
    reason: str
    message: str

@final
class Refused:
    """A stranger was refused, and an operator can mend it. At most one in ten seconds."""

    message: str

@final
class NotLocal:
    """Shared memory with a peer of this host failed. At most one in ten seconds."""

    peer: bytes
    message: str

@final
class Fenced:
    attempt: int
    epoch: int
    progress: dict[int, tuple[int, int, int]]  # channel -> (started, done, committed)

@final
class Installed:
    epoch: int
    member: bool

@final
class Offered:  # a send has arrived before its recv; see Engine.listen
    peer: bytes
    channel: int
    tag: int

@final
class Begun:  # another member has begun an op first; see Engine.follow
    peer: bytes
    channel: int
    epoch: int
    sequence: int
    weight: float
    note: int

@final
class OpEnded:
    op: int

Event = LinkUp | LinkDown | Refused | NotLocal | Fenced | Installed | Offered | Begun | OpEnded

@final
class Contribution:
    """Encoded bytes of another member, by the buffer protocol. Not to be written."""

@final
class Piece:
    """What a caller is to sum up; see atoll.collectives.pieces.Piece."""

    number: int
    begin: int
    end: int
    rank: int
    weights: list[float]
    total_weight: float
    contributions: list[Contribution | None]

@final
class PieceQueue:
    """Hands out the pieces of one `Engine.all_reduce_encoded`, `piece_bytes` at a time."""

    def __init__(self, *, piece_bytes: int = 67108864, inbox: _Buffer | None = None) -> None: ...
    def next(self, timeout_ns: int) -> Piece | None:
        """Waits for a piece. Returns None after the timeout, or when the op is over."""
    def put(self, number: int) -> None:
        """The encoded sum of a piece that was taken is in its place in the target."""

@final
class Engine:
    def __init__(
        self,
        *,
        peer: bytes,
        secret: bytes,
        bind_host: str = "127.0.0.1",
        bind_port: int = 0,
        connections: int = 2,
        heartbeat_s: float = 0.5,
        silence_s: float = 5.0,
        dial_timeout_s: float = 10.0,
        shared_memory: bool = True,
        handshake_timeout_s: float = 5.0,
        repair_grace_s: float = 1.0,
        keepalive_s: float = 15.0,
        checksums: bool = False,
        tls_certificate: str = "",
        tls_key: str = "",
        tls_authorities: str = "",
        congestion: str = "",
        threads: int = 1,
        compress: str = "auto",
    ) -> None:
        """connections: 0: of a new link as many as its path needs, 2 at least. tls_*: PEM
        text, all three or none. checksums: CRC-32C on every frame of a socket; either side of a
        link may ask for it. keepalive_s: 0: the kernel probes no idle connections. congestion: of
        links' sockets: auto, empty for the system's, or a name. threads: that work on sockets,
        TLS, sums and codecs, 1 to 64. compress: auto, always, never."""
    @property
    def port(self) -> int: ...
    @property
    def event_fd(self) -> int: ...
    def expect(self, peer: bytes, endpoints: _Ends = ..., *, names: _Names = ...) -> None:
        """Accepts a link from `peer`, and redials it at `endpoints`. With TLS its certificate must
        carry one of `names`, if any are given."""
    @overload
    def dial(self, peer: bytes, host: str, port: int) -> None: ...
    @overload
    def dial(self, peer: bytes, endpoints: _Ends, *, names: _Names = ...) -> None: ...
    @overload
    def dial(
        self, peer: bytes, endpoints: _Ends, relay: bytes, ticket: bytes, *, names: _Names = ...
    ) -> None: ...
    def carry(self, one: bytes, other: bytes, ticket: bytes) -> None: ...
    def uncarry(self, one: bytes, other: bytes) -> None: ...
    def drop(self, peer: bytes) -> None: ...
    def fence(self, attempt: int, kind: str) -> None:
        """kind: "drain" or "abort"."""
    def install(
        self,
        epoch: int,
        members: Sequence[bytes],
        first_ops: dict[int, int],
        kind: str,
        *,
        topology: bytes = b"",
        island: Sequence[bytes] = (),
    ) -> None:
        """topology: what was measured of the members' links, as csrc/atoll/topology/topology.h
        encodes it; empty: nothing. Refused when it is malformed or of another number of members.
        island: all processes of this one's island, by shard; an op commits only when they all hold
        its result. None: it is the only one."""
    def all_reduce(
        self,
        channel: int,
        source: _Buffer,
        target: _Buffer,
        count: int,
        *,
        dtype: str = "float32",
        reduction: str = "sum",
        plan: str = "auto",
        codec: str = "fp32",
        rounding: str = "nearest",
        seed: int = 0,
        weight: float = 1.0,
        epoch: int = 0,
        priority: int = 0,
        chunk_bytes: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
        note: int = 0,
        overwrite: bool = False,
        memo: bytes = b"",
    ) -> int:
        """Reduces `count` elements from `source` to `target`; equal: in place.

        dtype: float32 float64 float16 bfloat16 int8 uint8 int32 int64. reduction: sum avg min max
        product. plan: auto ring direct doubling mesh grouped. codec: as in docs/codecs.md, with _
        for -, two_bit for 2bit. rounding: nearest stochastic. epoch: of the view that the op is
        for (0: any). Of ops to one member the one with the largest priority sends first.
        chunk_bytes: 0 for the default. quiet: its OpEnded need not wake who waits for events, and
        comes with the next one (unless the op is `watch`ed later). note: 64 bits for the other
        members' callers, who find them in `Outcome.notes`; memo: up to 64 KiB, in `Outcome.memos`.
        overwrite: in place, without a copy: an op that fails leaves anything, and does not rerun.
        """
    def all_reduce_encoded(
        self,
        channel: int,
        source: _Buffer,
        target: _Buffer,
        count: int,
        codec: str,
        pieces: PieceQueue,
        *,
        weight: float = 1.0,
        priority: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
        note: int = 0,
        memo: bytes = b"",
    ) -> int:
        """An `all_reduce` (avg, direct) of `count` fp32 that the caller encodes and sums up.

        source, target: `encoded_bytes(codec, count)` bytes. pieces: a new queue, which
        asks for the sums."""
    def reduce_scatter(
        self,
        channel: int,
        source: _Buffer,
        target: _Buffer,
        count: int,
        target_count: int,
        *,
        dtype: str = "float32",
        reduction: str = "sum",
        codec: str = "fp32",
        rounding: str = "nearest",
        seed: int = 0,
        weight: float = 1.0,
        epoch: int = 0,
        priority: int = 0,
        chunk_bytes: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
    ) -> int:
        """`target_count` is the size of this member's part; see `part_bounds`."""
    def all_gather(
        self,
        channel: int,
        source: _Buffer,
        target: _Buffer,
        count: int,
        target_count: int,
        *,
        counts: Sequence[int] = [],
        dtype: str = "float32",
        epoch: int = 0,
        priority: int = 0,
        chunk_bytes: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
        note: int = 0,
        memo: bytes = b"",
    ) -> int:
        """counts: elements of each member by rank; empty: `count` of each."""
    def all_to_all(
        self,
        channel: int,
        source: _Buffer,
        target: _Buffer,
        count: int,
        total_count: int,
        *,
        dtype: str = "float32",
        epoch: int = 0,
        priority: int = 0,
        chunk_bytes: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
    ) -> int:
        """`count` elements for each member, `total_count` for all of them."""
    def broadcast(
        self,
        channel: int,
        source: _Buffer,
        target: _Buffer,
        count: int,
        root: bytes,
        *,
        dtype: str = "float32",
        epoch: int = 0,
        priority: int = 0,
        chunk_bytes: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
        overwrite: bool = False,
    ) -> int:
        """Only the root needs a source."""
    def barrier(
        self, channel: int, *, epoch: int = 0, timeout_ns: int = ..., quiet: bool = False
    ) -> int: ...
    def exchange(
        self,
        channel: int,
        source: _Buffer,
        target: _Buffer,
        count: int,
        partner: bytes,
        tag: int,
        *,
        dtype: str = "float32",
        priority: int = 0,
        chunk_bytes: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
    ) -> int: ...
    def send(
        self,
        channel: int,
        source: _Buffer,
        count: int,
        partner: bytes,
        tag: int,
        *,
        dtype: str = "float32",
        priority: int = 0,
        chunk_bytes: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
    ) -> int: ...
    def recv(
        self,
        channel: int,
        target: _Buffer,
        count: int,
        partner: bytes,
        tag: int,
        *,
        dtype: str = "float32",
        priority: int = 0,
        chunk_bytes: int = 0,
        timeout_ns: int = ...,
        quiet: bool = False,
    ) -> int: ...
    def watch(self, op: int) -> None:
        """Makes the OpEnded of a quiet op wake the reader of events after all."""
    def gather_in_island(self, channel: int, tag: int, value: int, timeout_ns: int) -> int:
        """Tells the other processes of this island 64 bits; the outcome's `notes` are those of all,
        by shard. Each calls it with the same channel and tag."""
    def probe(self, peer: bytes, *, duration_s: float = 0.1, timeout_s: float = 5.0) -> int:
        """Measures the link to `peer` with a burst of filler; the outcome has rate and round trip.

        One at a time on a link. duration_s: of the burst, at most 0.5."""
    def abort(self, op: int) -> None: ...
    def listen(self, channel: int) -> None:
        """`Offered` events tell of sends on this channel before their recv, and that wait now."""
    def follow(self, channel: int) -> None:
        """`Begun` events tell of ops on this channel that other members begin first, and of those
        that they have begun; again in each view in which such an op runs."""
    def wait(self, op: int, timeout_ns: int) -> Outcome | None: ...
    def release(self, op: int) -> None: ...
    def publish(
        self,
        op_number: int,
        buffers: Sequence[tuple[_Buffer, int]],
        keep_alive: Any,
        keeps_former: bool = True,
    ) -> None:
        """buffers: (buffer, bytes) each. `keep_alive` is dropped in take_events(), publish() or
        drop_unread(), by a thread that holds the interpreter lock, once no transfer reads the old
        buffers. keeps_former: the last revision is served, too, while somebody asks for it."""
    def drop_unread(self) -> None: ...
    def unpublish(self) -> None: ...
    def fetch(
        self,
        holder: bytes,
        op_number: int | None,
        buffer: int,
        offset: int,
        target: _Buffer,
        length: int,
        timeout_ns: int,
    ) -> int: ...
    def take_events(self) -> list[Event]: ...
    def stats(self) -> EngineStats: ...
    def close(self) -> None: ...

class Topology:
    """Measured links as they come with a view, and what the core makes of them."""
    def __init__(self, encoded: bytes) -> None: ...
    @property
    def members(self) -> int: ...
    @property
    def ring(self) -> list[int]:
        """The ring's order, by rank."""
    @property
    def sites(self) -> list[int]:
        """By member, the number of its site."""
    @property
    def part_weights(self) -> list[int]:
        """By member, how much of a vector it owns in the direct plan, in 65,536ths."""
    def link(self, sender: int, receiver: int) -> tuple[float, float]:
        """Returns bytes per second and the round trip in seconds."""
    def predict(self, wire_bytes: int, chunk_bytes: int = 524288) -> dict[str, float]:
        """Returns seconds that an all-reduce of a vector of so many bytes would take, by plan."""
    def choose(self, wire_bytes: int) -> str:
        """Returns the plan that an all-reduce of this size would use."""

def plan_all_reduce(
    count: int, members: int, codec: str = "fp32", topology: Topology | None = None
) -> tuple[str, int]:
    """Returns the plan of an all-reduce of `count` floats, and its chunks in bytes of the
    vector."""

def unmeasured_seconds(
    members: int,
    wire_bytes: int,
    chunk_bytes: int,
    slowest_bytes_per_s: float,
    latency_s: float,
    ring_latency_s: float,
    ring_s_per_byte: float,
) -> dict[str, float]:
    """Returns seconds of an all-reduce, by plan, without a topology, over links that the caller
    knows."""

def nesterov_step(
    theta_out: _Buffer,
    momentum_out: _Buffer,
    theta: _Buffer,
    momentum: _Buffer,
    total: _Buffer,
    count: int,
    inverse_weight: float,
    eta: float,
    mu: float,
) -> None:
    """Takes fp32 vectors of `count` elements; see csrc/atoll/kernels/kernels.h."""

def descend(
    theta_out: _Buffer,
    theta: _Buffer,
    total: _Buffer,
    count: int,
    inverse_weight: float,
    alpha: float,
) -> None:
    """theta_out = theta - alpha * (total * inverse_weight), fp32; theta_out may be theta."""

def scatter_add(
    acc: _Buffer, count: int, positions: _Buffer, values: _Buffer, entries: int, factor: float
) -> None:
    """acc[positions[j]] += factor * values[j] in fp32, for j = 0, 1, ... in turn.

    acc: `count` fp32; positions: `entries` int64; values: as many fp32. Refused: others' positions.
    """

def take_delta(
    theta: _Buffer,
    parameters: Sequence[tuple[_Buffer, int, int, str, str]],
    delta: _Buffer,
    count: int,
    *,
    residual: _Buffer = None,
    decay: float = 1.0,
    reversed: bool = False,
    threads: int = 1,
) -> tuple[bool, bytes]:
    """delta = theta - parameters, fp32; with a residual decay * residual more. reversed: delta =
    parameters - theta.

    parameters: (buffer, first element in the vector, elements, dtype there, dtype in the model),
    float32, bfloat16 or float16, all of the vector in its order; theta counts as rounded to the
    latter dtype.
    Returns whether all of delta is finite, and theta's digests: xxh3, 16 bytes for each MiB. A last
    chunk of at most 240 bytes has zeros instead.
    """

def hand_out(
    theta: _Buffer,
    parameters: Sequence[tuple[_Buffer, int, int, str, str]],
    count: int,
    *,
    threads: int = 1,
) -> None:
    """parameters = theta, rounded to the dtype in which they lie there."""

def take_outer_step(
    theta: _Buffer,
    momentum: _Buffer,
    total: _Buffer,
    theta_out: _Buffer,
    momentum_out: _Buffer,
    count: int,
    *,
    inverse_weight: float = 1.0,
    eta: float,
    mu: float = 0.0,
    threads: int = 1,
) -> tuple[bool, bytes, bytes, bytes]:
    """`nesterov_step`, or `descend` by eta where both momenta are None; the results may be `total`.

    Returns whether all of `total` was finite, and the digests of theta_out, momentum_out and
    momentum.
    """

def feed_back(
    delta: _Buffer,
    residual: _Buffer,
    message: _Buffer,
    left: _Buffer,
    count: int,
    *,
    codec: str,
    weight: float = 1.0,
    threads: int = 1,
) -> None:
    """x = residual + delta; message = what the codec makes of weight * x, by weight; left = x -
    message. message may be delta, left may be residual."""

def encode_fed(
    codec: str,
    delta: _Buffer,
    e: _Buffer | None,
    h: _Buffer | None,
    count: int,
    wire: _Buffer,
    *,
    eta: float = 1.0,
    threads: int = 1,
) -> None:
    """wire = the encoding of eta * e + delta - h."""

def settle_fed(
    codec: str,
    delta: _Buffer,
    e: _Buffer | None,
    h: _Buffer | None,
    count: int,
    wire: _Buffer,
    *,
    threads: int = 1,
) -> None:
    """With c the decoded wire: e = e + delta - h - c; h = h + c."""

def decode_mean(
    codec: str,
    wires: Sequence[tuple[_Buffer, float]],
    total: float,
    before: _Buffer | None,
    out: _Buffer,
    count: int,
    *,
    threads: int = 1,
) -> None:
    """out = the sum of weight * decoded over (wire, weight) in their order, / total + before."""

def take_pull_step(
    phi: _Buffer,
    momentum: _Buffer,
    deltas: Sequence[_Buffer],
    phis: Sequence[_Buffer],
    phi_out: _Buffer,
    momentum_out: _Buffer,
    count: int,
    *,
    alpha: float,
    beta: float,
    gamma: float,
    threads: int = 1,
) -> tuple[bytes, bytes]:
    """momentum_out = alpha * momentum + beta * mean(deltas) + gamma * (mean(phis) - phi); phi_out =
    phi + momentum_out. The results may be among the deltas and phis. Returns their digests."""

def encode_sparse(
    tensor: _Buffer,
    grid: tuple[int, int, int, int],
    k: int,
    entries: int,
    target: _Buffer,
    *,
    threads: int = 1,
) -> None:
    """Encodes a tensor's share of a sparse payload (csrc/atoll/kernels/sparse.h). grid: rows,
    columns, height and width of a chunk. entries: how many the chunks keep."""

def decode_sparse(
    source: _Buffer,
    grid: tuple[int, int, int, int],
    k: int,
    entries: int,
    begin: int,
    positions: _Buffer,
    values: _Buffer,
) -> float | None:
    """Decodes the entries of such a share: `begin` + position, int64, and number, fp32. Returns the
    sum of the numbers' squares; None for bytes that are not one."""

def pack_sparse(places: _Buffer, values: _Buffer, entries: int, target: _Buffer) -> None:
    """Writes such a share from entries that are picked already: int16 places and fp32 values."""

def check_sparse(
    source: _Buffer, grid: tuple[int, int, int, int], k: int, entries: int
) -> float | None:
    """Returns what `decode_sparse` does, and writes nothing."""

def add_sparse(
    source: _Buffer,
    grid: tuple[int, int, int, int],
    k: int,
    entries: int,
    factor: float,
    tensor: _Buffer,
) -> None:
    """Adds factor times the entries of a checked share to the tensor."""

def is_finite(buffer: _Buffer, count: int, *, threads: int = 1) -> bool:
    """Returns whether all `count` fp32 values are finite."""

def digests(buffer: _Buffer, nbytes: int, *, threads: int = 1) -> bytes:
    """Returns a buffer's digests, as `take_delta` computes them."""

def split_planes(numbers: _Buffer, nbytes: int, width: int, planes: _Buffer) -> None:
    """Groups the bytes of numbers of `width` (2, 4 or 8), by their place in the number: first the
    lowest of all, then the next."""

def join_planes(planes: _Buffer, nbytes: int, width: int, numbers: _Buffer) -> None:
    """The inverse of `split_planes`."""

def encoded_bytes(codec: str, count: int) -> int:
    """Returns the encoded size of `count` elements. codec: as in docs/codecs.md, with _ for -,
    two_bit for 2bit."""

def encode(
    codec: str,
    source: _Buffer,
    count: int,
    target: _Buffer,
    *,
    rounding: str = "nearest",
    seed: int = 0,
) -> tuple[int, int]:
    """Encodes `count` fp32 at `source` to `encoded_bytes` bytes at `target`; no overlap.

    Returns how many were NaN or infinite, and how many saturated (bf16, fp16).
    """

def decode(codec: str, source: _Buffer, count: int, target: _Buffer) -> None:
    """Decodes the bytes at `source` to `count` fp32 at `target`. Any bytes decode."""

def decode_add(codec: str, source: _Buffer, count: int, acc: _Buffer) -> None:
    """acc[i] = acc[i] + decoded[i] in fp32."""

def sum_piece(
    piece: Piece, codec: str, own: _Buffer, sum: _Buffer, room: _Buffer
) -> tuple[int, int]:
    """Makes the sum of a piece as the core would.

    own, sum: end - begin fp32 each: this member's, not weighted, and the result. room:
    of the encoded result. Returns how many numbers were not finite, and saturated."""

def part_bounds(count: int, members: int, codec: str) -> list[int]:
    """Returns the bounds of a reduce-scatter's parts, in elements: members + 1 numbers."""
