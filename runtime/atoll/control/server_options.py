"""The options of a coordinator's server."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from atoll.membership.events import CoordinatorOptions
from atoll.store import Store
from atoll.store.memory import MemoryStore
from atoll.trust.identity import Identity
from atoll.trust.remembered import Remembered

if TYPE_CHECKING:
    from atoll.trust.authority import Authority


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """Names the server's address and its job. metrics_port: 0 is any; None is no metrics over HTTP.
    advertise: where peers find this coordinator; empty: where it listens."""

    coordinator: CoordinatorOptions
    listen: str = "127.0.0.1:0"
    advertise: str = ""
    store: Store = field(default_factory=MemoryStore)
    metrics_port: int | None = None
    metrics_host: str = "127.0.0.1"
    identity: Identity | None = None
    """This turns on TLS: callers need certificates of the job."""
    authority: Authority | None = None
    """With it, joiners get certificates for tokens."""
    remembered: Remembered | None = None
    """That authority's record of revocations and used tokens; None: only the store has one."""


def job_options(job: str, min_islands: int, busy_s: float) -> CoordinatorOptions:
    """Returns the options of a coordinator that runs behind gRPC.

    Native code finds frozen processes there: links fall silent, and pings go unanswered. A process
    that only misses heartbeats or a fence is holding the interpreter lock, and gets `busy_s`.
    """
    return CoordinatorOptions(
        job=job, min_islands=min_islands, heartbeat_timeout_s=busy_s, fence_timeout_s=busy_s
    )
