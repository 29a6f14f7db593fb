"""Starts the islands' processes, reads their output and reaps them, all on one event loop.

Each process leads its own session. Ctrl-C on the terminal therefore reaches only the launcher, and
any subprocesses of the script can be killed with it.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import termios
import time
import tty
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from atoll.session.exit_hook import ENDS_UNFINISHED, EXIT_NO_RESTART, EXIT_TERMINATED
from atoll.system.rotation import Log
from atoll_launcher.inside import bootstrap
from atoll_launcher.inside.inheritance import Inherited
from atoll_launcher.islands.processes.exits import Exit
from atoll_launcher.islands.processes.listener import OutputListener
from atoll_launcher.watch.plain import printable
from atoll_launcher.watch.traces import exit_message, parse_failure, starts_traceback

READ_BYTES = 65536
# Longer lines are truncated, since a script may never print a newline.
MAX_LINE_BYTES = 8192
# Enough to keep the user's frames, which come first in a traceback, before many library frames.
TAIL_LINES = 200
TRACEBACK_GRACE_S = 2.0
"""When an island fails, a process that is printing a traceback gets this long to finish it, because
its error may be the cause."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessPlan:
    """How to start one process of an island. `title` is the first line of its log.
    With two `listeners`, its output and its errors have a pipe each."""

    label: str
    env: Mapping[str, str]
    log: Path
    title: str
    folder: str | None = None
    inherited: Inherited = field(default_factory=Inherited)
    listeners: Sequence[OutputListener | None] = (None,)


@dataclass(slots=True, kw_only=True)
class _Stream:
    descriptor: int
    listener: OutputListener | None
    partial: bytes = b""


@dataclass(slots=True, kw_only=True)
class _Child:
    island: str
    plan: ProcessPlan
    process: subprocess.Popen[bytes]
    streams: list[_Stream]
    log: Log
    traceback_at_s: float | None = None
    """When its last traceback began. The process may have survived that error."""
    is_killed: bool = False
    tail: collections.deque[str] = field(
        default_factory=lambda: collections.deque(maxlen=TAIL_LINES)
    )


class Children:
    """All child processes of this launcher, by island name.

    The processes of an island end together: when one fails, the others are killed, unless the
    island is already terminating or `is_saving`. `on_line(label, text)` is called for each line of
    output, and `on_exit(exit)` once an island's last process has ended. Both run on the loop's
    thread.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_line: Callable[[str, str], None],
        on_exit: Callable[[Exit], None],
        is_saving: Callable[[str], bool] = lambda island: False,
    ) -> None:
        self._loop, self._is_saving = loop, is_saving
        self._on_line = on_line
        self._on_exit = on_exit
        self._running: dict[str, list[_Child]] = {}
        self._failed: dict[str, list[Exit]] = {}
        self._terminating: set[str] = set()  # islands that were sent SIGTERM
        self.troubles: frozenset[str] = frozenset()
        """Descriptions of this machine's current problems, such as a full disk."""
        loop.add_signal_handler(signal.SIGCHLD, self._reap)

    def start(
        self, island: str, command: Sequence[str], processes: Sequence[ProcessPlan]
    ) -> list[int]:
        """Starts `command` in each of an island's processes, and returns their pids."""
        self._failed.pop(island, None)
        self._terminating.discard(island)
        self._running[island] = [self._start(island, command, plan) for plan in processes]
        return self.pids(island)

    def _start(self, island: str, command: Sequence[str], plan: ProcessPlan) -> _Child:
        try:
            log = Log(plan.log)
        except OSError as error:
            self._record_log_error(plan.log, error)
            log = Log(Path(os.devnull))
        title = f"=== {time.strftime('%Y-%m-%d %H:%M:%S')} {plan.title}\n"
        self._write_log(log, plan.log, title.encode())
        command = [w.replace("${local_rank}", plan.env.get("LOCAL_RANK", "0")) for w in command]
        ours, theirs = zip(*map(_open_pipe, plan.listeners), strict=True)
        has_inherited = plan.inherited != Inherited()
        inherited = (
            {bootstrap.INHERITED: json.dumps(asdict(plan.inherited))} if has_inherited else {}
        )
        try:
            process = subprocess.Popen(
                [sys.executable, "-I", "-S", bootstrap.__file__, str(os.getpid()), *command],
                stdin=subprocess.DEVNULL,
                stdout=theirs[0],
                stderr=theirs[-1],
                pass_fds=plan.inherited.copies,
                env={**plan.env, **inherited},
                cwd=plan.folder,
                start_new_session=True,
            )
        finally:
            for descriptor in theirs:
                os.close(descriptor)
        child = _Child(island=island, plan=plan, process=process, streams=[], log=log)
        for descriptor, listener in zip(ours, plan.listeners, strict=True):
            os.set_blocking(descriptor, False)
            child.streams.append(stream := _Stream(descriptor=descriptor, listener=listener))
            self._loop.add_reader(descriptor, self._read, child, stream)
        return child

    def _write_log(self, log: Log, path: Path, data: bytes) -> None:
        """Writes to a log. Errors are only recorded: a full disk must not stop the training."""
        try:
            log.write(data)
        except OSError as error:
            self._record_log_error(path, error)
        else:
            self.troubles = frozenset()

    def _record_log_error(self, path: Path, error: OSError) -> None:
        self.troubles = frozenset({f"{path.parent} cannot take logs: {error.strerror}"})

    @property
    def running(self) -> set[str]:
        """The islands that have a running process."""
        return set(self._running)

    def pids(self, island: str) -> list[int]:
        return [child.process.pid for child in self._running.get(island, ())]

    def terminate(self, island: str) -> None:
        """Sends SIGTERM to an island's processes."""
        self._terminating.add(island)
        self._signal(island, signal.SIGTERM)

    def kill(self, island: str) -> None:
        """Sends SIGKILL to an island's processes and their subprocesses."""
        self._signal(island, signal.SIGKILL)

    def end(self, island: str) -> None:
        """Kills an island that has failed on another machine, letting local tracebacks finish."""
        if island in self._running:
            self._kill_remaining(island, self._running[island])

    def close(self) -> None:
        """Kills the remaining processes and waits for them."""
        for island, children in list(self._running.items()):
            self.kill(island)
            for child in children:
                os.waitid(os.P_PID, child.process.pid, os.WEXITED | os.WNOWAIT)
        self._reap()
        self._loop.remove_signal_handler(signal.SIGCHLD)

    def _signal(self, island: str, signum: signal.Signals) -> None:
        for child in self._running.get(island, []):
            if signum == signal.SIGKILL:
                child.is_killed |= not _has_ended(child)
                _kill_group(child.process.pid)
            # Only _reap waits for the child, so its pid cannot have been reused.
            os.kill(child.process.pid, signum)

    def _read(self, child: _Child, stream: _Stream) -> bool:
        """Reads one chunk of output. Returns whether there may be more."""
        try:
            data = os.read(stream.descriptor, READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:  # This is a terminal's end.
            data = b""
        if not data:
            self._loop.remove_reader(stream.descriptor)
            return False
        self._write_log(child.log, child.plan.log, data)
        if stream.listener is not None:
            stream.listener.hear(data)
        *lines, stream.partial = (stream.partial + data).split(b"\n")
        if len(stream.partial) > MAX_LINE_BYTES:
            lines.append(stream.partial)
            stream.partial = b""
        for line in lines:
            self._emit(child, stream, line)
        return True

    def _emit(self, child: _Child, stream: _Stream, line: bytes) -> None:
        text = line[:MAX_LINE_BYTES].decode("utf-8", errors="replace")
        if stream.listener is not None and stream.listener.terminal is not None:
            text = printable(text)  # Python colours its tracebacks there.
        if starts_traceback(text):
            child.traceback_at_s = self._loop.time()
        child.tail.append(text)
        self._on_line(child.plan.label, text)

    def _reap(self) -> None:
        for child in [child for children in self._running.values() for child in children]:
            pid = child.process.pid
            if not _has_ended(child):
                continue
            # The script's subprocesses must not outlive it or keep its pipe open.
            _kill_group(pid)
            child.process.wait()
            self._drain_output(child)
            self._handle_exit(child)

    def _handle_exit(self, child: _Child) -> None:
        """Records an exit. After an island's last one, reports the likeliest cause of failure."""
        island, exit_ = child.island, _exit_of(child, self._loop.time())
        others = self._running[island]
        others.remove(child)
        if exit_.signal == signal.SIGKILL and child.is_killed:
            self._note_own_error(child, exit_)
        elif exit_.code or exit_.signal:
            self._failed.setdefault(island, []).append(exit_)
        if not others:
            del self._running[island]
            failed = self._failed.pop(island, [exit_])
            self._on_exit(min(failed, key=lambda e: (e.is_secondary, e.failed_s)))
        elif island in self._failed and island not in self._terminating:
            self._kill_remaining(island, others)

    def _note_own_error(self, child: _Child, killed: Exit) -> None:
        """Records the error of a process that was killed on its way out, if the others have only
        failed because of it."""
        failed = self._failed.get(child.island)
        if failed and all(one.is_secondary for one in failed):
            failure = parse_failure(killed.tail)
            if failure is not None and killed.tail[-1].endswith(failure.error):
                failed.append(replace(killed, code=1, signal=0, failure=failure))

    def _kill_remaining(self, island: str, others: list[_Child]) -> None:
        """Kills an island's other processes, after a grace period if any is printing a
        traceback."""
        since_s = self._loop.time() - TRACEBACK_GRACE_S
        failing = any((child.traceback_at_s or -math.inf) > since_s for child in others)
        # A process that a signal has ended has taken its part of the checkpoint along. One that
        # aborts may have stored it before (`atoll.session.aborts`).
        signals = {end.signal for end in self._failed.get(island, ())}
        may_save = signals <= {0, signal.SIGABRT}
        failing |= signal.SIGABRT in signals  # The others may not have begun their parts yet.
        if not failing and not (may_save and self._is_saving(island)):
            self.kill(island)
            return

        def kill_unless_restarted() -> None:
            if self._running.get(island) is not others:
                return
            if may_save and self._is_saving(island):
                self._loop.call_later(TRACEBACK_GRACE_S, kill_unless_restarted)
            else:
                self.kill(island)

        self._loop.call_later(TRACEBACK_GRACE_S, kill_unless_restarted)

    def _drain_output(self, child: _Child) -> None:
        for stream in child.streams:
            pieces = 0
            # The bound exceeds a pipe's size, and ends the loop even if a process still writes.
            while pieces < 64 and self._read(child, stream):
                pieces += 1
            if stream.listener is not None:
                stream.listener.hear(b"")
            if stream.partial:
                self._emit(child, stream, stream.partial)
            self._loop.remove_reader(stream.descriptor)
            os.close(stream.descriptor)
        child.log.close()


def _open_pipe(listener: OutputListener | None) -> tuple[int, int]:
    """Returns both ends. Output for a terminal gets one too, since progress bars depend on that."""
    if listener is not None and listener.terminal is not None:
        with contextlib.suppress(OSError, termios.error):
            size = termios.tcgetwinsize(listener.terminal)
            ours, theirs = os.openpty()
            tty.setraw(theirs)
            termios.tcsetwinsize(theirs, size)
            return ours, theirs
    return os.pipe()


def _has_ended(child: _Child) -> bool:
    """Returns whether a child has exited, without reaping it.

    Its pid thus stays reserved until its process group has been killed.
    """
    state = os.waitid(os.P_PID, child.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    return state is not None


def _kill_group(leader: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)


def _exit_of(child: _Child, now_s: float) -> Exit:
    status = child.process.returncode
    tail = tuple(child.tail)
    has_left = status == EXIT_TERMINATED and any(line.endswith(ENDS_UNFINISHED) for line in tail)
    if has_left:
        status = 0
    message = exit_message(tail) if status > 0 else ""
    return Exit(
        island=child.island,
        label=child.plan.label,
        pid=child.process.pid,
        code=max(0, status),
        signal=max(0, -status),
        log=child.plan.log,
        tail=tail,
        failure=parse_failure(tail) if status > 0 and not message else None,
        said=message,
        refused=message if status == EXIT_NO_RESTART else "",
        has_left=has_left,
        failed_s=now_s if status < 0 or child.traceback_at_s is None else child.traceback_at_s,
    )
