"""Exchanges a token for a certificate, and revokes certificates.

The private key never leaves this machine; only a signing request is sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import socket
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import grpc
import grpc.aio

from atoll.control.pb import control_pb2 as pb
from atoll.control.pb import control_pb2_grpc
from atoll.control.rpc.channel import CHANNEL_OPTIONS, target_of
from atoll.control.trust.authority import new_request
from atoll.control.trust.bootstrap import fetch_authority, find_by_fingerprint
from atoll.control.trust.identity import (
    CERT_FILE,
    DEPUTY_FOLDER,
    Identity,
    channel_options,
    stranger_credentials,
)
from atoll.control.trust.names import Role
from atoll.control.trust.refusals import checked_for, explain_distrust, explain_refusal
from atoll.control.trust.renewal import is_overdue
from atoll.control.trust.revocation import revocation_key
from atoll.control.trust.signing import first_issued_s, issued_s
from atoll.control.trust.tokens import FOLLOW, Token, TokenRefused, read
from atoll.errors import CannotJoin, ConfigError
from atoll.system.config import parse_addresses
from atoll_launcher import exit_codes
from atoll_launcher.exit_codes import ConfirmationRequired, LauncherError, PoolIsFull
from atoll_launcher.trust.certs import save_identity
from atoll_launcher.watch.observer import find_leader, open_stub
from atoll_launcher.watch.plain import file_name

CALL_TIMEOUT_S = 10.0
_HURRY = 3
"""With several coordinators, a silent one gets down to this part of the time."""
_NOT_YET = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.FAILED_PRECONDITION,
)


def enroll(text: str, *, island: str, folder: Path | None) -> tuple[Identity, Path]:
    """Returns the identity for a token, and its folder.

    A valid existing identity is reused, so the command can be repeated. An expired or refused one
    may be replaced.

    Raises ConfigError, LauncherError and CannotJoin.
    """
    try:
        token = read(text)
    except TokenRefused as error:
        raise ConfigError(f"--token: {error}") from None
    name = token.island or island or socket.gethostname()
    tls_dir = folder or default_folder(token, name)
    existing = Identity.in_folder(tls_dir) if (tls_dir / CERT_FILE).exists() else None
    if existing is not None and not _should_replace(existing, token, is_named=folder is not None):
        checked_for(existing, token.enroll)
        return existing, tls_dir
    key, request = _request_for(text, name, tls_dir.absolute(), existing)
    deputy_key, deputy_request = _request_for(
        text, name, tls_dir.absolute() / DEPUTY_FOLDER, existing
    )
    if token.machines and existing:  # It keeps its name, unless that has gone to another machine.
        name = revocation_key(existing.holder.name, first_issued_s(existing.parsed))
    elif token.machines:
        name = ""
    message = pb.EnrollRequest(
        token=text, island=name, request=request, deputy_request=deputy_request
    )
    address, authority, reply = _ask(token, message)
    identity = Identity(certificate=reply.certificate, key=key, authorities=authority)
    checked_for(identity, address)
    save_identity(tls_dir, identity, replace=existing is not None)
    if reply.deputy_certificate:
        deputy = replace(identity, certificate=reply.deputy_certificate, key=deputy_key)
        save_identity(tls_dir / DEPUTY_FOLDER, deputy, replace=True)
    return Identity.in_folder(tls_dir), tls_dir


def default_folder(token: Token, name: str) -> Path:
    kind = "follower" if token.purpose == FOLLOW else "identity"
    return Path(".atoll") / f"{kind}-{file_name(token.job)}-{file_name(name)}"


def pool_token(text: str | None) -> Token | None:
    """Returns the token if it is a pool's. `enroll` reports a damaged one."""
    with contextlib.suppress(TokenRefused):
        if text is not None and (token := read(text)).machines:
            return token
    return None


@functools.cache
def _request_for(token: str, name: str, folder: Path, former: object) -> tuple[bytes, bytes]:
    """Repeats a key and its request, because an attempt whose answer was lost has used the token,
    which no other key may present again."""
    return new_request(name)


def _should_replace(existing: Identity, token: Token, *, is_named: bool) -> bool:
    """Returns whether the token should replace an identity.

    In a folder that the user named, a token for one use replaces only an expired certificate:
    `atoll up` passes a fresh one at every start, which must not readmit a revoked island.
    """
    now = datetime.now(UTC)
    try:
        is_enrolled = existing.holder.role in (Role.ISLAND, Role.FOLLOWER)
    except ValueError:
        return False
    if is_enrolled and now.timestamp() >= existing.ends_s:
        return True
    if is_named and not (is_enrolled and token.machines):
        return False
    is_newer = token.made_s > issued_s(existing.parsed)  # An older token has been used.
    if is_newer and not find_by_fingerprint(existing.authorities, token.authority):
        return True  # The job has a new authority, whose coordinator may not answer yet.
    if not token.machines and is_overdue(existing.parsed, now.timestamp()):
        return is_newer
    return any(explain_refusal(address, existing, now=now) for address in token.enroll.split(","))


def _ask(token: Token, message: pb.EnrollRequest) -> tuple[str, bytes, pb.EnrollReply]:
    """Returns the address and the authority of the token's coordinator that signs, and its reply.

    Raises LauncherError and CannotJoin.
    """
    addresses, problems = parse_addresses(token.enroll), []
    timeout_s = CALL_TIMEOUT_S / min(len(addresses), _HURRY)
    for address in addresses:
        try:
            _, authority = fetch_authority(replace(token, enroll=address), timeout_s=timeout_s)
            reply = asyncio.run(_request_certificate(token, address, authority, message))
        except CannotJoin as error:
            problems.append(error)
        else:
            return address, authority, reply
    raise max(problems, key=lambda error: error.retry)


async def _request_certificate(
    token: Token, address: str, authority: bytes, message: pb.EnrollRequest
) -> pb.EnrollReply:
    credentials = stranger_credentials(authority)
    options = channel_options(CHANNEL_OPTIONS)
    async with grpc.aio.secure_channel(target_of(address), credentials, options) as channel:
        stub = control_pb2_grpc.CoordinatorStub(channel)
        try:
            reply: pb.EnrollReply = await stub.Enroll(message, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.PERMISSION_DENIED:
                raise LauncherError(str(error.details()), exit_codes.CANNOT_JOIN) from None
            if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                raise PoolIsFull(str(error.details()), exit_codes.CANNOT_JOIN) from None
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                why = await asyncio.to_thread(
                    explain_distrust, address, authority, now=datetime.now(UTC)
                )
                if why is not None:
                    raise LauncherError(f"{address}: {why}", exit_codes.CANNOT_JOIN) from None
            raise CannotJoin(
                f"the coordinator of job '{token.job}' at {address} did not sign: "
                f"{error.details() or error.code().name.lower()}",
                retry=error.code() in _NOT_YET,
            ) from None
    return reply


def revoke(
    addresses: str, name: str, identity: Identity | None, *, anyway: bool = False
) -> pb.RevokeReply:
    """Revokes the certificates of `name`. The reply's `islands` are those that were removed.

    If that island uses a shared certificate, that is revoked too, and `shared` is its name.

    Raises LauncherError. Unless `anyway`, raises ConfirmationRequired for an unknown name, and if
    other islands would lose their certificate.
    """
    return asyncio.run(_revoke(addresses, pb.RevokeRequest(name=name, anyway=anyway), identity))


async def _revoke(
    addresses: str, request: pb.RevokeRequest, identity: Identity | None
) -> pb.RevokeReply:
    leader, _ = await find_leader(addresses, identity)
    async with open_stub(leader, identity) as stub:
        try:
            reply: pb.RevokeReply = await stub.Revoke(request, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.ABORTED:
                raise ConfirmationRequired(str(error.details())) from None
            raise LauncherError(
                f"not revoked: {error.details() or error.code().name.lower()}",
                exit_codes.CANNOT_JOIN,
            ) from None
    return reply
