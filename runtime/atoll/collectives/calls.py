"""The collectives of a session: what people call. docs/collectives.md, "Operations", compares them.

Thread: any. All members call the same ops of one channel in the same order. A call checks what it
was given, submits, and returns a handle; only `barrier` and `all_gather_list` wait.
"""

from __future__ import annotations

import zlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from atoll import errors
from atoll.collectives import options
from atoll.collectives.tensors import as_moved, check_bytes, check_numbers, check_tensor, target_of

if TYPE_CHECKING:
    import torch

    from atoll.collectives.handle import Handle
    from atoll.collectives.in_flight import Collectives
    from atoll.collectives.pieces import PieceHandle
    from atoll.membership.messages import PeerId, View

PAIR_TIMEOUT_S = 60.0


class CollectiveCalls(ABC):
    """The ops of all members, on tensors on the CPU, contiguous.

    Options that all of them share:

    - channel: ops of one channel run one after the other, those of different channels at once.
      0 is yours; methods have their own (DiLoCo: 1).
    - priority: of ops that send to the same member, the largest goes first. Need not agree.
    - timeout_s: not committed by then, the op fails with DeadlineExceeded on all members. None: the
      setting op_timeout_s.

    Errors of the call itself, one line each, before anything is sent: TensorError and MisuseError
    for what cannot be done, SessionClosed. What `Handle.wait` raises comes later.

    `send`, `recv` and `exchange` are best effort and stand outside a channel's order. A partner is
    a rank of the present view or a peer's id. The tag tells ops between the same two members apart,
    and is free again when the op is over on both. Waiting raises PeerLost when the partner is gone
    or the view changed, DeadlineExceeded when it is late, and MismatchError when sizes or dtypes
    differ. After a failure it is unknown whether the partner's side succeeded.
    """

    @property
    @abstractmethod
    def view(self) -> View: ...
    @property
    @abstractmethod
    def peer_id(self) -> PeerId: ...
    @abstractmethod
    def _ops(self) -> Collectives:
        """Returns the collectives, once this session is in the view."""

    @abstractmethod
    def _explain(self, fault: errors.AtollError) -> errors.AtollError: ...

    @abstractmethod
    def members_of(self, epoch: int) -> tuple[PeerId, ...]: ...

    # --- reductions -------------------------------------------------------------------------------

    def all_reduce(
        self,
        source: torch.Tensor,
        target: torch.Tensor | None = None,
        *,
        op: str = "sum",
        plan: str = "auto",
        codec: str | None = None,
        rounding: str = "nearest",
        seed: int = 0,
        weight: float = 1.0,
        note: int = 0,
        memo: bytes = b"",
        channel: int = 0,
        priority: int = 0,
        timeout_s: float | None = None,
    ) -> Handle[torch.Tensor]:
        """Reduces all members' `source`; every member's target gets the same bits.

        source: any shape, the same number of elements on all; float32, float64, float16, bfloat16,
            int8, uint8, int32 or int64. Sums of 16-bit floats are rounded at every addition;
            integers wrap around, and their averages are cut towards zero.
        target: receives the result; None: a new tensor. `target=source` reduces in place, and puts
            the input back should the op fail.
        op: sum, avg, min, max or product.
        plan: how the bytes go: auto, ring, direct, doubling, mesh or grouped.
        codec: how float32 numbers travel (sum and avg alone): bf16, fp16, fp8, int8, int8_minmax,
            int4, int4_minmax, fp4 or two_bit; None: as they are. Results are rounded, and still
            bit-identical on all members. NaNs and infinities are counted (`Handle.outcome`).
        rounding: of the codec, nearest or stochastic; the latter with `seed`.
        weight: an average is sum(weight * source) / sum(weight) over the members. 0: this member
            contributes nothing, whatever is in its buffer, and receives the result; this goes with
            every op. If all bring 0, the result is that of no numbers: 0, or 1 for a product.
        note: 64 bits that this member wants to tell the others; everybody finds them by rank in
            `Handle.outcome.notes`, as the weights in `Handle.outcome.weights`.
        memo: up to 64 KiB of the same, in `Handle.outcome.memos`; that is empty if nobody has any.

        op, plan, codec and rounding must be equal on all members. An op that meets a change of the
        view runs again among those who are left.
        """
        check_numbers("source", source)
        out = target_of(source, target, source.numel(), f"source has {source.numel()} elements")
        options.one_of("plan", plan, options.PLANS)
        reduction = options.reduction(
            op=op, codec=codec, rounding=rounding, seed=seed, weight=weight
        )
        ops, common = self._prepare(channel, priority, timeout_s, (note, memo))
        return ops.start(
            "all_reduce",
            f"all-reduce of {source.numel()} elements",
            lambda: ops.engine.all_reduce(
                channel,
                source,
                out,
                source.numel(),
                dtype=as_moved(source)[0],
                plan=plan,
                **reduction,
                **common,
            ),
            target=out,
            buffers=(source, out),
        )

    def all_reduce_encoded(
        self,
        encoded: torch.Tensor,
        out: torch.Tensor,
        *,
        count: int,
        codec: str | None,
        rounding: str = "nearest",
        weight: float = 1.0,
        note: int = 0,
        memo: bytes = b"",
        channel: int = 0,
        priority: int = 0,
        timeout_s: float | None = None,
        inbox: torch.Tensor | None = None,
    ) -> PieceHandle:
        """Takes part in `all_reduce(x, op="avg", plan="direct", codec=codec)` without x.

        Other members may call either; all get the same bits. The caller sums up this member's part
        of the vector: `PieceHandle` says how.

        encoded: weight * x, `count` float32, encoded by the codec from the first element on. uint8,
            on the CPU, contiguous, `atoll._core.encoded_bytes(codec, count)` elements. Not read if
            weight is 0.
        out: receives the encoded result, of the same size and kind. With one member in the view the
            result is what the caller has summed up, and not `out` (`Piece.alone`).
        inbox: of the same size and kind, too. The others' contributions are received there as far
            as they fit, so that they can lie in pinned memory. None: they get new memory.
        codec, weight, note, memo, and the rest: as in `all_reduce`. Rounding is to nearest.
        """
        from atoll import _core
        from atoll.collectives.pieces import PieceHandle

        name = _codec_of(codec, rounding)
        count = options.whole("count", count, 0, 1 << 38)
        size = _core.encoded_bytes(name, count)
        check_bytes("encoded", encoded, size, f"{count} elements in {name}")
        check_bytes("out", out, size, f"{count} elements in {name}")
        if inbox is not None:
            check_bytes("inbox", inbox, size, f"{count} elements in {name}")
            if any(abs(inbox.data_ptr() - one.data_ptr()) < size for one in (encoded, out)):
                raise errors.TensorError("inbox overlaps encoded or out; give it its own memory")
        checked = options.reduction(op="avg", codec=name, rounding=rounding, seed=0, weight=weight)
        ops, common = self._prepare(channel, priority, timeout_s, (note, memo))
        pieces = _core.PieceQueue(inbox=inbox)
        op = ops.submit(
            "all_reduce_encoded",
            lambda: ops.engine.all_reduce_encoded(
                channel,
                encoded,
                out,
                count,
                name,
                pieces,
                weight=checked["weight"],
                **common,
            ),
        )
        handle = PieceHandle(
            ops,
            op,
            what=f"all-reduce of {count} encoded elements",
            codec=name,
            pieces=pieces,
            target=out,
            inbox=inbox,
            buffers=(encoded, out, inbox),
        )
        ops.follow(op, handle)
        return handle

    def part_of(self, count: int, *, codec: str | None = None, epoch: int | None = None) -> slice:
        """Returns which of `count` elements are this member's in a `reduce_scatter`, in view
        `epoch`.

        Rank r of N has elements count*r//N to count*(r+1)//N; with a codec the bounds are rounded
        down to multiples of 256.
        """
        from atoll import _core

        name = options.codec_name(codec)
        count = options.whole("count", count, 0, 1 << 40)
        self._ops()
        _, ids, rank = self._bound(epoch)
        bounds = _core.part_bounds(count, len(ids), name)
        return slice(bounds[rank], bounds[rank + 1])

    def reduce_scatter(
        self,
        source: torch.Tensor,
        target: torch.Tensor | None = None,
        *,
        op: str = "sum",
        codec: str | None = None,
        rounding: str = "nearest",
        seed: int = 0,
        weight: float = 1.0,
        channel: int = 0,
        priority: int = 0,
        timeout_s: float | None = None,
        epoch: int | None = None,
    ) -> Handle[torch.Tensor]:
        """Reduces like `all_reduce`; each member gets its part of the result (`part_of`).

        source: any shape. target: as many elements as the part has; None: a new one, [part].
        epoch: see `all_gather`.
        """
        check_numbers("source", source)
        reduction = options.reduction(
            op=op, codec=codec, rounding=rounding, seed=seed, weight=weight
        )
        ops, common = self._prepare(channel, priority, timeout_s)
        bound, _, _ = self._bound(epoch)
        part = self.part_of(source.numel(), codec=codec, epoch=bound)
        size = part.stop - part.start
        why = f"this member's part has {size} elements"
        out = source.new_empty(size) if target is None else target_of(source, target, size, why)
        return ops.start(
            "reduce_scatter",
            f"reduce-scatter of {source.numel()} elements",
            lambda: ops.engine.reduce_scatter(
                channel,
                source,
                out,
                source.numel(),
                size,
                dtype=as_moved(source)[0],
                epoch=bound,
                **reduction,
                **common,
            ),
            target=out,
            buffers=(source, out),
            bound_to=bound,
        )

    # --- ops that only move bytes -----------------------------------------------------------------

    def all_gather(
        self,
        source: torch.Tensor,
        target: torch.Tensor | None = None,
        *,
        note: int = 0,
        memo: bytes = b"",
        channel: int = 0,
        priority: int = 0,
        timeout_s: float | None = None,
        epoch: int | None = None,
    ) -> Handle[torch.Tensor]:
        """Gathers the members' sources, of equal size, into every member's target, by rank.

        source: any shape and dtype. target: N times as many elements; None: a new [N, *shape].
        note, memo: as in `all_reduce`.
        epoch: of the view that sizes and ranks were made for (`session.view.epoch`, read before);
            None: the view of now. If the members are others when the op's turn comes, it fails on
            all of them with ViewChanged, inputs intact.
        """
        check_tensor("source", source)
        ops, common = self._prepare(channel, priority, timeout_s, (note, memo))
        bound, ids, _ = self._bound(epoch)
        total = len(ids) * source.numel()
        if target is None:
            out = source.new_empty((len(ids), *source.shape))
        else:
            why = f"source has {source.numel()} elements on each of {len(ids)} members"
            out = target_of(source, target, total, why)
        dtype, width = as_moved(source)
        return ops.start(
            "all_gather",
            f"all-gather of {source.numel()} elements each",
            lambda: ops.engine.all_gather(
                channel,
                source,
                out,
                source.numel() * width,
                total * width,
                dtype=dtype,
                epoch=bound,
                **common,
            ),
            target=out,
            buffers=(source, out),
            bound_to=bound,
        )

    def all_gather_list(
        self,
        source: torch.Tensor,
        *,
        sizes: Sequence[int] | None = None,
        channel: int = 0,
        priority: int = 0,
        timeout_s: float | None = None,
        epoch: int | None = None,
    ) -> Handle[list[torch.Tensor]]:
        """Gathers the members' sources, with any number of rows each, into a list by rank.

        source: [rows, ...], any dtype; all but the rows must be equal on all members.
        sizes: the rows of each member, by rank, equal on all. None: they are exchanged first, for
            which this call waits (a round trip and whoever is late), and may raise what
            `Handle.wait` does.
        epoch: see `all_gather`.
        """
        import torch

        check_tensor("source", source)
        if source.dim() == 0:
            raise errors.TensorError("source has no dimension; pass source.reshape(1)")
        ops, common = self._prepare(channel, priority, timeout_s)
        bound, ids, rank = self._bound(epoch)
        if sizes is None:
            sizes = self._exchange_sizes(source, channel, timeout_s, bound)
        if len(sizes) != len(ids) or sizes[rank] != source.shape[0]:
            raise errors.TensorError(
                f"sizes are {list(sizes)}; they must name the rows of {len(ids)} members, and "
                f"source has {source.shape[0]} here"
            )
        out = source.new_empty((sum(sizes), *source.shape[1:]))
        dtype, width = as_moved(source)
        row = width * out[:1].numel() if len(out) else 0
        return ops.start(
            "all_gather",
            f"all-gather of {len(out)} rows",
            lambda: ops.engine.all_gather(
                channel,
                source,
                out,
                source.numel() * width,
                out.numel() * width,
                counts=[rows * row for rows in sizes],
                dtype=dtype,
                epoch=bound,
                **common,
            ),
            target=list(torch.split(out, list(sizes))),
            buffers=(source, out),
            bound_to=bound,
        )

    def all_to_all(
        self,
        source: torch.Tensor,
        target: torch.Tensor | None = None,
        *,
        channel: int = 0,
        priority: int = 0,
        timeout_s: float | None = None,
        epoch: int | None = None,
    ) -> Handle[torch.Tensor]:
        """Sends block j of `source` to member j, whose block r comes from member r.

        source: [N * rows, ...], any dtype, the same size on all: N blocks of `rows`. target: as
        many elements; None: a new one of the same shape. epoch: see `all_gather`.
        """
        check_tensor("source", source)
        why = f"source has {source.numel()} elements"
        out = target_of(source, target, source.numel(), why)
        ops, common = self._prepare(channel, priority, timeout_s)
        bound, ids, _ = self._bound(epoch)
        if source.dim() == 0 or source.shape[0] % len(ids) != 0:
            raise errors.TensorError(
                f"source's shape is {list(source.shape)}; its first dimension must be a multiple "
                f"of the {len(ids)} members"
            )
        dtype, width = as_moved(source)
        total = source.numel() * width
        return ops.start(
            "all_to_all",
            f"all-to-all of {source.numel()} elements",
            lambda: ops.engine.all_to_all(
                channel,
                source,
                out,
                total // len(ids),
                total,
                dtype=dtype,
                epoch=bound,
                **common,
            ),
            target=out,
            buffers=(source, out),
            bound_to=bound,
        )

    def broadcast(
        self,
        tensor: torch.Tensor,
        target: torch.Tensor | None = None,
        *,
        root: int | PeerId,
        channel: int = 0,
        priority: int = 0,
        timeout_s: float | None = None,
        epoch: int | None = None,
    ) -> Handle[torch.Tensor]:
        """Copies the root's `tensor` into every member's target.

        tensor: any dtype, the same size on all. target: None: a new tensor; `target=tensor`: in
            place, as torch.distributed does.
        root: a rank, which means a member of one view only (epoch: see `all_gather`), or a peer's
            id, for an op that runs again when somebody else is lost. PeerLost when the root is.
        """
        check_tensor("tensor", tensor)
        out = target_of(tensor, target, tensor.numel(), f"tensor has {tensor.numel()} elements")
        ops, common = self._prepare(channel, priority, timeout_s)
        bound = 0
        if not isinstance(root, bytes):
            bound, ids, _ = self._bound(epoch)
            if not isinstance(root, int) or not 0 <= root < len(ids):
                raise errors.MisuseError(f"root {root} is no rank of a view of {len(ids)}")
            root = ids[root]
        peer = root
        dtype, width = as_moved(tensor)
        return ops.start(
            "broadcast",
            f"broadcast of {tensor.numel()} elements",
            lambda: ops.engine.broadcast(
                channel,
                tensor,
                out,
                tensor.numel() * width,
                peer,
                dtype=dtype,
                epoch=bound,
                **common,
            ),
            target=out,
            buffers=(tensor, out),
            bound_to=bound,
        )

    def start_barrier(self, *, channel: int = 0, timeout_s: float | None = None) -> Handle[None]:
        """The handle's op is over when every member has called this (or `barrier`)."""
        options.check_channel(channel)
        ops = self._ops()
        timeout_ns = ops.timeout_ns(timeout_s)
        return ops.start(
            "barrier",
            "barrier",
            lambda: ops.engine.barrier(channel, timeout_ns=timeout_ns, quiet=True),
            target=None,
            buffers=(),
        )

    def barrier(self, *, channel: int = 0, timeout_s: float | None = None) -> None:
        """Returns when every member has called it. Raises what `Handle.wait` does."""
        self.start_barrier(channel=channel, timeout_s=timeout_s).wait()

    def gather_in_island(
        self, value: int, *, tag: int, channel: int = 0, timeout_s: float | None = None
    ) -> tuple[int, ...]:
        """Returns the values of all processes of this island, by shard; waits for them.

        value: 64 bits. tag: every process of the island calls this with the same channel and tag,
        which no other call under way has. Other islands take no part, and no change of the view
        touches it. A process that stays away makes the others raise DeadlineExceeded after
        `timeout_s` (None: the setting op_timeout_s); what they decided together is then unknown.
        """
        gather = self.begin_gather_in_island(value, tag=tag, channel=channel, timeout_s=timeout_s)
        return tuple(gather.wait().notes)

    def begin_gather_in_island(
        self, value: int, *, tag: int, channel: int = 0, timeout_s: float | None = None
    ) -> Handle[None]:
        """Starts a `gather_in_island`; the outcome's `notes` are the values."""
        options.check_note(value)
        return self._ops().gather_in_island(value, tag=tag, channel=channel, timeout_s=timeout_s)

    # --- ops between two members ------------------------------------------------------------------

    def exchange(
        self,
        source: torch.Tensor,
        target: torch.Tensor | None = None,
        *,
        partner: int | PeerId,
        tag: int = 0,
        channel: int = 0,
        priority: int = 0,
        timeout_s: float = PAIR_TIMEOUT_S,
    ) -> Handle[torch.Tensor]:
        """Starts swapping `source` with one member that names the same tag.

        source: any shape and dtype, the same size on both. target: receives the partner's; None: a
        new tensor; `target=source`: in place.
        """
        check_tensor("source", source)
        out = target_of(source, target, source.numel(), f"source has {source.numel()} elements")
        common = {**self._common(channel, priority), "timeout_ns": _time(timeout_s)}
        tag = options.check_tag(tag)
        ops = self._ops()
        peer = self._peer("partner", partner)
        dtype, width = as_moved(source)
        return ops.start(
            "exchange",
            f"exchange with {peer.hex()[:8]}",
            lambda: ops.engine.exchange(
                channel,
                source,
                out,
                source.numel() * width,
                peer,
                tag,
                dtype=dtype,
                **common,
            ),
            target=out,
            buffers=(source, out),
        )

    def send(
        self,
        source: torch.Tensor,
        dst: int | PeerId,
        *,
        tag: int = 0,
        channel: int = 0,
        priority: int = 0,
        timeout_s: float = PAIR_TIMEOUT_S,
    ) -> Handle[torch.Tensor]:
        """Starts sending `source` to `dst`, which receives it with `recv` and the same tag.

        source: any shape and dtype. The op is over when the receiver has it all.
        """
        check_tensor("source", source)
        how = self._transfer_options(channel, tag, priority, timeout_s)
        return self._ops().transfer("send", source, self._peer("dst", dst), **how)

    def recv(
        self,
        target: torch.Tensor,
        src: int | PeerId,
        *,
        tag: int = 0,
        channel: int = 0,
        priority: int = 0,
        timeout_s: float = PAIR_TIMEOUT_S,
    ) -> Handle[torch.Tensor]:
        """Starts receiving what `src` sends with the same tag, of target's size and dtype.

        After a failure the target may hold part of it.
        """
        check_tensor("target", target)
        how = self._transfer_options(channel, tag, priority, timeout_s)
        return self._ops().transfer("recv", target, self._peer("src", src), **how)

    # --- within -----------------------------------------------------------------------------------

    def _bound(self, epoch: int | None) -> tuple[int, tuple[PeerId, ...], int]:
        """Returns a view's epoch and members, and this member's rank in it."""
        if epoch is None:
            view = self.view
            epoch, ids = view.epoch, view.ids
        else:
            ids = self.members_of(epoch)
        if self.peer_id not in ids:
            raise self._explain(
                errors.SessionClosed(f"this island is no member of view {epoch} of the job")
            )
        return epoch, ids, ids.index(self.peer_id)

    def _exchange_sizes(
        self, source: torch.Tensor, channel: int, timeout_s: float | None, bound: int
    ) -> list[int]:
        """Gathers the members' numbers of rows. All members see the same, so all refuse what does
        not fit."""
        import torch

        rest = f"{list(source.shape[1:])} {source.dtype}"
        mine = torch.tensor([source.shape[0], zlib.crc32(rest.encode())], device="cpu")
        gathered = self.all_gather(mine, channel=channel, timeout_s=timeout_s, epoch=bound)
        rows, kinds = gathered.result().unbind(1)
        if len(set(kinds.tolist())) > 1:
            raise errors.MismatchError(
                f"all-gather: the members' rows differ in shape or dtype; here they are {rest}"
            )
        return [int(count) for count in rows]

    def _prepare(
        self,
        channel: int,
        priority: int,
        timeout_s: float | None,
        notes: tuple[int, bytes] | None = None,
    ) -> tuple[Collectives, dict[str, Any]]:
        """Checks the shared options, enters the view, and returns the engine's arguments."""
        common = self._common(channel, priority)
        if notes is not None:
            common |= options.notes(*notes)
        ops = self._ops()
        common["timeout_ns"] = ops.timeout_ns(timeout_s)
        return ops, common

    def _common(self, channel: int, priority: int) -> dict[str, Any]:
        options.check_channel(channel)
        # quiet: the handle watches those ops that somebody awaits.
        return {"priority": options.check_priority(priority), "quiet": True}

    def _transfer_options(
        self, channel: int, tag: int, priority: int, timeout_s: float
    ) -> dict[str, Any]:
        return {
            "channel": options.check_channel(channel),
            "priority": options.check_priority(priority),
            "timeout_ns": _time(timeout_s),
            "tag": options.check_tag(tag),
        }

    def _peer(self, name: str, partner: int | PeerId) -> PeerId:
        ids = self.view.ids
        if not isinstance(partner, bytes):
            if not isinstance(partner, int) or not 0 <= partner < len(ids):
                raise errors.MisuseError(f"{name} {partner!r} is no rank of a view of {len(ids)}")
            partner = ids[partner]
        if partner == self.peer_id:
            raise errors.MisuseError(f"{name} is this island itself")
        return partner


def _time(timeout_s: float) -> int:
    return options.nanos("timeout_s", timeout_s)


def _codec_of(codec: str | None, rounding: str) -> str:
    name = options.codec_name(codec)
    if name == "fp32":
        raise errors.MisuseError(
            "an encoded all-reduce needs a codec; all_reduce takes numbers as they are"
        )
    if rounding != "nearest":
        raise errors.MisuseError(
            f"an encoded all-reduce rounds to nearest, not {rounding!r}: random bits depend on the "
            "member's rank, which may change until the op commits"
        )
    return name
