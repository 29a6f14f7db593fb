"""Operators' calls, such as Stop, Drain, Kill and Logs. See docs/operate/deploying.md.

Logs stay on the launchers' machines. Each launcher holds a `Supervise` stream open, and sends log
lines only when the coordinator requests them on it.

Thread: the coordinator's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, field
from typing import Any

import grpc

from atoll.control.membership.absences import REMOVED
from atoll.control.membership.events import (
    DrainRequested,
    JobStatus,
    KillRequested,
    LauncherHeard,
    StopRequested,
)
from atoll.control.monitoring.facts import SupervisedIsland
from atoll.control.monitoring.health import Health
from atoll.control.pb import control_pb2 as pb
from atoll.control.rpc.convert_health import MAX_TROUBLES, supervised_from_pb
from atoll.control.rpc.fields import MalformedMessage
from atoll.control.rpc.rollback_call import Rollbacks
from atoll.control.rpc.server_options import ServerOptions
from atoll.control.rpc.steer_call import steer
from atoll.control.rpc.term import Term
from atoll.control.rpc.trust_calls import AccessControl
from atoll.control.rpc.whereabouts import is_own_address
from atoll.control.trust.names import Role
from atoll.errors import MisuseError
from atoll.system.config import did_you_mean
from atoll.system.tasks import running

_GONE = "{} had already left; the job no longer waits for it, and it is not restarted"
_READMITTED = "{} may join again; `atoll up` starts it, or else start it on its machine"

MAX_LAUNCHERS = 4096
MAX_ISLANDS = 1024
"""One launcher may report at most this many islands."""
MAX_TROUBLE = 300
"""Maximum length of a launcher's report of a problem with its machine, in characters."""
MAX_WAITING = 1000
"""Log parts queued for a slow reader. Further parts are dropped."""
LOG_TIMEOUT_S = 10.0
"""How long to wait for a launcher's log lines, unless the reader follows the log."""


@dataclass(eq=False, slots=True)
class _Launcher:
    islands: frozenset[str]
    stored: int = 0
    is_local: bool = False
    troubles: tuple[str, ...] = ()
    """Problems that the launcher has reported with its machine."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    commands: asyncio.Queue[pb.LauncherCommand] = field(default_factory=asyncio.Queue)
    loaded_bytes: dict[str, int] = field(default_factory=dict)

    def loading(self, news: pb.LauncherNews) -> frozenset[str]:
        """Returns the islands that have come further than ever, as no crash loop does."""
        before, now = self.loaded_bytes, news.loaded_bytes
        self.loaded_bytes = {n: max(now[n], before.get(n, 0)) for n in self.islands if n in now}
        return frozenset(n for n, most in self.loaded_bytes.items() if most > before.get(n, 0))


@dataclass(eq=False, slots=True)
class _LogRead:
    """A Logs call in progress, and the launchers that have not finished answering it."""

    launchers: set[_Launcher]
    parts: asyncio.Queue[tuple[_Launcher, pb.LogPart]]
    ended: set[_Launcher] = field(default_factory=set)


class Operators:
    """Handlers of the Stop, Drain, Kill, Steer, Supervise and Logs calls."""

    def __init__(self, trust: AccessControl, health: Health, options: ServerOptions) -> None:
        """Launchers' reports go to `health`."""
        self._trust = trust
        self._health = health
        self._options = options
        self.rollbacks = Rollbacks(health, self._restart_all)
        self._launchers: set[_Launcher] = set()
        self._log_reads: dict[int, _LogRead] = {}
        self._numbers = itertools.count(1)
        self._drains_slow = False  # since any launcher has asked for it

    def turn_away(self) -> None:
        """Ends all Supervise streams, so that the launchers look for the new leader."""
        for launcher in self._launchers:
            launcher.ended.set()

    async def steer(self, request: pb.SteerRequest, context: Any) -> pb.SteerReply:
        return await steer(self._trust, self.rollbacks, request, context)

    async def stop(self, request: pb.StopRequest, context: Any) -> pb.StopReply:
        """Stops the job, and replies once the state machine has handled that."""
        term = await self._trust.term_for(context, Role.OPERATOR, Role.COORDINATOR, Role.DEPUTY)
        if request.HasField("blamed") and not term.machine.stopping:
            with contextlib.suppress(MalformedMessage):  # Only displays use it.
                self._health.blame(supervised_from_pb(request.blamed))
        await term.handled(StopRequested(message=request.message))
        return pb.StopReply()

    async def drain(self, request: pb.DrainRequest, context: Any) -> pb.DrainReply:
        term = await self._trust.term_for(context, Role.OPERATOR, Role.COORDINATOR)
        if request.island not in term.machine.islands and await self._dismiss(request.island, term):
            return pb.DrainReply(message=_GONE.format(request.island))
        await _require_island(request.island, term.machine.islands, context)
        why = request.message or "an operator has asked for it"
        await term.handled(DrainRequested(island=request.island, message=why))
        return pb.DrainReply()

    def drain_slow(self, term: Term, status: JobStatus) -> None:
        """Follows the verdict's advice on slow links, if a launcher has `--drain-slow`. To end the
        island's round first would take one more of the exchanges that it is drained for."""
        if not self._drains_slow:
            return
        present = {peer.info.island for peer in status.peers if peer.state == "member"}
        hosts = {name for name in present if term.machine.holds_alone(name)}
        hosts |= {name for one in self._launchers if one.is_local for name in one.islands}
        for island, why in self._health.islands_to_drain(hosts | self._options.own_islands).items():
            self._health.dismiss(island)
            term.post(DrainRequested(island=island, message=why, at_once=True))

    async def kill(self, request: pb.KillRequest, context: Any) -> pb.KillReply:
        term = await self._trust.term_for(context, Role.OPERATOR, Role.COORDINATOR)
        name, is_registered = request.island, request.island in term.machine.islands
        if request.is_earlier:
            await term.handled(KillRequested(island=name, message=request.message, is_earlier=True))
            return pb.KillReply()
        if request.restart:
            if not (is_registered or self._launchers_of(name)):
                if name in term.machine.removed:
                    await term.handled(KillRequested(island=name, message="", restart=True))
                    return pb.KillReply(message=_READMITTED.format(name))
                await _require_island(name, term.machine.islands, context)
        elif not is_registered and await self._dismiss(request.island, term):
            return pb.KillReply(message=_GONE.format(request.island))
        else:
            await _require_island(request.island, term.machine.islands, context)
        if is_registered and not request.anyway and term.machine.holds_alone(request.island):
            await context.abort(
                grpc.StatusCode.ABORTED,
                f"{request.island} alone has the job's model: without it the job goes back to its "
                "last checkpoint, or starts from scratch",
            )
        action = "has removed it"
        if request.restart:
            await self._restart(request.island, context)
            action = "has restarted it"
        await term.handled(
            KillRequested(
                island=request.island,
                message=request.message or f"an operator {action}",
                restart=request.restart,
                is_heard=self._is_local(name),
            )
        )
        return pb.KillReply()

    async def _restart(self, island: str, context: Any) -> None:
        launchers = self._launchers_of(island)
        if not launchers:
            await context.abort(
                grpc.StatusCode.FAILED_PRECONDITION,
                f"no launcher (atoll run) of {island} is connected that could start it again; end "
                "and start it on its own machine, or let the others go on without it: atoll kill",
            )
        for launcher in launchers:
            launcher.commands.put_nowait(pb.LauncherCommand(restart=island))

    def _restart_all(self, islands: Collection[str]) -> None:
        if alone := sorted(island for island in islands if not self._launchers_of(island)):
            raise MisuseError(
                f"no launcher (atoll run) is connected that could restart {alone[0]}; stop the "
                "job, then: atoll rollback URL"
            )
        for island in islands:
            for launcher in self._launchers_of(island):
                launcher.commands.put_nowait(pb.LauncherCommand(roll_back=island))

    def _launchers_of(self, island: str) -> list[_Launcher]:
        return [launcher for launcher in self._launchers if island in launcher.islands]

    def _is_local(self, island: str) -> bool:
        return any(launcher.is_local for launcher in self._launchers_of(island))

    async def _dismiss(self, island: str, term: Term) -> bool:
        """Keeps a departed island from restarting or coming back. Returns whether it was known."""
        known = self._health.dismiss(island) or island in term.machine.seen_islands
        why, is_heard = REMOVED.format(island), self._is_local(island)
        await term.handled(KillRequested(island=island, message=why, is_heard=is_heard))
        for launcher in self._launchers_of(island):
            launcher.commands.put_nowait(pb.LauncherCommand(dismiss=island))
        return known

    # --- logs -------------------------------------------------------------------------------------

    async def supervise(self, _requests: Any, context: Any) -> None:
        term = await self._trust.term_for(context, Role.ISLAND, Role.COORDINATOR, Role.OPERATOR)
        launcher = await self._accept_launcher(context)
        self._launchers.add(launcher)
        reader = self._read_launcher(launcher, term, context)
        writer = _write_commands(launcher, context)
        async with running(reader, writer, launcher.ended.wait()) as tasks:
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                self._launchers.discard(launcher)
                self._health.launcher_lost(launcher.islands)
                self._publish_troubles()
                for log_read in self._log_reads.values():
                    _enqueue_part(log_read, launcher, pb.LogPart(end=True))

    async def _accept_launcher(self, context: Any) -> _Launcher:
        """Reads a launcher's first message and checks that it may speak for the islands named."""
        first = await context.read()
        names = first.islands.names if isinstance(first, pb.LauncherMessage) else []
        if not 0 < len(names) <= MAX_ISLANDS or len(self._launchers) >= MAX_LAUNCHERS:
            await context.abort(
                grpc.StatusCode.INVALID_ARGUMENT, "a launcher first names its islands"
            )
        caller = self._trust.caller(context)
        if caller is not None and caller.is_a(Role.ISLAND):
            refusals = filter(None, (self._trust.refuses_island(caller, name) for name in names))
            if refusal := next(refusals, ""):
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, refusal)
        self._drains_slow |= first.islands.drains_slow
        return _Launcher(islands=frozenset(names), stored=first.islands.stored)

    async def _read_launcher(self, launcher: _Launcher, term: Term, context: Any) -> None:
        is_on_machine = is_own_address(self._trust.caller_host(context))
        is_local = self._options.is_local(launcher.islands, is_on_machine=is_on_machine)
        launcher.is_local = is_local
        first = LauncherHeard(is_local=is_local, islands=launcher.islands, stored=launcher.stored)
        term.post(first)
        while isinstance(message := await context.read(), pb.LauncherMessage):
            loading = launcher.loading(message.news) if message.HasField("news") else frozenset()
            ended = {one.island for one in message.news.islands if one.state in ("failed", "lost")}
            given_up = self._options.own_islands & launcher.islands & ended
            term.post(LauncherHeard(is_local=is_local, loading=loading, given_up=given_up))
            if message.HasField("news"):
                self._record_news(launcher, message.news)
                continue
            log_read = self._log_reads.get(message.part.request)
            if log_read is not None and launcher in log_read.launchers:
                _enqueue_part(log_read, launcher, message.part)

    def _record_news(self, launcher: _Launcher, news: pb.LauncherNews) -> None:
        """Records a launcher's report. A malformed one is ignored, as only displays use it."""
        with contextlib.suppress(MalformedMessage):
            reported = [supervised_from_pb(island) for island in news.islands]
            self._health.supervise(island for island in reported if island.name in launcher.islands)
        launcher.troubles = tuple(text[:MAX_TROUBLE] for text in news.troubles[:MAX_TROUBLES])
        self._publish_troubles()

    def _publish_troubles(self) -> None:
        texts = [text for launcher in self._launchers for text in launcher.troubles]
        self._health.set_troubles(texts, time.time())

    async def logs(self, request: pb.LogsRequest, context: Any) -> AsyncIterator[pb.LogLines]:
        term = await self._trust.term_for(context, Role.OPERATOR, Role.COORDINATOR)
        sources = {
            launcher
            for launcher in self._launchers
            if not request.island or request.island in launcher.islands
        }
        if not sources:
            registered = term.machine.islands
            known = registered | {name for launcher in self._launchers for name in launcher.islands}
            known = known.union(self._health.supervised)
            if request.island:
                await _require_island(request.island, known, context)
            gone = self._health.supervised.get(request.island)
            if gone is not None and gone.tail:
                yield _saved_tail(gone, request.lines)
                return
            where = f": {gone.log}" if gone is not None and gone.log else " on its own machine"
            await context.abort(
                grpc.StatusCode.FAILED_PRECONDITION,
                f"no launcher (atoll run) of it is connected; look for its log{where}",
            )
        number = next(self._numbers)
        log_read = _LogRead(launchers=set(sources), parts=asyncio.Queue())
        self._log_reads[number] = log_read
        try:
            for launcher in sources:
                read = pb.ReadLogs(request=number, what=request)
                launcher.commands.put_nowait(pb.LauncherCommand(read=read))
            async for lines in _stream_lines(log_read, None if request.follow else LOG_TIMEOUT_S):
                yield lines
        finally:
            del self._log_reads[number]
            for launcher in sources:
                ended = pb.LauncherCommand(end=pb.EndLogs(request=number))
                launcher.commands.put_nowait(ended)


def _saved_tail(island: SupervisedIsland, lines: int) -> pb.LogLines:
    """Returns the log tail that an island's launcher sent when the island ended."""
    where = f"(its launcher has ended; the whole log is {island.log})"
    return pb.LogLines(label=island.name, lines=[*island.tail[-max(1, lines) :], where])


async def _stream_lines(log_read: _LogRead, limit_s: float | None) -> AsyncIterator[pb.LogLines]:
    while log_read.launchers:
        try:
            launcher, part = await asyncio.wait_for(log_read.parts.get(), limit_s)
        except TimeoutError:
            return
        if part.lines.lines:
            yield part.lines
        if part.end:
            log_read.launchers.discard(launcher)


async def _write_commands(launcher: _Launcher, context: Any) -> None:
    while True:
        await context.write(await launcher.commands.get())


def _enqueue_part(log_read: _LogRead, launcher: _Launcher, part: pb.LogPart) -> None:
    # A launcher's first end marker always fits, so that the reader never waits for it in vain.
    is_first_end = part.end and launcher not in log_read.ended
    if is_first_end:
        log_read.ended.add(launcher)
    if is_first_end or log_read.parts.qsize() < MAX_WAITING:
        log_read.parts.put_nowait((launcher, part))


async def _require_island(island: str, known: frozenset[str], context: Any) -> None:
    """Aborts the call if the island is not among the `known` ones."""
    if island not in known:
        hint = f"{did_you_mean(island, known)}; there are: {', '.join(sorted(known)[:32])}"
        rest = hint if known else ": this job has none at the moment"
        await context.abort(grpc.StatusCode.NOT_FOUND, f"no island '{island}'{rest}")
