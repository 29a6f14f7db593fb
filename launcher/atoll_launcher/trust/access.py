"""Chooses the certificates with which a launcher and its islands join."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from atoll.session.client import identity_of
from atoll.trust.identity import CERT_FILE, Identity
from atoll.trust.names import Role
from atoll_launcher.settings import AllSettings

LOCAL = "island"
"""Name of the certificate shared by a hosting launcher's islands: island-0, island-1, ..."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """The credentials of a launcher and its islands.

    Attributes:
        identity: The launcher's identity, or None without TLS.
        folder: Where that identity is stored.
        variables: Environment variables that point the islands to their certificate.
        name: The island name that the certificate requires, if any.
    """

    identity: Identity | None = None
    folder: Path | None = None
    variables: Mapping[str, str] = field(default_factory=dict)
    name: str = ""


def access_of(settings: AllSettings, *, hosts: bool, token: str | None) -> Access:
    """Returns credentials from the token, the hosted job's authority or the TLS settings.

    The first of these that is available wins. Raises ConfigError, LauncherError or CannotJoin.
    """
    if token is not None:
        from atoll_launcher.trust.enroll import enroll

        identity, folder = enroll(token, island="", folder=settings.session.value.tls_dir)
        return _enrolled_access(identity, folder)
    authority = settings.run.value.authority
    if hosts and authority is not None:
        folder = authority / LOCAL
        if not (folder / CERT_FILE).exists():
            from atoll_launcher.trust.certs import issue_island

            issue_island(authority, LOCAL, folder, days=30)
        Identity.in_folder(folder).checked(datetime.now(UTC))
        return Access(
            identity=Identity.in_folder(authority / Role.COORDINATOR.value),
            folder=authority / Role.COORDINATOR.value,
            variables={"ATOLL_TLS_DIR": str(folder.resolve())},
        )
    configured = identity_of(settings.session.value)
    if configured is None:
        return Access()
    holder = configured.checked(datetime.now(UTC))
    return Access(
        identity=configured,
        folder=settings.session.value.tls_dir,
        name=holder.name if holder.role is Role.ISLAND else "",
    )


def _enrolled_access(identity: Identity, folder: Path) -> Access:
    holder = identity.checked(datetime.now(UTC))
    return Access(
        identity=identity,
        folder=folder,
        variables={"ATOLL_TLS_DIR": str(folder.resolve())},
        name=holder.name,
    )
