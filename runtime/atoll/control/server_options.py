"""The options of a coordinator's server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from atoll.membership.events import CoordinatorOptions
from atoll.store import Store
from atoll.store.memory import MemoryStore
from atoll.trust.authority_record import AuthorityRecord
from atoll.trust.identity import Identity

if TYPE_CHECKING:
    from atoll.trust.authority import Authority


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """The server's job, addresses, store and certificates.

    `advertise` is the address at which peers reach this coordinator, by default `listen`. A
    `metrics_port` of 0 picks a free port, and None disables HTTP.
    """

    coordinator: CoordinatorOptions
    listen: str = "127.0.0.1:0"
    advertise: str = ""
    store: Store = field(default_factory=MemoryStore)
    metrics_port: int | None = None
    metrics_host: str = "127.0.0.1"
    identity: Identity | None = None
    """Enables TLS. Callers then need a certificate of the job."""
    authority: Authority | None = None
    """Lets joiners exchange tokens for certificates."""
    remembered: AuthorityRecord | None = None
    """The authority's record of revocations and used tokens. If None, only the store keeps them."""


def job_options(job: str, min_islands: int, busy_s: float) -> CoordinatorOptions:
    """Returns the options of a coordinator that runs behind gRPC.

    In that setting native code detects frozen processes, by silent links and unanswered pings. A
    process that only misses heartbeats or a fence is holding the interpreter lock, and gets
    `busy_s`.
    """
    return CoordinatorOptions(
        job=job, min_islands=min_islands, heartbeat_timeout_s=busy_s, fence_timeout_s=busy_s
    )
