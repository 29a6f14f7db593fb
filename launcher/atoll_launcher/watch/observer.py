"""Follows a job by turning its coordinator's Status and Watch replies into events."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import grpc
import grpc.aio

from atoll.control.membership.messages import Coordinators
from atoll.control.membership.route import CoordinatorRoute
from atoll.control.monitoring.phrases import time_tag
from atoll.control.monitoring.verdict import JobCondition
from atoll.control.pb import control_pb2 as pb
from atoll.control.pb import control_pb2_grpc
from atoll.control.rpc import fields as rpc_fields
from atoll.control.rpc import renewing
from atoll.control.rpc.channel import Channels, open_channel
from atoll.control.rpc.dialogue import Dialogue
from atoll.control.rpc.fields import label
from atoll.control.rpc.first_contact import proxy_trouble
from atoll.control.trust import clocks
from atoll.control.trust.identity import Identity
from atoll.control.trust.local_users import ANOTHER_USER
from atoll.control.trust.refusals import explain_refusal
from atoll.system.callbacks import no_text
from atoll.system.config import parse_addresses
from atoll.system.tasks import running
from atoll_launcher import exit_codes
from atoll_launcher.exit_codes import LauncherError, NoAnswer, NoJob
from atoll_launcher.watch.account import Account, account_in
from atoll_launcher.watch.events import Event, Kind, Value
from atoll_launcher.watch.verdict import (
    LocalVerdict,
    is_default_job,
    localize_verdict,
    no_coordinator_verdict,
    refused_verdict,
)

POLL_S = 0.5
_FEW_PEERS, _MOST_POLLS = 2, 4
"""Every launcher asks for all members' reports, so in a larger job each asks less often."""
CALL_TIMEOUT_S = 10.0
RETRY_S = 1.0
_HURRIED_S = 1.0
_LEADER_S = 5.0
"""With several coordinators, the one that has just answered gets this long, and others less."""
DIAGNOSE_S = 30.0
"""A launcher without an answer checks this often whether TLS is what fails."""
UNANSWERED_S = 10.0
"""After this long without a status, the last verdict is replaced by a warning."""
ELECTION_S = 4.0
"""A standby takes over within this time."""
HISTORY_PAUSE_S = 0.25
HISTORY_S = 1.5
LATE_ROUNDS = 2
"""The members' reports describe a round only if it is at most this many rounds old."""
# Events arrive in bursts. A status this recent is reused for all of them.
FRESH_S = 0.02

_DISCONNECT_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION)
_NO_ANSWER_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
_NOT_THE_COORDINATORS = {
    *(Kind.LISTENING, Kind.STARTED, Kind.EXITED, Kind.RESTARTING, Kind.GAVE_UP, Kind.FINISHED),
    *(Kind.REPORT, Kind.FIGURES, Kind.VERDICT, Kind.NOTE),
}
_KINDS = {kind.value: kind for kind in Kind if kind not in _NOT_THE_COORDINATORS}


def departure_name(reason: int) -> str:
    """Returns a departure's name, such as "crashed", or an empty string if it is unspecified."""
    if reason == pb.DEPARTURE_UNSPECIFIED:
        return ""
    try:
        return pb.Departure.Name(reason).removeprefix("DEPARTURE_").lower()
    except ValueError:
        return f"reason {reason}"


def departure_error(status: pb.StatusReply, departed: pb.Departed) -> str:
    """Returns the error with which an island's script ended, if that is why the island left."""
    last = next((one for one in status.supervised if one.island == departed.island), None)
    return "" if last is None or last.has_joined else last.error


def departures(status: pb.StatusReply, now_s: float) -> dict[str, str]:
    """Returns when and why each absent island left. Times are in the form of `time_tag`."""
    present = {peer.info.island for peer in status.peers}
    return {
        entry.island: f"left at {time_tag(now_s - entry.ago_s)}: "
        + (departure_error(status, entry) or departure_name(entry.reason))
        for entry in status.departed
        if entry.island not in present
    }


def member_names(status: pb.StatusReply) -> list[str]:
    """Returns the islands of the current view, by rank."""
    names = {peer.info.id: peer.info.island for peer in status.peers}
    return list(dict.fromkeys(names.get(member, member.hex()[:8]) for member in status.members))


def peers_by_rank(status: pb.StatusReply) -> list[pb.PeerStatus]:
    """Returns the members by rank, and then the other peers in order of arrival."""
    ranks = {member: rank for rank, member in enumerate(status.members)}
    return sorted(status.peers, key=lambda p: (ranks.get(p.info.id, len(ranks)), p.info.order))


def report_event(peer: pb.PeerStatus, time_s: float) -> Event:
    """Converts a peer's latest report into an event with the same field names."""
    report = peer.report
    fields: dict[str, Value] = {
        field.name: getattr(report, field.name) for field in report.DESCRIPTOR.fields
    }
    del fields["exchanges_s"]
    if not _has_reward(report):
        del fields["reward"]
    fields["peer_id"] = peer.info.id.hex()
    fields["shard"] = peer.info.shard
    return Event(kind=Kind.REPORT, time_s=time_s, island=peer.info.island, fields=fields)


def _has_reward(report: pb.Report) -> bool:
    """A job without rewards sends NaN. A peer that has not reported yet has no field."""
    return report.HasField("reward") and not math.isnan(report.reward)


def figures_event(follower: str, figures: pb.Figures, time_s: float) -> Event:
    """Converts a follower's report into an event."""
    fields: dict[str, Value] = {f"figure/{label(name)}": x for name, x in figures.values.items()}
    fields["round"] = figures.round
    return Event(kind=Kind.FIGURES, time_s=time_s, island=follower, fields=fields)


def job_event(event: pb.JobEvent, status: pb.StatusReply | None) -> Event | None:
    """Converts a coordinator's event, adding details from the status fetched right after it.

    Returns None for unknown kinds, which a newer coordinator may send.
    """
    kind = _KINDS.get(event.kind)
    if kind is None:
        return None
    fields: dict[str, Value] = {"epoch": event.epoch}
    if event.peer_id:
        fields["peer_id"] = event.peer_id.hex()
    if event.message:
        fields["message"] = event.message
    if kind is Kind.LEFT:
        fields["reason"] = departure_name(event.reason) or "unknown"
    if kind is Kind.VIEW and event.reason:
        fields["reason"] = departure_name(event.reason)
    if kind is Kind.VIEW and status is not None and status.epoch == event.epoch:
        fields["members"] = list(member_names(status))
    if kind in (Kind.ROUND, Kind.PARITY, Kind.HEALED, Kind.STEERED):
        fields["round"] = event.round
    if kind in (Kind.ROUND, Kind.PARITY):
        fields["loss"] = event.loss
    # If all members have left, their reports are gone, too.
    has_sums = status is not None and status.members and status.round - event.round <= LATE_ROUNDS
    if kind is Kind.ROUND and status is not None and has_sums:
        fields.update(_round_sums(event, status))
    return Event(kind=kind, time_s=event.time_s, island=event.island, fields=fields)


def _round_sums(event: pb.JobEvent, status: pb.StatusReply) -> Mapping[str, Value]:
    members = [peer for peer in status.peers if peer.info.id in set(status.members)]
    reports = [peer.report for peer in members]
    done = [p for p in members if p.report.round == event.round and p.report.contributed]
    rewards = [report.reward for report in reports if _has_reward(report)]
    return {
        **({"reward": sum(rewards) / len(rewards)} if rewards else {}),
        **({"speedup": status.verdict.speedup} if status.verdict.speedup else {}),
        "islands": len({peer.info.island for peer in members}),
        "contributed": sorted({peer.info.island for peer in done}),
        "tokens_per_s": sum(report.tokens_per_s for report in reports),
        "sync_s": sum(r.sync_s for r in reports) / len(reports) if reports else float("nan"),
        "sent_bytes": sum(report.sent_bytes for report in reports),
    }


def unreachable(address: str, error: grpc.aio.AioRpcError) -> LauncherError:
    """Returns the error to raise when no coordinator answers at `address`."""
    if error.code() in _NO_ANSWER_CODES:
        text = f"check the address, and that the job still runs (atoll doctor {address})"
        text += proxy_trouble(address)
        return NoAnswer(f"no coordinator at {address}: {text}", exit_codes.CANNOT_JOIN)
    if error.details() == ANOTHER_USER:
        text = f"the coordinator at {address} refused this client: {ANOTHER_USER}"
        return LauncherError(text, exit_codes.CANNOT_JOIN)
    text = f"is it a coordinator of atoll? ({error.code().name.lower()})"
    return NoJob(f"no coordinator at {address}: {text}", exit_codes.CANNOT_JOIN)


async def connection_error(
    addresses: str, identity: Identity | None, error: grpc.aio.AioRpcError
) -> LauncherError:
    """Returns the error for a failed call, checking first whether a certificate was refused."""
    for address in parse_addresses(addresses) if error.code() in _NO_ANSWER_CODES else ():
        why = await asyncio.to_thread(explain_refusal, address, identity, now=datetime.now(UTC))
        if why is not None:
            return (LauncherError if why.is_certain else NoAnswer)(
                f"the coordinator at {address} refused this client: {why}", exit_codes.CANNOT_JOIN
            )
    return unreachable(addresses, error)


@contextlib.asynccontextmanager
async def open_stub(address: str, identity: Identity | None) -> AsyncIterator[Any]:
    """Yields the stub of the coordinator at `address`, on a connection of its own."""
    async with open_channel(address, identity) as channel:
        yield control_pb2_grpc.CoordinatorStub(channel)


async def fetch_status(addresses: str, identity: Identity | None = None) -> pb.StatusReply:
    """Returns a job's status. Raises LauncherError if no leading coordinator answers."""
    return (await find_leader(addresses, identity))[1]


async def find_leader(
    addresses: str, identity: Identity | None = None
) -> tuple[str, pb.StatusReply]:
    """Returns the address of the leading coordinator among `addresses`, and the job's status.

    Raises LauncherError if none answers, or none becomes the leader in time.
    """
    route = CoordinatorRoute(parse_addresses(addresses))
    deadline = time.monotonic() + CALL_TIMEOUT_S + (ELECTION_S if route.several else 0.0)
    standby: LauncherError | None = None
    problem: grpc.aio.AioRpcError | None = None
    while (left_s := deadline - time.monotonic()) > 0:
        address = route.current
        async with open_stub(address, identity) as stub:
            try:
                timeout_s = min(left_s, _HURRIED_S if route.is_hurried else CALL_TIMEOUT_S)
                reply: pb.StatusReply = await stub.Status(pb.StatusRequest(), timeout=timeout_s)
            except grpc.aio.AioRpcError as error:
                if not route.several and standby is None:
                    raise await connection_error(addresses, identity, error) from None
                problem = error
                route.failed()
            else:
                if not reply.standby:
                    # An operator's certificate may be used by short commands alone.
                    await renewing.renew_if_due(identity, renewing.coordinators([address].copy))
                    return address, reply
                text = f"the last known leader is {reply.leader}"
                vacancy = reply.dependence or "etcd may be down"
                text = f"{address} stands by; {text if reply.leader else vacancy}"
                standby = NoAnswer(f"no leader at {addresses}: {text}", exit_codes.CANNOT_JOIN)
                route.failed(reply.leader)
        await asyncio.sleep(0.1)
    if standby is None:
        assert problem is not None
        raise await connection_error(addresses, identity, problem)
    raise standby


@dataclass(frozen=True, slots=True, kw_only=True)
class PastEvents:
    """A summary of the job's events before this launcher connected."""

    joined: frozenset[str]
    last_number: int


async def fetch_history(address: str, identity: Identity | None = None) -> PastEvents:
    """Returns the islands that ever joined and the number of the last event.

    The event stream never ends, but past events arrive in one burst. Reading stops at the first
    pause, or after HISTORY_S, since a job with short rounds never pauses.
    """
    names: set[str] = set()
    number = 0
    leader, _ = await find_leader(address, identity)
    async with open_stub(leader, identity) as stub:
        stream = aiter(stub.Watch(pb.WatchRequest(after=0)))
        with contextlib.suppress(grpc.aio.AioRpcError, StopAsyncIteration, TimeoutError):
            # Timeouts must not be nested: wait_for can swallow the outer cancellation if an event
            # arrives at the same moment.
            deadline = time.monotonic() + HISTORY_S
            pause_s = HISTORY_S  # The first event may take longer.
            while (left_s := deadline - time.monotonic()) > 0:
                event = await asyncio.wait_for(anext(stream), min(pause_s, left_s))
                pause_s = HISTORY_PAUSE_S
                number = event.number
                if event.kind == Kind.JOINED:
                    names.add(event.island)
    return PastEvents(joined=frozenset(names), last_number=number)


class Observer:
    """Passes a coordinator's events and statuses to callbacks, reconnecting as needed.

    All callbacks run on the event loop that executes `run`.
    """

    def __init__(
        self,
        address: str,
        on_event: Callable[[Event], None],
        on_status: Callable[[pb.StatusReply], None],
        before_event: Callable[[Event], Awaitable[None]] | None = None,
        after: int = 0,
        identity: Identity | None = None,
        stranded: Callable[[], str] = no_text,
        with_usage: bool = False,
        known: Coordinators | None = None,
    ) -> None:
        """Only events with numbers above `after` are passed on.

        `before_event` is awaited for each of them in order, so it can delay one. `stranded` says
        why local islands cannot train without the coordinator, if they cannot. `known` are
        further coordinators of the job.
        """
        self._identity, self._request = identity, pb.StatusRequest(is_brief=not with_usage)
        self._before_event, self._stranded = before_event, stranded
        self._route = CoordinatorRoute(parse_addresses(address), known)
        self._leader = self._route.current  # where one has last answered
        self._moved = asyncio.Event()
        self._listed = ""  # the leader's address for other sites, if the job has deputies
        self._vacancy = ""  # what a standby without a leader has said
        self._on_event = on_event
        self._on_status = on_status
        self._channels = Channels(identity)
        self._polls: dict[str, Dialogue] = {}  # by address
        self._reports: dict[bytes, bytes] = {}
        self._figures: dict[bytes, int] = {}  # the number of each follower's last report
        self._watched = self._route.current  # the source of the last event
        self._is_disconnected = False
        self._is_stopping = False  # If so, the coordinator is expected to go away.
        self._is_first_status = True
        self._last_round = (0, 0.0)  # with its loss
        self._ahead_s = 0.0  # of the coordinator's clock; events are passed on in local time
        self._latest: pb.StatusReply | None = None
        self._status_requested_s = -FRESH_S
        self._is_default_job: dict[str, bool] = {}  # by address
        self._verdict_key: tuple[object, ...] = ()  # of the last verdict event
        self.last_event = after
        """The number of the last event that was passed on."""
        self.last_status: pb.StatusReply | None = None
        """The leader's last answer, however old."""
        self.departures: dict[str, str] = {}
        """When and why each departed island left."""
        self.verdict: LocalVerdict | None = None
        """The latest verdict on the job."""

    async def run(self) -> None:
        """Follows the job and keeps the certificate renewed, until cancelled."""
        signer = renewing.coordinators(lambda: [self._route.current])
        await asyncio.gather(
            self._watch(), self._poll(), renewing.keep_renewed(self._identity, signer)
        )

    async def refresh(self) -> pb.StatusReply | None:
        """Fetches and publishes the status now. Returns None if no leader answers."""
        self._status_requested_s = time.monotonic()
        self._latest = status = await self._ask()
        if status is None:
            return None
        self.last_status = status
        now_s = time.time()
        is_apart = status.unix_s and abs(now_s - status.unix_s) > clocks.TOLERANCE_S
        self._ahead_s = now_s - status.unix_s if is_apart else 0.0
        for peer in status.peers:
            raw = peer.report.SerializeToString(deterministic=True)
            if peer.HasField("report") and self._reports.get(peer.info.id) != raw:
                self._reports[peer.info.id] = raw
                self._on_event(report_event(peer, now_s))
        for follower in status.followers:
            for figures in follower.reports:
                if figures.number > self._figures.get(follower.id, 0):
                    self._figures[follower.id] = figures.number
                    self._on_event(figures_event(follower.name, figures, now_s))
        present = {peer.info.id for peer in status.peers}
        self._reports = {peer: raw for peer, raw in self._reports.items() if peer in present}
        self.departures = departures(status, now_s)
        self._update_verdict(status, now_s)
        self._on_status(status)
        is_stored = bool(status.peers) and all(peer.restored for peer in status.peers)
        if self._is_first_status and status.epoch and not is_stored:
            # Announce the current view once; later views come as events.
            fields: dict[str, Value] = {"epoch": status.epoch, "members": [*member_names(status)]}
            self._on_event(Event(kind=Kind.VIEW, time_s=now_s, fields=fields))
        self._is_first_status = False
        return status

    async def _ask(self) -> pb.StatusReply | None:
        """Asks the coordinator that is believed to lead, and then the one that it names."""
        route = self._route
        for _ in ("the first", "the one that it names"):
            address = route.current
            patience_s = _LEADER_S if self._latest is not None else _HURRIED_S
            timeout_s = patience_s if route.is_hurried else CALL_TIMEOUT_S
            if address not in self._polls:
                self._polls[address] = Dialogue(partial(self._begin_poll, address))
            status: pb.StatusReply | None = await self._polls[address].ask(self._request, timeout_s)
            if status is not None and route.known.lineage not in ("", status.lineage):
                status = None  # Another job has begun at this address.
            if status is not None and not status.standby:
                self._on_leader(address, status)
                return status
            told = "" if status is None else status.leader
            self._vacancy = self._vacancy if status is None else status.dependence
            if address == route.current:  # Another call may have moved on meanwhile.
                route.failed(told)
            if not told:
                break
        return None

    def _begin_poll(self, address: str) -> Any:
        return control_pb2_grpc.CoordinatorStub(self._channels.to(address)).Poll()

    def _on_leader(self, address: str, status: pb.StatusReply) -> None:
        if address != self._route.current:  # Another call has moved on meanwhile.
            self._route.failed(address)
        self._route.answered()
        if status.coordinators.addresses:
            self._route.learn(rpc_fields.coordinators(status.coordinators))
        self._vacancy = ""
        listed = next(iter(status.coordinators.addresses), "")
        if self._listed and listed not in ("", self._listed):
            self._note(f"the coordinator at {listed} leads now")
        self._listed = listed
        if address != self._leader:
            self._leader = address
            self._moved.set()
            self._moved = asyncio.Event()

    async def while_leading(self, call: Coroutine[Any, Any, None]) -> None:
        """Runs a call to the leader until it ends, or until another coordinator answers. A call to
        a machine that has lost its power would last until gRPC's pings fail."""
        async with running(call, self._moved.wait()) as tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if tasks[0].done() and not tasks[0].cancelled():
                tasks[0].result()

    @property
    def payoff(self) -> str:
        """Says how much faster than one island the whole training was, if it had several."""
        return "" if self.last_status is None else self.last_status.verdict.whole_payoff

    @property
    def account(self) -> Account:
        """What the training's losses have cost, as of the last status."""
        return Account() if self.last_status is None else account_in(self.last_status.verdict)

    def ask_for_account(self) -> None:
        """Makes later statuses complete, so that `account` has each loss and join."""
        self._request = pb.StatusRequest()

    @property
    def is_answered(self) -> bool:
        """Whether a leader has answered the last request for the status."""
        return self._latest is not None

    async def catch_up(self) -> None:
        """Waits until the events up to the last status have been passed on, while they flow."""
        wanted = 0 if self._latest is None else self._latest.last_event
        number, moved_s = self.last_event, time.monotonic()
        while number < wanted and self._latest is not None:
            await asyncio.sleep(0.01)
            if self.last_event != number:
                number, moved_s = self.last_event, time.monotonic()
            elif time.monotonic() - moved_s > CALL_TIMEOUT_S:
                return

    async def stop_job(self, message: str, blamed: pb.SupervisedIsland | None = None) -> None:
        """Asks all peers of the job to leave. The job has failed if an island is `blamed`."""
        with contextlib.suppress(grpc.aio.AioRpcError):
            await self.stub.Stop(pb.StopRequest(message=message, blamed=blamed), timeout=1.0)

    async def close(self) -> None:
        for poll in self._polls.values():
            poll.close()
        await self._channels.close()

    @property
    def stub(self) -> Any:
        """The stub of the coordinator that is believed to lead."""
        return control_pb2_grpc.CoordinatorStub(self._channels.to(self._route.current))

    async def _watch(self) -> None:
        while True:
            try:
                await self.while_leading(self._pass_on_events())
            except grpc.aio.AioRpcError as error:
                self._on_disconnect(error)
            await asyncio.sleep(RETRY_S)

    async def _pass_on_events(self) -> None:
        watched = self._route.current
        async for event in self.stub.Watch(pb.WatchRequest(after=self.last_event)):
            self._on_reconnect()
            self._watched = watched
            if not self._status_covers(event):
                await self.refresh()
            converted = job_event(event, self._latest)
            if converted is not None and not self._repeats_round(event):
                converted = replace(converted, time_s=converted.time_s + self._ahead_s)
                self._is_stopping |= converted.kind is Kind.STOPPING
                if self._before_event is not None:
                    await self._before_event(converted)
                self._on_event(converted)
            self.last_event = event.number

    def _repeats_round(self, event: pb.JobEvent) -> bool:
        """Members repeat their last reports to a new leader, which announces that round again."""
        if event.kind != Kind.ROUND:
            return False
        before = self._last_round
        self._last_round = event.round, event.loss
        return before == self._last_round

    def _update_verdict(self, status: pb.StatusReply, now_s: float) -> None:
        """Updates `verdict`, and emits an event if the set of problems has changed."""
        address = self._route.current
        if address not in self._is_default_job:
            self._is_default_job[address] = is_default_job(address)
        is_known = self._is_default_job[address]
        self.verdict = verdict = localize_verdict(
            status.verdict, address, is_known=is_known, now_s=now_s, leader=status.leader
        )
        if verdict is None:
            return
        has_problem = any(finding.level != "note" for finding in status.verdict.findings)
        is_news = has_problem or (verdict.is_training and status.round)
        if not is_news or status.verdict.state == JobCondition.FAILED:
            return  # Other events announce the job's start, its losses and its end.
        self._announce(verdict, status.verdict.level, now_s)

    def _announce(self, verdict: LocalVerdict, level: str, now_s: float) -> None:
        if self._verdict_key == (key := (*verdict.key, *verdict.waits)):
            return
        self._verdict_key = key
        fields: dict[str, Value] = {
            "level": level,
            "headline": verdict.head.text,
            "advice": verdict.head.advice,
            "stands_still": verdict.stands_still,
            "findings": list(verdict.key[1:]),
            "also": [line.text for line in verdict.also if line.level != "note"],
        }
        self._on_event(Event(kind=Kind.VERDICT, time_s=now_s, fields=fields))

    def _status_covers(self, event: pb.JobEvent) -> bool:
        """Returns whether the cached status is fresh enough to describe `event`.

        One that is newer than the event always is. An observer that has fallen behind would never
        catch up if it asked again for each event.
        """
        status = self._latest
        is_recent = time.monotonic() - self._status_requested_s <= FRESH_S
        if status is None or not (is_recent or status.last_event >= event.number):
            return False
        return status.epoch >= event.epoch and status.round >= event.round

    async def _poll(self) -> None:
        answered_s, ask_at_s, refusal = time.monotonic(), 0.0, ""
        while True:
            if await self.refresh() is not None:
                answered_s, ask_at_s = time.monotonic(), 0.0
                self._on_reconnect()
            elif (for_s := time.monotonic() - answered_s) > UNANSWERED_S and not self._is_stopping:
                if time.monotonic() > ask_at_s:
                    ask_at_s, refusal = time.monotonic() + DIAGNOSE_S, await self._tls_failure()
                now_s, stranded = time.time(), self._stranded()
                self.verdict = (
                    refused_verdict(refusal, stranded)
                    if refusal
                    else no_coordinator_verdict(
                        self._watched, now_s - for_s, now_s, stranded, self._vacancy
                    )
                )
                self._announce(self.verdict, self.verdict.head.level, now_s)
            peers = len(self._latest.peers) if self._latest else 0
            await asyncio.sleep(POLL_S * min(_MOST_POLLS, max(1.0, peers / _FEW_PEERS)))
            await self._channels.close_replaced()

    async def _tls_failure(self) -> str:
        """Returns why TLS with the coordinator fails, or "" if that is not the problem."""
        if self._identity is None:
            return ""
        now = datetime.now(UTC)
        why = await asyncio.to_thread(explain_refusal, self._watched, self._identity, now=now)
        return str(why) if why is not None and why.is_certain else ""

    def _on_disconnect(self, error: grpc.aio.AioRpcError) -> None:
        """With deputies a stream also ends when the lead moves, so only `_poll` reports a loss."""
        is_expected = self._is_stopping or self._route.known.addresses
        if not (self._is_disconnected or is_expected) and error.code() in _DISCONNECT_CODES:
            self._is_disconnected = True
            address = self._watched
            self._note(
                f"the coordinator at {address} does not answer; the islands go on for as long "
                "as they all reach one another"
            )

    def _on_reconnect(self) -> None:
        if self._is_disconnected:
            self._is_disconnected = False
            address = self._route.current
            change = "answers again" if address == self._watched else "leads now"
            self._note(f"the coordinator at {address} {change}")

    def _note(self, message: str) -> None:
        self._on_event(Event(kind=Kind.NOTE, time_s=time.time(), fields={"message": message}))
