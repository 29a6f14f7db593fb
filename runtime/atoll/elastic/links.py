"""Drives a member's programs over a session: its views, its links, its collectives.

Thread: the user's. Requests that the view's change has made void are answered by throwing
`Interrupted`: an exchange lives in one view and ends with it, so nothing stays blocked, and a
gathering either commits for all who stay or fails for all of them.
"""

from __future__ import annotations

import hashlib
import queue
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, assert_never

import torch

from atoll import errors
from atoll.elastic.device import HOST
from atoll.elastic.device_transfer import Conversation, DeviceTransfer
from atoll.elastic.identity import Worker
from atoll.elastic.requests import (
    Expect,
    Gather,
    Interrupted,
    Key,
    Meet,
    Outside,
    OutsideChanged,
    Program,
    Receive,
    Request,
    Result,
    Send,
    Watch,
)

if TYPE_CHECKING:
    from atoll.collectives.handle import Handle
    from atoll.elastic.outer import InterIslandMethod
    from atoll.session import Session


CHANNEL = 2
"""The session's channel for steps; 0 is the user's, 1 that of outer methods."""

MIGRATING = 3
"""The channel of state that moves while a step runs: whatever the step sends goes first."""

_SLICE_S = 0.05
"""While something is awaited the view is looked at this often: a message that was expected after
the change of view, by a member that had not noticed it yet, would never come."""

_FRAME_BYTES = 1024
"""A gathering takes one collective if every text fits in this, as those of a normal step do."""


class Sending(NamedTuple):
    """A tensor on its way, and the first part of its key."""

    handle: Handle[torch.Tensor] | Future[None]
    what: str
    target: Worker
    nbytes: int


class Links:
    """Carries out one worker's requests in one job."""

    def __init__(
        self,
        session: Session,
        *,
        timeout_s: float = 60.0,
        observe: Callable[[Request], None] = lambda request: None,
        interrupted: Callable[[int], None] = lambda epoch: None,
        outer: InterIslandMethod | None = None,
        device: torch.device = HOST,
    ) -> None:
        """timeout_s: the longest wait, a change of view included. observe: is called with each
        request before it is carried out. interrupted: is called with the epoch of each new view.
        outer: says how to join the outer job. device: where the requests' tensors are."""
        self._session = session
        self._timeout_s = timeout_s
        self._observe = observe
        self._interrupted = interrupted
        self._outer = outer
        self.transfer = None if device == HOST else DeviceTransfer(device)
        self._outside: Links | None = None
        self._flight: Future[Any] | None = None
        self._epoch = 0
        self._sent_bytes: Counter[tuple[str, Worker]] = Counter()
        self._sends: list[Sending] = []
        self._arrived: queue.SimpleQueue[Key] = queue.SimpleQueue()
        self._handles: dict[Key, Handle[torch.Tensor] | Future[None]] = {}
        session._ops()  # joins the view
        self._look()

    def run(self, program: Program[Result]) -> Result:
        """Carries a program to its end. Raises what it raises, and what ends the session."""
        answer: object = None
        interrupted: Interrupted | OutsideChanged | None = None
        while True:
            try:
                if interrupted is None:
                    request = program.send(answer)
                else:
                    request = program.throw(interrupted)
            except StopIteration as end:
                result: Result = end.value
                return result
            self._observe(request)
            answer, interrupted = None, None
            try:
                answer = self._carry_out(request)
            except (Interrupted, OutsideChanged) as change:
                interrupted = change
                if isinstance(change, Interrupted):
                    self._interrupted(self._epoch)

    def _carry_out(self, request: Request) -> object:
        match request:
            case Send():
                self._send(request)
            case Expect():
                self._expect(request)
            case Receive():
                return self._receive()
            case Gather():
                return self._gather(request)
            case Meet(needs=needs):
                links = self._beyond(needs)
                links._look()
                return links._session.peer_id.hex()
            case Outside(request=inner, needs=needs):
                links = self._beyond(needs)
                try:
                    if isinstance(inner, Gather):
                        return self._aside(partial(links._carry_out, inner), needs)
                    return links._carry_out(inner)
                except Interrupted as change:
                    raise OutsideChanged(change.members) from change
            case Watch(needs=needs):
                self._watch(needs)
            case _:
                assert_never(request)
        return None

    def _send(self, request: Send) -> None:
        self._count_sent()
        post = self._post(self._session.send, request.target, request.key)
        handle = (
            post(request.tensor, 0)
            if self.transfer is None
            else self.transfer.send(request.pieces, self._conversation(request.target, request.key))
        )
        nbytes = sum(piece.nbytes for piece in request.pieces)
        self._sends.append(Sending(handle, str(request.key[0]), request.target, nbytes))

    def _expect(self, request: Expect) -> None:
        key, arrived = request.key, self._arrived
        self._handles[key] = (
            self._post(self._session.recv, request.source, key)(request.target, 0)
            if self.transfer is None
            else self.transfer.receive(request.target, self._conversation(request.source, key))
        )
        self._handles[key].add_done_callback(lambda _: arrived.put(key))

    def _conversation(self, peer: Worker, key: Key) -> Conversation:
        send, recv = (self._post(op, peer, key) for op in (self._session.send, self._session.recv))
        return Conversation(peer=peer, send=send, receive=recv)

    def _post(
        self, op: Callable[..., Handle[torch.Tensor]], peer: Worker, key: Key
    ) -> Callable[[torch.Tensor, int], Handle[torch.Tensor]]:
        """Returns a function that starts the nth message of a key in the present view."""
        epoch, migrates = self._epoch, key[0] == "state"
        return lambda tensor, number: op(
            tensor,
            bytes.fromhex(peer),
            tag=_tag((epoch, number, *key)),
            channel=MIGRATING if migrates else CHANNEL,
            priority=-migrates,
            timeout_s=self._timeout_s,
        )

    @property
    def sent_bytes(self) -> Counter[tuple[str, Worker]]:
        """The bytes sent, by the first part of the key and the target; texts count as
        "gathered". Interrupted sends do not count."""
        self._count_sent()
        return Counter(self._sent_bytes)

    def _count_sent(self) -> None:
        under_way = []
        for sending in self._sends:
            if not sending.handle.done():
                under_way.append(sending)
                continue
            with suppress(errors.AtollError):
                sending.handle.result(0)
                self._sent_bytes[sending.what, sending.target] += sending.nbytes
        self._sends = under_way

    def close(self) -> None:
        """Ends transfers, and leaves the outer job."""
        self._count_sent()
        if self.transfer is not None:
            self._sends = []
            self.transfer.close()
        self.leave_outer_job()

    def leave_outer_job(self) -> None:
        if self._outside is not None:
            self._outside._session.close()
            self._outside = None

    def _beyond(self, needs: tuple[str, ...]) -> Links:
        """Returns the outer job's links, once no abandoned gathering runs there."""
        if self._outside is None:
            self._outside = self._aside(self._enter_outside, needs)
        elif self._flight is not None:
            with suppress(Interrupted):
                self._aside(None, needs)
            self._check(needs)
        return self._outside

    def _enter_outside(self) -> Links:
        if self._outer is None:
            raise errors.MisuseError("this island has no outer job")
        return Links(self._outer.join(), timeout_s=self._outer.timeout_s)

    def _aside(self, work: Callable[[], object] | None, needs: tuple[str, ...]) -> Any:
        """Runs the work on another thread while this one watches the island's view. If an
        interruption has left work running there, it waits for that instead."""
        if self._flight is None:
            assert work is not None
            self._flight = Future()
            arguments = (work, self._flight)
            threading.Thread(
                target=_fulfil, args=arguments, name="atoll-outer", daemon=True
            ).start()
        while not wait([self._flight], _SLICE_S).done:
            self._check(needs)
        flight, self._flight = self._flight, None
        return flight.result()

    def _check(self, needs: tuple[str, ...]) -> None:
        """Raises Interrupted if the island's view lacks one of these."""
        members = {peer.hex() for peer in self._session.view.ids}
        if not members.issuperset(needs):
            raise self._look()

    def _watch(self, needs: tuple[str, ...]) -> None:
        self._check(needs)
        links = self._beyond(needs)
        with suppress(errors.DeadlineExceeded):
            links._session.wait_for_next_view(links._epoch, _SLICE_S)

    def _receive(self) -> Key:
        end_s = time.monotonic() + self._timeout_s
        while time.monotonic() < end_s:
            try:
                key = self._arrived.get(timeout=_SLICE_S)
            except queue.Empty:
                if self._session.view.epoch != self._epoch:
                    raise self._next_view() from None
                continue
            handle = self._handles.pop(key)
            try:
                handle.result(0)
            except errors.PeerLost as fault:
                raise self._next_view() from fault
            return key
        raise errors.DeadlineExceeded(
            f"nothing arrived within {self._timeout_s:g} s of {len(self._handles)} tensors"
        )

    def _gather(self, request: Gather) -> dict[Worker, bytes]:
        if self._session.view.epoch != self._epoch:
            raise self._next_view()
        outer = self._outer if request.patient else None
        timeout_s = self._timeout_s if outer is None else outer.timeout_s
        own = zlib.compress(request.what.encode() + b"\n" + request.text, 1)
        try:
            told = self._all_gather(own, timeout_s)
        except errors.ViewChanged as fault:
            # Either the view has changed, or this gathering met one that another worker had begun
            # in the old view, and both failed for everybody.
            raise self._look() from fault
        said = [zlib.decompress(each).split(b"\n", 1) for each in told]
        if any(what.decode() != request.what for what, _ in said):
            # A new view of the same members has interrupted a worker; that fails no gathering.
            raise self._look()
        return dict(zip(self._members, (text for _, text in said), strict=True))

    def _all_gather(self, own: bytes, timeout_s: float) -> list[bytes]:
        """Gathers frames of one size, each with its text's length; again if one was too small."""
        framed, size = len(own).to_bytes(4, "little") + own, _FRAME_BYTES
        while True:
            frame = _tensor(framed[:size].ljust(size))
            handle = self._session.all_gather(
                frame, channel=CHANNEL, timeout_s=timeout_s, epoch=self._epoch
            )
            frames = [row.tobytes() for row in handle.result().numpy()]
            for target in set(self._members) - {self._session.peer_id.hex()}:
                self._sent_bytes["gathered", target] += size
            ends = [4 + int.from_bytes(each[:4], "little") for each in frames]
            if max(ends) <= size:
                return [each[4:end] for each, end in zip(frames, ends, strict=True)]
            size = max(ends)

    def _next_view(self) -> Interrupted:
        """Waits until the view that ended an op is known here."""
        before = self._epoch
        self._session.wait_for_next_view(before, self._timeout_s)
        return self._look()

    def _look(self) -> Interrupted:
        """Adopts the session's present view, and forgets what was under way in the old one."""
        view = self._session.view
        self._epoch = view.epoch
        self._members = tuple(peer.hex() for peer in view.ids)
        self._count_sent()
        self._sends, self._handles = [], {}
        self._arrived = queue.SimpleQueue()
        if self.transfer is not None:
            self.transfer.reset(self._members)
        return Interrupted(self._members)


def _tag(key: Key) -> int:
    """Hashes a key to the 64 bits by which a send and its receive meet."""
    return int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=8).digest(), "little")


def _tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _fulfil(work: Callable[[], object], future: Future[Any]) -> None:
    try:
        future.set_result(work())
    except Exception as error:  # noqa: BLE001 - the thread's top: raised where it is awaited
        future.set_exception(error)
