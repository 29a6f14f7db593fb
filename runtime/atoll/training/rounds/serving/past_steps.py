"""Records the results of exchanges, so that a joiner can replay the outer steps that it missed.

Every outer step changes the whole state, but the exchanged mean is only a fraction of its size. A
member serves the means as attachments, in pieces that can be fetched row by row. One more
attachment lists them, and holds the member's `STATUS`. `atoll.training.rounds.serving.joining` is
the other side.

Thread: any. The means are packed in the thread `atoll-past`.
"""

from __future__ import annotations

import contextlib
import json
import math
import struct
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import torch

from atoll.errors import AtollError
from atoll.model.flat.lossless import packed_rows, unpacked
from atoll.system.accelerator.threads import on_this_device
from atoll.training.rounds.serving.joining.routes import ROW_NUMEL, ListedStep, StepTable, mark_of
from atoll.training.rounds.state.outer_state import digest_of
from atoll.transport.state.attachments import RESERVED_PLACES
from atoll.transport.state.manifest import bytes_of, digest

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from atoll.control.membership.messages import PeerId
    from atoll.control.progress.settings import Settings
    from atoll.transport.state.attachments import AttachmentPublisher
    from atoll.transport.state.budget import HostBudget
    from atoll.transport.state.manifest import TensorEntry

MAX_STEPS = 128
"""The maximum number of steps served."""

LIST_PLACE = RESERVED_PLACES
"""The number ("place") of the attachment that lists the steps. They use the places after it."""

FREE_PLACE = LIST_PLACE + 1 + MAX_STEPS
"""The first place after the steps."""

STATUS = struct.Struct("<?d")
"""Whether a step is being packed, and for how many seconds an exchange needs the link, or 0."""

OWN_FORMAT = "own"
"""Takes the place of a codec where only the exchange can read its result (`Exchange.replayed`)."""

SLOW_BYTES_PER_S = 150e6
"""Below this rate of the link every step is recorded, since a checkpoint is older than the failure
that makes it useful. Above it, packing would be a noticeable part of an exchange."""

ASSUMED_BYTES_PER_S = 25e6
"""The link's rate before the job has measured it."""

_RETURN_TIMEOUT_S = 600.0
"""A lost island or joiner is expected back for this long, which covers a reboot."""

_LONG_JOIN_S = 2.0
"""A lone member quantizes its means once a joiner has stayed this long beyond an exchange. They are
otherwise exact, and take 4 bytes a parameter to replay."""


def place_of(op_index: int) -> int:
    """Returns the place of an op's step, which is the same on all members."""
    return LIST_PLACE + 1 + op_index % MAX_STEPS


class PastSteps:
    """Records and serves the results of one method's last exchanges."""

    def __init__(
        self, beside: AttachmentPublisher, codec: str | None, *, most_bytes: int, budget: HostBudget
    ) -> None:
        """Starts with no recorded steps.

        Args:
            codec: The core's name for the codec in which the means were sent, or `OWN_FORMAT`.
            most_bytes: The size of the shared state. Keeping more would not save any traffic.
        """
        self._attachments, self._codec, self._max_bytes = beside, codec, most_bytes
        self._budget = budget
        self._members: frozenset[PeerId] = frozenset()
        self._wanted_until_s = self._link_bytes_per_s = self._busy_s = 0.0
        self._joining_since_s, self._slow_company_s = math.inf, -math.inf
        self._lock = threading.Lock()
        self._steps: dict[int, tuple[ListedStep, torch.Tensor]] = {}  # with their bytes, by place
        self._packing: list[int] = []  # op indices
        self.is_plain = codec != OWN_FORMAT
        self.is_followed = False
        """Whether the means may be a follower's cheapest way to the next version."""
        # A daemon thread would abort the process if the interpreter ended while it packs.
        self._packer = ThreadPoolExecutor(1, "atoll-past")
        self._put_list()

    def are_wanted(
        self, members: Collection[PeerId], *, has_joiners: bool, link_bytes_per_s: float = 0.0
    ) -> bool:
        """Returns whether to record the result of an exchange among these members."""
        now_s, current, before = time.monotonic(), frozenset(members), self._members
        has_lost_joiner = self._joining_since_s < now_s and not has_joiners and current <= before
        if before - current or has_lost_joiner:
            self._wanted_until_s = now_s + _RETURN_TIMEOUT_S
        self._joining_since_s = min(self._joining_since_s, now_s) if has_joiners else math.inf
        self._members, self._link_bytes_per_s = current, link_bytes_per_s
        is_compact = self._codec is not None and len(current) > 1
        is_slow = 0 < link_bytes_per_s < SLOW_BYTES_PER_S
        if is_slow and is_compact:
            self._slow_company_s = now_s
        is_useful = is_compact and (is_slow or self.is_followed)
        return has_joiners or now_s < self._wanted_until_s or is_useful

    def of_ops(self, indices: range) -> list[tuple[ListedStep, torch.Tensor]] | None:
        """Returns these ops' steps, each with its table and pieces, or None if one is not kept.
        It waits for those that are being packed."""
        with contextlib.suppress(RuntimeError):  # It is closed, or the interpreter is ending.
            self._packer.submit(bool).result()
        with self._lock:
            kept = {step.op_index: (step, data) for step, data in self._steps.values()}
        return [kept[at] for at in indices] if all(at in kept for at in indices) else None

    def decoded(self, piece: torch.Tensor, codec: str | None) -> torch.Tensor:
        """Returns the fp32 numbers of a step's piece."""
        return unpacked(piece, codec)

    @property
    def expects_return(self) -> bool:
        """Whether a partner that is lost, or has been lately, would come back over a slow link."""
        return time.monotonic() < self._slow_company_s + _RETURN_TIMEOUT_S

    @property
    def is_join_long(self) -> bool:
        """Whether a joiner has been fetching for seconds, and since before the last exchange."""
        return time.monotonic() > self._joining_since_s + _LONG_JOIN_S

    @contextlib.contextmanager
    def needing_link(self, seconds: float) -> Iterator[None]:
        """Asks joiners to fetch nothing inside the block, for this long at most."""
        with self._lock:
            self._busy_s = seconds
            self._put_list()
        try:
            yield
        finally:
            with self._lock:
                self._busy_s = 0.0
                self._put_list()

    def record(
        self,
        op_index: int,
        fragment: int,
        before: Sequence[TensorEntry],
        after: Sequence[TensorEntry],
        result: torch.Tensor,
        *,
        alone: bool,
        is_awaited: bool,
        begin: Callable[[], None],
        changed: Settings,
        unread: Sequence[int] = (),
    ) -> None:
        """Records that `result` took a fragment's state from `before` to `after`.

        `result` is the mean in fp32, or its encoding in uint8, and must not change afterwards. If
        this island was `alone`, no codec has rounded an fp32 mean. If the step `is_awaited` by a
        joiner, the next published state says that it is being packed. The packing calls `begin`
        first. See `StepTable` for the rest.
        """
        is_exact = result.is_floating_point() and (alone or self._codec == OWN_FORMAT)
        codec = None if is_exact else changed.get("codec", self._codec)

        def pack() -> None:
            try:
                begin()
                pieces = [result]
                if codec != OWN_FORMAT:
                    pieces = packed_rows(result, codec, before[0].nbytes // 4, ROW_NUMEL)
                offsets = accumulate(map(len, pieces), initial=0)
                table = StepTable(
                    marks=[[*map(mark_of, entry.digests)] for entry in before],
                    unread=unread,
                    pieces=[
                        (next(offsets), len(piece), digest(bytes_of(piece))) for piece in pieces
                    ],
                    codec=codec,
                    changed=dict(changed),
                )
                text = json.dumps(asdict(table), sort_keys=True, separators=(",", ":")).encode()
                states = mark_of(digest_of(before)), mark_of(digest_of(after))
                listed = ListedStep(op_index, fragment, *states, len(text), digest(text))
                self._serve(listed, [_tensor_of(text), *pieces])
            finally:
                with self._lock:
                    self._packing.remove(op_index)
                    self._put_list()

        with self._lock:
            self._packing.append(op_index)
            if is_awaited:
                self._attachments.set(LIST_PLACE, *self._list())
        self._packer.submit(on_this_device(pack)).add_done_callback(Future.result)  # logs a failure

    def skip(self, fragment: int) -> None:
        """Notes that a fragment has taken a step that is not recorded."""
        if self._steps or self._packing:
            self._packer.submit(self._drop, fragment)

    def close(self) -> None:
        """Ends the thread, once it has packed its steps. They stay for followers."""
        self._packer.shutdown()

    def _drop(self, fragment: int) -> None:
        """Frees a fragment's steps, which no longer lead to its present state."""
        with self._lock:
            for place in [at for at, (step, _) in self._steps.items() if step.fragment == fragment]:
                del self._steps[place]
                self._attachments.clear(place)
            self._put_list()

    def _serve(self, step: ListedStep, parts: list[torch.Tensor]) -> None:
        if (data := self._budget.spare_zeros(sum(map(len, parts)))) is None:
            self._drop(step.fragment)
            return
        torch.cat(parts, out=data)
        self._attachments.set(place_of(step.op_index), {}, data)  # It hashes, so is not locked.
        with self._lock:
            self._steps[place_of(step.op_index)] = step, data
            while sum(len(kept) for _, kept in self._steps.values()) > self._max_bytes:
                oldest = min(self._steps, key=lambda place: self._steps[place][0])
                del self._steps[oldest]
                self._attachments.clear(oldest)

    def _put_list(self) -> None:
        with contextlib.suppress(AtollError):  # The session has ended.
            self._attachments.put(LIST_PLACE, *self._list())

    def _list(self) -> tuple[dict[str, Any], torch.Tensor]:
        values = {
            "listed": [step for step, _ in self._steps.values()],
            "packing": list(self._packing),
            "line_bytes_per_s": self._link_bytes_per_s,
        }
        return values, _tensor_of(STATUS.pack(bool(self._packing), self._busy_s))


def _tensor_of(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
