"""Connects a coordinator's server to the job's succession.

`NoDeputies` serves a coordinator that is the job's only one, or one of several that share etcd.
`Deputies` serves a launcher's coordinator, which other launchers may succeed.

Thread: the coordinator's loop; `way_to_leader` may run on any.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import replace
from typing import Any

from atoll.control.membership.events import CoordinatorOptions, JobStatus
from atoll.control.membership.messages import Coordinators
from atoll.control.rpc.deputy_calls import DeputyCalls
from atoll.control.rpc.deputy_contacts import Contacts
from atoll.control.rpc.dialogue import answering
from atoll.control.rpc.server_options import Deputyship, ServerOptions, job_options
from atoll.control.rpc.term import Term
from atoll.control.rpc.trust_calls import AccessControl
from atoll.control.succession import rules
from atoll.control.succession.office import LOST_S
from atoll.control.trust.exposure import is_loopback
from atoll.system.config import format_address, parse_address

Handlers = Mapping[str, Callable[..., Awaitable[Any]]]

SETTLE_S = 2 * LOST_S
"""A job's dependence on a machine is reported once it has lasted this long. Deputies call a new
leader sooner, and a bucket's test takes less."""
NO_AUTHORITY = (
    "no coordinator has the job's authority, so no token works and no certificate is renewed; "
    "start a site with --authority and a copy of its folder"
)
NO_SUCCESSOR = (
    "the job depends on its coordinator's machine; to free it, run a standby with etcd, or start "
    "the job with atoll run --standalone and its deputies"
)


def deputies_of(options: ServerOptions, access: AccessControl) -> NoDeputies | Deputies:
    if options.deputyship is None:
        return NoDeputies(options)
    return Deputies(options, options.deputyship, access)


def _is_spread(options: ServerOptions, status: JobStatus) -> bool:
    """Returns whether a running job has islands that could outlive the coordinator's machine."""
    if status.complete or status.stopping or is_loopback(parse_address(options.listen)[0]):
        return False
    return any(peer.info.island not in options.own_islands for peer in status.peers)


class NoDeputies:
    """Has the members of `Deputies`, and only says what the job depends on."""

    lineage = ""
    coordinators = Coordinators()

    def __init__(self, options: ServerOptions) -> None:
        self._options = options
        self.run = options.run
        self.dependence = ""

    def handlers(self, has_stopped: asyncio.Event) -> Handlers:
        return {}

    def duties(self, port: int) -> list[Coroutine[Any, Any, None]]:
        return []

    def close(self) -> None:
        pass

    def term_options(self) -> CoordinatorOptions:
        return self._options.coordinator

    def begin_term(self, term: Term) -> None:
        pass

    def way_to_leader(self) -> str:
        return ""

    def observe(self, status: JobStatus) -> dict[str, str]:
        depends = _is_spread(self._options, status) and not self._options.store.shared
        self.dependence = NO_SUCCESSOR if depends else ""
        return {"dependence": NO_SUCCESSOR} if depends else {}


class Deputies:
    """Runs the calls between the job's coordinators, and reports what these lack."""

    def __init__(
        self, options: ServerOptions, deputyship: Deputyship, access: AccessControl
    ) -> None:
        self._options = options
        self._deputyship = deputyship
        self._store = deputyship.store
        self._office = deputyship.store.office
        self._calls = DeputyCalls(self._store, access, options.identity, options.listen)
        self.coordinators = Coordinators()
        """Where peers may find the leader, as of the last `observe`."""
        self._dependence = ""
        self._dependent_s = 0.0
        """When `_dependence` last changed."""

    def handlers(self, has_stopped: asyncio.Event) -> Handlers:
        """Returns the server's further calls, by name."""
        consult = answering(self._calls.consult, has_stopped)
        return {"Consult": consult, "TakeOver": self._calls.take_over}

    def duties(self, port: int) -> list[Coroutine[Any, Any, None]]:
        """Returns the work that must run beside a server that has begun to listen on `port`."""
        deputyship, office = self._deputyship, self._office
        office.seat = replace(office.seat, address=format_address(deputyship.host, port))
        office.is_address_sure = deputyship.is_advertised
        contacts = Contacts(
            office,
            self._options.identity,
            given=lambda: [*deputyship.given, *filter(None, [self._store.leader()])],
            port=port,
            advertised=deputyship.host if deputyship.is_advertised else "",
        )
        return [contacts.run(), self._store.keep_up()]

    def close(self) -> None:
        self._calls.close()

    # --- the job's constants ----------------------------------------------------------------------

    @property
    def lineage(self) -> str:
        return self._office.record.lineage

    @property
    def run(self) -> str:
        """Names the first command's run, so that joiners can tell a new one from a restart."""
        return self._office.record.charter.run

    def term_options(self) -> CoordinatorOptions:
        """Returns the options of a term, which are those of the job's first command."""
        if self._store.is_first:
            return self._options.coordinator
        charter = self._office.record.charter
        return job_options(charter.job, charter.min_islands, charter.busy_s)

    # --- leading, or standing by ------------------------------------------------------------------

    def begin_term(self, term: Term) -> None:
        self._dependent_s = time.monotonic()
        if self._store.predecessor is not None:
            term.post(self._store.predecessor)

    def way_to_leader(self) -> str:
        """Returns where this standby reaches the leader, or ""."""
        return self._office.way if self._office.is_led else ""

    def observe(self, status: JobStatus) -> dict[str, str]:
        """Does the leader's part of a refresh, and returns `JobFacts.succession`."""
        store, office = self._store, self._office
        self.coordinators = office.coordinators
        text = ""
        if _is_spread(self._options, status):
            problem = store.bucket_problem
            text = rules.dependence(office.record, office.heard(), bucket_problem=problem)
        if text != self._dependence:
            self._dependence = text
            self._dependent_s = time.monotonic()
        lacks_authority = self._options.identity is not None and not office.seat.signs
        found = {
            "dependence": self.dependence,
            "bucket": store.outage,
            "authority": NO_AUTHORITY if lacks_authority else "",
        }
        return {kind: text for kind, text in found.items() if text}

    @property
    def dependence(self) -> str:
        """Says what the job depends on. On a standby without a leader, it says what that waits
        for."""
        office = self._office
        if office.leads:
            return self._dependence if time.monotonic() - self._dependent_s > SETTLE_S else ""
        return rules.vacancy(office.record, office.seat) if office.has_lost_leader else ""
