"""A minimal client for etcd's v3 API, built on the gRPC that atoll already depends on.

Thread: one asyncio loop. Every call has a deadline, until which it tries the cluster's members in
turn. A call that raises may still have been applied.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import grpc
import grpc.aio

from atoll.control.pb import etcd_pb2 as pb

TRY_S = 0.5
"""A member gets this long before the next is asked: a quarter of the shortest lease. It doubles
when all have been too slow, because the request itself may be large."""
PAUSE_S = 0.05
OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.enable_http_proxy", 0),
    # etcd's --max-request-bytes is the limit; whatever it stored must be readable.
    ("grpc.max_receive_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),
    # Notice quickly when etcd comes back.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Despite its name this is the time that connecting may take, TLS included.
    ("grpc.min_reconnect_backoff_ms", 3_000),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 2_000),
)
_KEEP_ALIVE = "Lease/LeaseKeepAlive"
"""etcd offers this call only as a stream."""
_RETRYABLE_CODES = {
    grpc.StatusCode.UNAVAILABLE,  # also while etcd has no leader
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.UNKNOWN,  # a member that is being stopped
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.CANCELLED,
}
_LOG_IN_AGAIN = (
    "invalid auth token",  # it expired, or etcd was restarted
    "auth store is old",  # users or roles changed
    "revision in header is old",  # the same, in etcd 3.4
    "user name is empty",  # authentication was turned on meanwhile
)


def _describe(endpoint: str, error: grpc.aio.AioRpcError) -> str:
    return f"{endpoint}: {error.code().name.lower()}: {error.details()}"


class EtcdError(Exception):
    """etcd has refused a call, or has not answered it in time."""


class EtcdClient:
    """Uses one member of a cluster until it fails, then moves to the next."""

    def __init__(
        self,
        endpoints: Sequence[str],
        credentials: grpc.ChannelCredentials | None = None,
        login: tuple[str, str] | None = None,
    ) -> None:
        """Creates a client that connects on first use. The arguments are those of `EtcdStore`."""
        self._login = login
        self._token: str | None = None  # None before login; "" if etcd needs none
        self._endpoints = tuple(endpoints)
        self._credentials = credentials
        self._channels: dict[str, Any] = {}
        self._current = 0

    async def range(self, key: bytes, *, timeout_s: float) -> pb.KeyValue | None:
        """Returns the key's value by a linearizable read, or None if it is absent."""
        reply = await self.call("KV/Range", pb.RangeRequest(key=key), pb.RangeResponse, timeout_s)
        return reply.kvs[0] if reply.kvs else None

    async def txn(self, request: pb.TxnRequest, *, timeout_s: float) -> pb.TxnResponse:
        """Runs a transaction. Retries and failures may apply it twice or not at all, so its
        conditions must make that harmless."""
        reply: pb.TxnResponse = await self.call("KV/Txn", request, pb.TxnResponse, timeout_s)
        return reply

    async def grant(self, ttl_s: int, *, timeout_s: float) -> tuple[int, float]:
        """Creates a lease, and returns its id and its time to live."""
        request = pb.LeaseGrantRequest(TTL=ttl_s)
        reply = await self.call("Lease/LeaseGrant", request, pb.LeaseGrantResponse, timeout_s)
        if reply.error:
            raise EtcdError(reply.error)
        return reply.ID, float(reply.TTL)

    async def revoke(self, lease: int, *, timeout_s: float) -> None:
        """Revokes a lease, which deletes its keys immediately."""
        await self.call("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease), pb.Ignored, timeout_s)

    async def keep_alive(self, lease: int, *, timeout_s: float) -> float:
        """Renews a lease, and returns its time to live; 0 if it has expired."""
        request = pb.LeaseKeepAliveRequest(ID=lease)
        reply = await self.call(_KEEP_ALIVE, request, pb.LeaseKeepAliveResponse, timeout_s)
        return float(max(0, reply.TTL))

    async def close(self) -> None:
        """Closes all channels. Idempotent."""
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close(None)

    # --- calls and retries ------------------------------------------------------------------------

    async def call(self, method: str, request: Any, reply: Any, timeout_s: float) -> Any:
        """Tries the members in turn until one returns a `reply` message. Raises EtcdError."""
        deadline = time.monotonic() + timeout_s
        problem = "no time left"
        members, timeouts = len(self._endpoints), 0
        send = self._stream if method == _KEEP_ALIVE else self._unary
        while (remaining_s := deadline - time.monotonic()) > 0:
            index = self._current
            endpoint = self._endpoints[index]
            try_s = (
                min(remaining_s, TRY_S * 2 ** (timeouts // members)) if members > 1 else remaining_s
            )
            try:
                await self._log_in(endpoint, try_s)
                try_s = min(try_s, deadline - time.monotonic())
                return await send(endpoint, method, request, reply, try_s)
            except grpc.aio.AioRpcError as error:
                problem = _describe(endpoint, error)
                timeouts += error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
                if self._login and any(phrase in problem for phrase in _LOG_IN_AGAIN):
                    self._token = None
                elif error.code() not in _RETRYABLE_CODES:
                    raise EtcdError(problem) from error
            except TimeoutError:
                problem = f"{endpoint}: no answer"
                timeouts += 1
            if self._current == index:  # concurrent calls must not skip a member between them
                self._current = (index + 1) % members
            await asyncio.sleep(min(PAUSE_S, max(0.0, deadline - time.monotonic())))
        raise EtcdError(problem)

    async def call_each(self, method: str, request: Any, *, timeout_s: float) -> None:
        """Makes the call on every reachable member in turn. Raises EtcdError."""
        for endpoint in self._endpoints:
            try:
                await self._unary(endpoint, method, request, pb.Ignored, timeout_s)
            except grpc.aio.AioRpcError as error:
                if error.code() not in _RETRYABLE_CODES:
                    raise EtcdError(_describe(endpoint, error)) from error

    async def _log_in(self, endpoint: str, timeout_s: float) -> None:
        if self._login is None or self._token is not None:
            return
        request = pb.AuthenticateRequest(name=self._login[0], password=self._login[1])
        try:
            reply = await self._unary(
                endpoint, "Auth/Authenticate", request, pb.AuthenticateResponse, timeout_s
            )
            self._token = reply.token
        except grpc.aio.AioRpcError as error:
            if "authentication is not enabled" not in _describe(endpoint, error):
                raise
            self._token = ""

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        return (("token", self._token),) if self._token else ()

    def _channel(self, endpoint: str) -> Any:
        if endpoint not in self._channels:
            if self._credentials is None:
                channel = grpc.aio.insecure_channel(endpoint, OPTIONS)
            else:
                channel = grpc.aio.secure_channel(endpoint, self._credentials, OPTIONS)
            self._channels[endpoint] = channel
        return self._channels[endpoint]

    async def _unary(
        self, endpoint: str, method: str, request: Any, reply: Any, timeout_s: float
    ) -> Any:
        call = self._channel(endpoint).unary_unary(
            f"/etcdserverpb.{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply.FromString,
        )
        return await call(request, timeout=timeout_s, metadata=self._metadata())

    async def _stream(
        self, endpoint: str, method: str, request: Any, reply: Any, timeout_s: float
    ) -> Any:
        """Opens a stream, sends one request and returns the first response."""
        call = self._channel(endpoint).stream_stream(
            f"/etcdserverpb.{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply.FromString,
        )
        stream = call(iter([request]), timeout=timeout_s, metadata=self._metadata())
        try:
            async with asyncio.timeout(timeout_s):
                answer = await stream.read()
            if not isinstance(answer, reply):
                raise TimeoutError
            return answer
        finally:
            stream.cancel()
