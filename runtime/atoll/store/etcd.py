"""A store in etcd, for several coordinators of one job: one leads, the others stand by.

    PREFIX/leader   who leads; bound to a lease, so that it goes with whoever wrote it
    PREFIX/state    the last snapshot
    PREFIX/history  what people are shown of the past

Leadership is the key `leader`, and its fencing token the revision of etcd that made it. Every write
is a transaction on the condition that this very key is still there and that the snapshot is the one
that was read or written last; a leader that was stopped for longer than its lease, or whose write
was under way when it gave up, writes nothing any more. Besides, a leader that has not heard from
etcd for as long as its lease lasts stops deciding by its own clock.

Thread: the coordinator's alone, and its loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Sequence
from dataclasses import dataclass

import grpc
import zstandard

from atoll.errors import ConfigError
from atoll.membership.events import Snapshot
from atoll.pb import etcd_pb2 as pb
from atoll.store import Deposed, StoreUnavailable, etcd_quota
from atoll.store.encode import from_json, to_json
from atoll.store.etcd_client import EtcdClient, EtcdError

logger = logging.getLogger(__name__)

LEASE_S = 2
"""The shortest that etcd gives with its own default settings. A standby leads at most this, half a
second of etcd's and POLL_S after the leader's last sign of life."""
POLL_S = 0.2
CALL_S = 3.0
RECLAIM_EVERY_S = 30.0
PLAIN_BYTES = 32 << 10
"""Longer values are compressed. Shorter ones stay JSON, which `etcdctl get` shows."""
_ADVICE = {
    "database space exceeded": etcd_quota.ADVICE,
    "request is too large": "the job's state needs a larger --max-request-bytes of etcd",
    "message larger than max": "the job's state needs a larger --max-request-bytes of etcd",
    "user name is empty": "etcd asks for a user: write etcd://USER@HOST:PORT, set ETCDCTL_PASSWORD",
    "authentication failed": "etcd does not accept this user and password",
    "permission denied": "etcd's user needs readwrite permission for the store's prefix",
}


@dataclass(slots=True)
class _Held:
    """The leadership. It began at etcd's `revision`; `state` is the snapshot's revision, or 0."""

    lease: int
    revision: int
    state: int
    until_s: float
    lost: str = ""


class EtcdStore:
    """Raises nothing but what `Store` says."""

    shared = True

    def __init__(
        self,
        endpoints: Sequence[str],
        prefix: str,
        *,
        lease_s: int = LEASE_S,
        credentials: grpc.ChannelCredentials | None = None,
        login: tuple[str, str] | None = None,
    ) -> None:
        """`endpoints` has HOST:PORT of each member of one etcd. The job's keys lie under `prefix`.
        Without `credentials` there is no TLS. `login` is a user and a password."""
        scheme = "etcd" if credentials is None else "etcds"
        self.where = f"{scheme}://{','.join(endpoints)}/{prefix}"
        self._client = EtcdClient(endpoints, credentials, login)
        self._prefix = prefix
        self._reclaim_s = 0.0
        self._leader_key = f"{prefix}/leader".encode()
        self._state_key = f"{prefix}/state".encode()
        self._history_key = f"{prefix}/history".encode()
        self._lease_s = lease_s
        self._held: _Held | None = None
        self._lease = 0  # granted, and perhaps not revoked yet
        self._leader = ""
        self._keeper: asyncio.Task[None] | None = None

    async def lead(self, address: str) -> Snapshot | None:
        await self.resign()
        try:
            while True:
                other = await self._client.range(self._leader_key, timeout_s=CALL_S)
                if other is None:
                    snapshot = await self._campaign(address)
                    if self._held is not None:
                        return snapshot
                else:
                    self._leader = _address(other.value)
                await asyncio.sleep(POLL_S)
        except EtcdError as error:
            self._leader = ""
            if etcd_quota.is_full(error) and await self._reclaim():
                return await self.lead(address)
            raise _unavailable("etcd does not answer", error) from error

    def lost(self) -> str:
        held = self._held
        if held is None:
            return "this coordinator does not lead"
        late_s = time.monotonic() - held.until_s
        if late_s >= 0 and not held.lost:
            # The loss is final, even if etcd is slower to expire the lease.
            held.lost = f"the lease was not renewed in time, it ran out {late_s:.1f} s ago"
        return held.lost

    def leader(self) -> str:
        return self._leader

    async def save(self, snapshot: Snapshot) -> None:
        held = self._held
        if held is None or self.lost():
            raise Deposed(self.lost())
        value = _packed(to_json(snapshot))
        left_s = held.until_s - time.monotonic()
        try:
            reply = await self._client.txn(self._write(held, value), timeout_s=left_s)
        except EtcdError as error:
            raise _unavailable("etcd did not take a write", error) from error
        if reply.succeeded:
            held.state = reply.header.revision
            return
        leader, state = (next(iter(r.response_range.kvs), None) for r in reply.responses)
        self._compare(held, leader)
        if state is None or state.value != value:
            held.lost = "the snapshot in etcd was changed by somebody else"
            raise Deposed(held.lost)
        # A member of etcd had taken it and did not live to say so; another one was asked again.
        held.state = state.mod_revision

    async def confirm(self) -> None:
        held = self._held
        if held is None or self.lost():
            raise Deposed(self.lost())
        left_s = held.until_s - time.monotonic()
        try:
            leader = await self._client.range(self._leader_key, timeout_s=left_s)
        except EtcdError as error:
            raise _unavailable("etcd does not answer", error) from error
        self._compare(held, leader)

    def _compare(self, held: _Held, leader: pb.KeyValue | None) -> None:
        if leader is None or leader.create_revision != held.revision:
            self._leader = "" if leader is None else _address(leader.value)
            held.lost = f"{self._leader or 'nobody'} leads now"
            raise Deposed(held.lost)

    async def keep(self, history: str) -> None:
        held = self._held
        if held is None or self.lost():
            return
        request = pb.TxnRequest(
            compare=[_created(self._leader_key, held.revision)],
            success=[_put(self._history_key, _packed(history))],
        )
        with contextlib.suppress(EtcdError):
            await self._client.txn(request, timeout_s=CALL_S)

    async def kept(self) -> str:
        try:
            found = await self._client.range(self._history_key, timeout_s=CALL_S)
            return "" if found is None else _unpacked(found.value)
        except (EtcdError, ValueError):
            return ""

    async def resign(self) -> None:
        held, self._held = self._held, None
        if self._keeper is not None:
            self._keeper.cancel()
            await asyncio.gather(self._keeper, return_exceptions=True)
            self._keeper = None
        if held is not None:
            self._leader = ""
        lease, self._lease = self._lease, 0
        if lease:
            with contextlib.suppress(EtcdError):
                await self._client.revoke(lease, timeout_s=CALL_S / 3)

    async def close(self) -> None:
        await self.resign()
        await self._client.close()

    # --- becoming the leader ----------------------------------------------------------------------

    async def _reclaim(self) -> bool:
        """Tries to make room in a full etcd, and returns whether that worked."""
        if time.monotonic() < self._reclaim_s:
            return False
        try:
            freed = await etcd_quota.reclaim(self._client, self._prefix)
        except EtcdError as error:
            logger.warning("etcd is full and could not be compacted: %s", error)
            freed = False
        self._reclaim_s = time.monotonic() + RECLAIM_EVERY_S
        if freed:
            logger.warning("etcd was full and was compacted; give it --auto-compaction-retention")
        return freed

    async def _campaign(self, address: str) -> Snapshot | None:
        """Takes the leadership if nobody is quicker."""
        asked_s = time.monotonic()
        self._lease, ttl_s = await self._client.grant(self._lease_s, timeout_s=CALL_S)
        request = pb.TxnRequest(
            compare=[_created(self._leader_key, 0)],
            success=[
                _put(self._leader_key, json.dumps({"address": address}).encode(), self._lease),
                _get(self._state_key),
            ],
            failure=[_get(self._leader_key)],
        )
        reply = await self._client.txn(request, timeout_s=CALL_S)
        if not reply.succeeded:
            # Another coordinator was quicker, or a retry met this one's own key. Revoking the lease
            # removes that.
            kvs = reply.responses[0].response_range.kvs
            self._leader = _address(kvs[0].value) if kvs else ""
            await self.resign()
            return None
        kvs = reply.responses[1].response_range.kvs
        self._leader = address
        self._held = _Held(
            lease=self._lease,
            revision=reply.header.revision,
            state=kvs[0].mod_revision if kvs else 0,
            until_s=asked_s + ttl_s,
        )
        self._keeper = asyncio.create_task(self._keep(self._held, ttl_s), name="atoll-etcd-lease")
        try:
            return from_json(_unpacked(kvs[0].value)) if kvs else None
        except ValueError as error:
            raise ConfigError(
                f"{self.where}: the state is corrupt ({error}); restore it, or name another prefix"
            ) from error

    async def _keep(self, held: _Held, ttl_s: float) -> None:
        """Renews the lease until it is lost."""
        while not held.lost:
            await asyncio.sleep(ttl_s / 4)
            asked_s = time.monotonic()
            try:
                left_s = max(0.0, held.until_s - asked_s)
                given_s = await self._client.keep_alive(held.lease, timeout_s=left_s)
            except EtcdError as error:
                held.lost = held.lost or f"etcd did not renew the lease ({error})"
                return
            if given_s > 0:
                held.until_s = asked_s + given_s
            else:
                held.lost = "the lease ran out before it was renewed"

    def _write(self, held: _Held, value: bytes) -> pb.TxnRequest:
        return pb.TxnRequest(
            compare=[
                _created(self._leader_key, held.revision),
                pb.Compare(target=pb.Compare.MOD, key=self._state_key, mod_revision=held.state),
            ],
            success=[_put(self._state_key, value)],
            failure=[_get(self._leader_key), _get(self._state_key)],
        )


def _unavailable(what: str, error: EtcdError) -> StoreUnavailable:
    cause = next((advice for words, advice in _ADVICE.items() if words in str(error)), what)
    return StoreUnavailable(f"{cause} ({error})")


def _packed(text: str) -> bytes:
    if len(text) <= PLAIN_BYTES:
        return text.encode()
    # Successive views repeat their members and links, megabytes apart.
    how = zstandard.ZstdCompressionParameters.from_level(1, window_log=25, enable_ldm=True)
    return zstandard.ZstdCompressor(compression_params=how).compress(text.encode())


def _unpacked(value: bytes) -> str:
    """Undoes `_packed`. Raises ValueError."""
    try:
        plain = not value.startswith(zstandard.FRAME_HEADER)
        return (value if plain else zstandard.decompress(value)).decode()
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None


def _created(key: bytes, revision: int) -> pb.Compare:
    """Requires that the key was created at this revision; 0 requires that it is absent."""
    return pb.Compare(target=pb.Compare.CREATE, key=key, create_revision=revision)


def _put(key: bytes, value: bytes, lease: int = 0) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))


def _get(key: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key))


def _address(value: bytes) -> str:
    try:
        return str(json.loads(value)["address"])
    except (ValueError, KeyError, TypeError):
        return ""
