"""The coordinator's gRPC server, which does the I/O for the state machine `CoordinatorMachine`.

The *machine* decides who is a member of the job, and has no sockets or clocks. Each *peer* (a
training process) keeps one stream open, the call `Attach`. This server passes the stream's messages
to the machine as events, and performs the actions that the machine returns:

    peer --Attach--> _read --event--> machine --action--> _act --> the stream's queue --> peer

It also answers the calls of operators and launchers, and feeds the metrics and the status page.
Peers form *islands*, each of which trains one model replica. A *follower* only fetches weights.

Several coordinators may share one store, and then elect a leader. A *term* is one period of
leadership, and has a machine of its own. A *standby* has neither, and redirects peers to the
leader. It still answers a request for its status.

Thread: the caller's asyncio loop. The server never waits for a peer: outgoing messages go into a
bounded queue, and a peer whose queue is full loses its stream.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import socket
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import replace
from typing import Any, assert_never

import grpc

from atoll.control.membership.coordinator import CoordinatorMachine
from atoll.control.membership.events import (
    Close,
    CoordinatorOptions,
    JobEvent,
    JobStatus,
    KillRequested,
    MeasureRequested,
    Publish,
    Received,
    Send,
    StopRequested,
    StreamLost,
)
from atoll.control.membership.messages import (
    COMPLETE,
    CoordinatorMessage,
    Heartbeat,
    NotLeader,
    PeerId,
    Refused,
    Register,
    Welcome,
)
from atoll.control.monitoring.overview import Overview
from atoll.control.monitoring.routes import coordinator_routes
from atoll.control.monitoring.web import WebServer
from atoll.control.pb import control_pb2 as pb
from atoll.control.pb.control_pb2_grpc import handlers_of
from atoll.control.rpc.channel import SERVER_OPTIONS, SERVICE, wait_for_call_tasks
from atoll.control.rpc.convert_health import add_health
from atoll.control.rpc.convert_status import job_event_to_pb, status_to_pb
from atoll.control.rpc.coordinator_metrics import CoordinatorMetrics
from atoll.control.rpc.deputies import deputies_of
from atoll.control.rpc.diagnosis import Diagnosis
from atoll.control.rpc.dialogue import answering
from atoll.control.rpc.differences import Encoder
from atoll.control.rpc.fields import MalformedMessage, encode
from atoll.control.rpc.followers import Followers
from atoll.control.rpc.gate import Caller
from atoll.control.rpc.host_relay import HostRelay
from atoll.control.rpc.island_clocks import IslandClocks
from atoll.control.rpc.leader_loop import LeaderLoop
from atoll.control.rpc.leaders_pages import LeadersPages
from atoll.control.rpc.operators import Operators
from atoll.control.rpc.peer_stream import PeerStream, parse, sent_s, write
from atoll.control.rpc.server_options import ServerOptions
from atoll.control.rpc.term import ServerAction, Term
from atoll.control.rpc.trust_calls import AccessControl, standby_message
from atoll.control.rpc.whereabouts import is_own_address, watch_for_failure
from atoll.control.trust import clocks
from atoll.control.trust.exposure import ANY_HOST, is_loopback
from atoll.control.trust.names import INSIDERS, Role
from atoll.errors import ConfigError
from atoll.system.config import format_address, parse_address
from atoll.system.pace import RateLimit
from atoll.system.tasks import running

logger = logging.getLogger(__name__)

OBSERVE_S = 0.1
"""The shortest pause between two periodic refreshes of the metrics and the status page."""
_PAUSE_PER_REFRESH = 50
"""A refresh is slow with thousands of peers. Pausing this many times as long limits it to 2% of
the time."""
KEEP_S = 10.0
"""Interval at which the status page's history is saved."""
CLOCK_STEP_S = 5.0
"""If the time of day departs this far from the monotonic clock, somebody has set it."""
FLUSH_S = 2.0
"""The final message gets this long to reach a peer whose stream is being closed."""
ANOTHER_JOB = "another job of this name has begun at this address"


class CoordinatorServer:
    """A coordinator that runs in the caller's event loop, from `start()` to `stop()`."""

    def __init__(self, options: ServerOptions) -> None:
        self._options = options
        self._store = options.store
        self._leader_loop = LeaderLoop(
            self._machine_options,
            options.store,
            act=self._act,
            after=self._after_event,
            began=self._begin_term,
            ended=self._redirect_all,
        )
        self._address = ""
        """The address that others dial. `start` sets it."""
        self.metrics = CoordinatorMetrics(options.coordinator.job)
        self._access = AccessControl(
            options,
            term=lambda: self._term,
            leader=self._store.leader,
            on_refused=self.metrics.refused,
            on_removed=lambda island: self._overview.health.dismiss(island),
        )
        self._overview = Overview(
            options.coordinator.job,
            expiries=self._access.expiries,
            signs=options.authority is not None,
            on_verdict=self.metrics.observe_verdict,
        )
        self._deputies = deputies_of(options, self._access)
        routes = coordinator_routes(self._overview.board, self.metrics.registry, options.identity)
        self._pages = LeadersPages(
            routes, self._access, options.identity, self._deputies.way_to_leader
        )
        self.web = WebServer(self._pages.routes)
        self._operators = Operators(self._access, self._overview.health, options)
        self.relay = HostRelay(options.coordinator.job, options.relay, options.identity)
        if self._access.gate is not None:
            self._access.gate.relay = self.relay.local_address
        self._diagnosis = Diagnosis(self._access, self.relay, self._overview.health)
        self._followers = Followers(self._access, self.relay)
        self._streams: dict[int, PeerStream] = {}
        """The open streams, by the number under which the machine knows them."""
        self._island_clocks = IslandClocks()
        """Estimates how far each island's time of day is from this coordinator's."""
        self._stream_numbers = itertools.count(1)
        self._encoder = Encoder()
        self._round_log_limit = RateLimit.of_lines()
        """Keeps short rounds from flooding the log."""
        self._new_event = asyncio.Event()
        """`Watch` calls wait for this. `_wake_watchers` sets it and replaces it by a new one."""
        self._is_status_stale = False
        """Whether the machine has published a job event while it handled its current input."""
        self._history_term: Term | None = None
        """The term in which the saved history was last loaded."""
        self._has_stopped = asyncio.Event()
        self._all_peers_gone = asyncio.Event()
        """It is set once the job has been stopped and the last stream has ended."""
        self._started_s = time.monotonic()
        self._unix_minus_monotonic_s = time.time() - self._started_s
        """Adding this to one of the machine's times, which are monotonic, gives Unix time."""
        self._server: Any = None
        """The gRPC server, between `start` and `stop`."""
        self._tasks: list[asyncio.Task[None]] = []
        """The tasks that `stop` cancels. The first runs the leader loop."""

    @property
    def _term(self) -> Term | None:
        """The current term, or None on a standby. It may change at every `await`."""
        return self._leader_loop.term

    @property
    def machine(self) -> CoordinatorMachine:
        """The state machine, for queries; only this server may feed it. Raises RuntimeError on a
        standby."""
        if self._term is None:
            raise RuntimeError("this coordinator does not lead")
        return self._term.machine

    def _machine_options(self) -> CoordinatorOptions:
        options = self._deputies.term_options()
        return replace(options, host_relays=self._options.relay is not None)

    async def start(self) -> int:
        """Starts listening and returns the port. With an unshared store, also waits to lead.

        Raises ConfigError if the address cannot be used, or if an unshared store cannot be read or
        belongs to another job.
        """
        try:
            host, port = parse_address(self._options.listen)
        except ValueError as error:
            raise ConfigError(f"listen address {self._options.listen!r}: {error}") from None
        self._check_advertised(host)
        if self._options.metrics_port is not None:
            http_host = self._options.metrics_host
            http_port = self.serve_http(self._options.metrics_port, http_host)
            scheme = "http" if is_loopback(http_host) else "https"
            logger.info("page and metrics: %s://%s/", scheme, format_address(http_host, http_port))
        server = grpc.aio.server(options=SERVER_OPTIONS)
        server.add_generic_rpc_handlers((self._handlers(),))
        bound_port = await self._listen(server, host, port)
        if self._access.gate is None and is_loopback(host) and not self._options.insecure:
            self._access.private_at = host, bound_port
        await server.start()
        self._server = server
        shown_host = socket.gethostname() if host in ANY_HOST else host
        self._address = self._options.advertise or format_address(shown_host, bound_port)
        leading = asyncio.create_task(self._leader_loop.run(self._address), name="atoll-lead")
        renewing = asyncio.create_task(self._access.certificates.keep_renewed(self._store.leader))
        refreshing = asyncio.create_task(self._keep_status_fresh())
        duties = map(asyncio.create_task, self._deputies.duties(bound_port))
        self._tasks = [leading, refreshing, renewing, *duties]
        try:
            self.relay.plan(host, bound_port)
        except ConfigError:
            await self.stop(hand_over=True)
            raise
        if not self._store.shared:
            await self.wait_to_lead()
        return bound_port

    async def wait_to_lead(self) -> None:
        """Waits until this coordinator has led. If the leader loop fails first, it stops the server
        and raises that error."""
        leading = self._tasks[0]
        async with running(self._leader_loop.first.wait()) as (first_term,):
            await asyncio.wait([first_term, leading], return_when=asyncio.FIRST_COMPLETED)
        if leading.done():
            await self.stop()
            leading.result()

    def serve_http(self, port: int, host: str) -> int:
        """Serves metrics, service discovery and the status page, and returns the port.

        Raises ConfigError if the address cannot be used.
        """
        return self.web.listen(host, port, self._options.identity, self._access.admits)

    async def _listen(self, server: Any, host: str, port: int) -> int:
        """Binds the job's address and returns its port. Raises ConfigError.

        With certificates, the *gate* listens there. It handles TLS, and forwards to gRPC.
        """
        gate = self._access.gate
        try:
            if gate is None:
                bound_port: int = server.add_insecure_port(format_address(host, port))
            else:
                server.add_insecure_port(gate.target)
                bound_port = await gate.start(host, port)
        except (RuntimeError, OSError):
            bound_port = 0
        if not bound_port:
            self._close_http()
            raise ConfigError(
                f"cannot listen on {format_address(host, port)}: the port is in use, or the "
                "address is not this machine's; choose another with --listen"
            )
        return bound_port

    async def stop(
        self, message: str = "the coordinator stops", *, hand_over: bool = False
    ) -> None:
        """Asks every peer to leave and shuts down within a few seconds. Idempotent.

        With `hand_over` the peers stay, and the job continues under the next leader.
        """
        if self._server is None:
            return
        server = self._server
        self._server = None  # A second call returns at once, even while this one waits.
        if self._term is not None and not hand_over:
            self._term.post(StopRequested(message=message))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_S):
                    await self._all_peers_gone.wait()
            await self._followers.wait_for_publishers()
            self._refresh_status()  # The page shows how the job ended.
        if self._term is not None and self._term is self._history_term:
            await self._store.keep(self._overview.saved())
        self._has_stopped.set()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.relay.close()
        self._wake_watchers()
        # These end their calls, which gRPC would otherwise cancel and log as errors.
        self._operators.turn_away()
        self._followers.turn_away()
        self._deputies.close()
        self._overview.board.close()
        await server.stop(grace=2.0)
        await wait_for_call_tasks()
        if self._access.gate is not None:
            await self._access.gate.close()
        self._close_http()
        await self._store.close()

    def _close_http(self) -> None:
        self._overview.board.close()
        self.web.close()

    async def wait_stopped(self) -> None:
        """Returns when an operator has stopped the job and all peers have gone. Raises ConfigError
        when the store cannot be used."""
        leading = self._tasks[0]
        async with running(self._all_peers_gone.wait()) as (all_gone,):
            await asyncio.wait([all_gone, leading], return_when=asyncio.FIRST_COMPLETED)
            if leading.done():
                leading.result()  # This raises the leader loop's error.

    # --- leading, or standing by ------------------------------------------------------------------

    def _redirect_all(self) -> None:
        """Sends NotLeader to every connected peer and closes its stream."""
        self._operators.turn_away()
        self._followers.turn_away()
        for stream in self._streams.values():
            stream.put(self._encode_redirect())
            self._close_stream(stream.number)
        self._wake_watchers()

    def _encode_redirect(self) -> bytes:
        """Returns a NotLeader message, which names the leader if that is known."""
        leader = self._store.leader()
        if leader == self._address:
            leader = ""  # The store's answer is stale: this coordinator has just lost the lead.
        return self._encoder.encode(NotLeader(leader=leader, message=standby_message(leader)))

    def _check_advertised(self, host: str) -> None:
        """Raises ConfigError if the advertised address is malformed, or is needed and missing."""
        advertised = self._options.advertise
        if advertised:
            try:
                parse_address(advertised)
            except ValueError as error:
                raise ConfigError(f"advertised address {advertised!r}: {error}") from None
        elif self._store.shared and not self._options.deputyship and host in ANY_HOST:
            raise ConfigError(
                f"the coordinator listens on {host}, which others cannot dial; advertise an "
                f"address, for example --advertise {socket.gethostname()}:PORT"
            )

    # --- the machine's actions and status ---------------------------------------------------------

    def _act(self, action: ServerAction) -> None:
        """Performs one of the machine's actions."""
        match action:
            case Send(stream=number, message=message):
                self._send(number, self._amended(message))
            case Close(stream=number):
                self._close_stream(number)
            case Publish(event=job_event):
                self._publish(job_event)
            case _:
                assert_never(action)

    def _amended(self, message: CoordinatorMessage) -> CoordinatorMessage:
        """Corrects a message of the machine by what only this server knows."""
        if isinstance(message, Refused) and message.message == COMPLETE and not message.last_round:
            # The job is not complete for good while a script that has finished a training runs on.
            islands = self._overview.health.still_running
            if islands:
                text = f"the script of {islands[0]} has ended a training, and may begin another"
                return Refused(message=text, retry=True, training=1)
        if isinstance(message, Heartbeat):
            has_followers = bool(self._followers)
            if has_followers:
                return replace(message, followed=True)
        return message

    def _publish(self, event: JobEvent) -> None:
        """Passes a job event to the log, the metrics, the status page and the `Watch` calls."""
        if event.kind != "round" or self._round_log_limit.admits(event.at_s):
            logger.info("%s", event.message)
        self.metrics.observe_event(event)
        self._overview.record_event(event, event.at_s + self._unix_minus_monotonic_s)
        self._is_status_stale = True
        self._wake_watchers()

    def _after_event(self) -> None:
        """Runs when the machine has handled an input, and all its actions are performed."""
        if self._is_status_stale:
            self._is_status_stale = False
            self._refresh_status()
        if self._term is not None:
            self._operators.rollbacks.watch(self._term)
        if self._term is not None and self._term.machine.stopping and not self._streams:
            self._all_peers_gone.set()

    def _wake_watchers(self) -> None:
        self._new_event.set()
        self._new_event = asyncio.Event()

    def _send(self, number: int, message: CoordinatorMessage) -> None:
        """Queues a message on a stream, unless that has ended."""
        stream = self._streams.get(number)
        if stream is None:
            return
        if isinstance(message, Heartbeat) and stream.told != self._deputies.coordinators:
            stream.told = self._deputies.coordinators
            message = replace(message, coordinators=stream.told)
        data = stream.outgoing.encode(message)
        if isinstance(message, Welcome):
            # This adds the time of day, because protobuf parses concatenated messages as one.
            data += pb.CoordinatorMessage(unix_s=time.time()).SerializeToString()
        stream.put(data)

    def _close_stream(self, number: int) -> None:
        """Ends a stream after its queued messages, or after `FLUSH_S` if they are not read."""
        stream = self._streams.get(number)
        if stream is not None:
            stream.put(None)
            asyncio.get_running_loop().call_later(FLUSH_S, stream.stuck.set)

    async def _keep_status_fresh(self) -> None:
        """Periodically refreshes metrics and the status page, and saves the page's history."""
        next_save_s = 0.0
        while True:
            self._leader_loop.observe()
            is_new_term = self._term is not None and self._term is not self._history_term
            if is_new_term:  # It goes on with the history that an earlier leader has saved.
                term = self._term
                self._overview.restore(await self._store.kept())
                self._history_term = term
                next_save_s = time.monotonic() + KEEP_S
            cpu_before_s = time.process_time()
            self._refresh_status()
            is_due = time.monotonic() > next_save_s or self._overview.has_news
            if self._term is not None and is_due:
                next_save_s = time.monotonic() + KEEP_S
                await self._store.keep(self._overview.saved())
            cpu_s = time.process_time() - cpu_before_s
            await asyncio.sleep(max(OBSERVE_S, _PAUSE_PER_REFRESH * cpu_s))

    def _refresh_status(self) -> None:
        """Gives the job's present status to the relay, the metrics and the status page."""
        self._follow_clock_step()
        status = None if self._term is None else self._observe_term(self._term)
        self.relay.observe(self._term, status)
        self.metrics.links.observe(self._overview.health.links.links.values() if status else ())
        self.metrics.observe_relay(self.relay.status())
        self.metrics.observe(status, len(self._streams), self._leader_loop.changes)
        self._overview.observe(
            status,
            leader=self._store.leader(),
            uptime_s=time.monotonic() - self._started_s,
            unix_s=time.time(),
        )

    def _follow_clock_step(self) -> None:
        """Corrects the conversion to Unix time if somebody has set this machine's clock."""
        step_s = time.time() - time.monotonic() - self._unix_minus_monotonic_s
        if abs(step_s) > CLOCK_STEP_S:
            self._unix_minus_monotonic_s += step_s
            self._overview.health.on_clock_set(step_s)

    def _observe_term(self, term: Term) -> JobStatus:
        """Does the leader's part of a refresh, and returns the machine's status."""
        machine = term.machine
        health = self._overview.health

        # The machine names wrong clocks and expired certificates as the cause of failing links.
        clock_offsets = self._island_clocks.offsets()
        health.clocks = clock_offsets
        harmful = self._harmful_clocks(clock_offsets)
        machine.note_expired(self._access.expired(), tuple(harmful.values()))
        status = machine.status(time.monotonic())

        # The figures are the measured bandwidths and round trips of the links between islands.
        version, figures = machine.figures()
        health.probed.observe(figures, version)
        _, is_measuring = machine.measuring()
        health.is_probing = is_measuring
        health.caps = machine.caps()
        if health.take_probe(time.time()):
            term.post(MeasureRequested())

        health.succession = self._deputies.observe(status)
        self._operators.drain_slow(term, status)
        known, scripts_run = self._deputies.coordinators, bool(health.still_running)
        self._followers.observe(term, status, known, scripts_run=scripts_run)
        self._overview.board.followers_validate(self._followers.validation_loss())
        return status

    def _begin_term(self, term: Term) -> None:
        self.metrics.begin_term()
        self._overview.board.begin_term()
        self._deputies.begin_term(term)
        if is_loopback(parse_address(self._options.listen)[0]):  # All peers ran on this machine.
            for peer in term.machine.status(time.monotonic()).peers:
                self._watch_for_failure(term, peer.info.id)

    # --- calls ------------------------------------------------------------------------------------

    def _handlers(self) -> Any:
        """Returns the gRPC handler that maps each call of the service to its method."""
        operators = self._operators
        diagnosis = self._diagnosis
        access = self._access
        handlers = handlers_of(
            {
                "Status": self._serve_status,
                "Poll": answering(self._serve_status, self._has_stopped),
                "Watch": self._serve_watch,
                "Stop": operators.stop,
                "Drain": operators.drain,
                "Kill": operators.kill,
                "Steer": operators.steer,
                "Supervise": operators.supervise,
                "Logs": operators.logs,
                "ShowLinks": diagnosis.show_links,
                "Echo": diagnosis.echo,
                "DialBack": diagnosis.dial_back,
                "Enroll": access.enroll,
                "Renew": access.renew,
                "Revoke": access.revoke,
                "Follow": self._followers.follow,
                "Show": self._pages.show,
                **self._deputies.handlers(self._has_stopped),
            }
        )
        # Attach parses its own messages, so that malformed ones can be reported and counted.
        handlers["Attach"] = grpc.stream_stream_rpc_method_handler(self._serve_attach)
        return grpc.method_handlers_generic_handler(SERVICE, handlers)

    async def _serve_attach(self, _requests: Any, context: Any) -> None:
        """Serves one peer's stream until either side ends it, or the peer stops reading."""
        if refusal := self._access.refuses_user(context):  # A peer would retry an aborted call.
            await context.write(self._encoder.encode(Refused(message=refusal)))
            return
        await self._access.require(context, Role.ISLAND)
        if self._term is None:
            await context.write(self._encode_redirect())
            return
        stream = PeerStream(next(self._stream_numbers), self._term, self._encoder)
        self._streams[stream.number] = stream
        is_on_machine = is_own_address(self._access.caller_host(context))
        reading = self._read(stream, context, is_on_machine)
        writing = write(stream, context)
        problem: MalformedMessage | None = None
        async with running(reading, writing, stream.stuck.wait()) as tasks:
            reader, _, stuck = tasks
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                read_error = reader.exception() if reader in done else None
                if isinstance(read_error, MalformedMessage):
                    problem = read_error
                elif stuck in done:
                    logger.warning("closed the connection of a process that had stopped reading")
            finally:
                # Report the loss before any await, where gRPC may cancel this call. A machine that
                # missed the loss would trust this dead peer's reports over a living one's.
                self._report_lost_stream(stream, is_on_machine)
        if problem is not None:
            self.metrics.malformed.inc()
            logger.warning("stream %d: %s", stream.number, problem)
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(problem))

    def _report_lost_stream(self, stream: PeerStream, is_on_machine: bool) -> None:
        """Forgets a stream that has ended, and tells the state machine."""
        self._streams.pop(stream.number, None)
        self._island_clocks.forget(stream.number)
        stream.term.post(StreamLost(stream=stream.number))
        if is_on_machine and not self._has_stopped.is_set():
            self._watch_for_failure(stream.term, stream.peer)

    def _watch_for_failure(self, term: Term, peer: PeerId) -> None:
        """Finds out whether an absent process on this host is dead or frozen."""
        watch = asyncio.create_task(watch_for_failure(term, peer))
        self._tasks.append(watch)
        watch.add_done_callback(self._tasks.remove)

    async def _read(self, stream: PeerStream, context: Any, is_on_machine: bool) -> None:
        """Passes each batch of a stream's messages to the state machine. Raises MalformedMessage.

        It refuses a peer whose certificate does not allow the island that it registers as, and a
        joiner whose clock is too wrong. `is_on_machine` says that the peer runs on this host.
        """
        caller = self._access.caller(context)
        is_local = False  # Whether the peer would get through while this host's network is down.
        while True:
            data = await context.read()
            if not isinstance(data, bytes):
                return  # The peer has ended the stream.
            messages = parse(data)
            islands = {message.island for message in messages if isinstance(message, Register)}
            refusal = self._check_island_names(caller, islands)
            first, *also = messages
            if isinstance(first, Register) and first.lineage not in ("", self._deputies.lineage):
                await self._turn_away(stream, NotLeader(leader="", message=ANOTHER_JOB))
            if isinstance(first, Register) and not refusal:
                stream.island = first.island
                stream.caller = caller
            if isinstance(first, Register | Heartbeat):
                self._island_clocks.heard(
                    stream.number, stream.island, sent_s=sent_s(data), now_s=time.time()
                )
            is_joiner = isinstance(first, Register) and not first.installed_epoch
            if is_joiner and not refusal:
                refusal = self._shut_out_clocks(stream)
            if refusal:
                await self._turn_away(stream, Refused(message=refusal))
            if isinstance(first, Register):
                stream.peer = first.peer
                is_local = self._options.is_local(islands, is_on_machine=is_on_machine)
            await stream.term.handled(
                Received(stream=stream.number, message=first, also=tuple(also), is_local=is_local)
            )

    def _check_island_names(self, caller: Caller | None, islands: Iterable[str]) -> str:
        """Returns why the caller may not register as one of these islands, or ""."""
        for island in islands:
            refusal = self._access.refuses_island(caller, island)
            if refusal:
                return refusal
        return ""

    async def _turn_away(self, stream: PeerStream, answer: Refused | NotLeader) -> None:
        """Sends a refusal and closes the stream. It never returns, because the end of the reader
        would cancel the writer. `_serve_attach` cancels it once the refusal has been sent."""
        stream.put(self._encoder.encode(answer))
        self._close_stream(stream.number)
        await asyncio.Event().wait()

    def _harmful_clocks(self, offsets: Mapping[str, float]) -> dict[str, str]:
        """Returns the islands whose clocks are so wrong that they reject another island's valid
        certificate, each with a text that says so. `offsets` are the clocks' errors by island."""
        if not offsets:
            return {}
        callers = {
            stream.island: stream.caller for stream in self._streams.values() if stream.caller
        }
        validity = self._access.certificates.validity(callers)
        return clocks.harmful_clocks(offsets, validity, time.time())

    def _shut_out_clocks(self, joiner: PeerStream) -> str:
        """Returns why a joiner's own clock keeps it out, or "".

        If its clock does no harm, the registered islands with harmful clocks are restarted, since
        they would keep the joiner out. An island that alone holds the model is spared.
        """
        harmful = self._harmful_clocks(self._island_clocks.offsets())
        if joiner.island in harmful:
            logger.warning("refused an island: %s", harmful[joiner.island])
            return harmful[joiner.island]
        machine = joiner.term.machine
        for island in harmful.keys() & machine.islands:
            if not machine.holds_alone(island):
                joiner.term.post(
                    KillRequested(island=island, message=harmful[island], restart=True)
                )
        return ""

    async def _serve_status(self, request: pb.StatusRequest, context: Any) -> pb.StatusReply:
        """Returns the job's status. A standby answers too, but knows nothing of the members."""
        await self._access.require(context, *INSIDERS)
        now_s = time.monotonic()
        if self._term is not None:
            status = self._term.machine.status(now_s)
            reply = status_to_pb(status, uptime_s=now_s - self._started_s, now_s=now_s)
            reply.last_event = self._term.machine.last_event
            reply.training = self._term.machine.training
            if status.complete:  # The launchers' exit codes depend on the last rounds.
                self._overview.health.observe(status, time.time())
            add_health(reply, self._overview.health, is_brief=request.is_brief)
        else:
            reply = pb.StatusReply(
                job=self._options.coordinator.job, uptime_s=now_s - self._started_s
            )
        reply.host_relay.CopyFrom(self.relay.status())
        reply.followers.extend(self._followers.seen.values())
        reply.standby = self._term is None
        reply.unix_s = time.time()
        reply.leader = self._store.leader()
        reply.leader_changes = self._leader_loop.changes
        reply.store = self._store.where
        reply.run = self._deputies.run
        reply.lineage = self._deputies.lineage
        reply.coordinators.CopyFrom(encode(pb.Coordinators, self._deputies.coordinators))
        reply.dependence = self._deputies.dependence
        return reply

    async def _serve_watch(
        self, request: pb.WatchRequest, context: Any
    ) -> AsyncIterator[pb.JobEvent]:
        """Streams the job's events after number `request.after`, for as long as this term lasts."""
        term = await self._access.term_for(context, *INSIDERS)
        last_sent = request.after
        while not self._has_stopped.is_set() and self._term is term:
            new_event = self._new_event  # Taken first, so that no event during a yield is missed.
            for event in term.machine.events(last_sent):
                yield job_event_to_pb(event, self._unix_minus_monotonic_s)
                last_sent = event.number
            await new_event.wait()
        if not self._has_stopped.is_set():
            await self._access.leading(context)  # On a standby, this redirects the caller.
