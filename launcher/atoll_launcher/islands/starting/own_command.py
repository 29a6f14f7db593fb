"""Runs a user's command, and takes its trainings from it one after another.

The command runs once for each launcher, whatever the number of islands and restarts. Its end of the
handover is `inside/handover.py`. The thread `atoll-command` answers that, and watches the command's
processes; all else runs on the main thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import select
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import psutil

from atoll.session.exit_hook import EXIT_NO_RESTART
from atoll.system import job_seed, process_table
from atoll.system.config import parse_address
from atoll_launcher import exit_codes
from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.inside import bootstrap
from atoll_launcher.inside.inheritance import Inherited, fixed
from atoll_launcher.inside.request import DONE, HANDOVER, MARK, SOCKET, CallbackRequest, Launch
from atoll_launcher.islands.starting import elsewhere, preflight
from atoll_launcher.islands.supervision.supervisor_events import Finish
from atoll_launcher.machine.accelerators import accelerators
from atoll_launcher.machine.stop_signals import handle_stop_signals
from atoll_launcher.settings import RunSettings
from atoll_launcher.watch.plain import warn

_POLL_S = 0.5
_MOST_FILES = 253
"""Linux passes no more descriptors in one message."""
_KEEP_HOOKS = (
    "Install atoll for its Python, and keep what PYTHONPATH has: PYTHONPATH=src:$PYTHONPATH"
)


class OwnCommand:
    """The command's processes, which print to the launcher's terminal. Call `close`."""

    def __init__(self, words: Sequence[str], settings: RunSettings, options: str = "run") -> None:
        """`options` are the words before the command. Raises LauncherError."""
        if refusal := elsewhere.refusal_of(words, options):
            raise LauncherError(refusal)
        self._name, self._stack = Path(words[0]).name, contextlib.ExitStack()
        self._options, self._islands = options, settings.islands
        self._trains_at_once = preflight.starts_training(words)
        self.trainings = 0
        """How many it has finished."""
        self._refusal, self._has_succeeded = "", False
        self._waiting: tuple[Launch, socket.socket] | None = None
        self._finished: tuple[socket.socket, Callable[[], bool]] | None = None
        self._outsiders: set[psutil.Process] = set()
        self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-")))
        (self._folder / MARK).write_text(".")
        handle = os.open(self._folder, os.O_DIRECTORY)
        self._stack.callback(os.close, handle)
        self._short = f"/proc/{os.getpid()}/fd/{handle}"  # A socket's path has at most 107 bytes.
        self._listener = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        self._listener.bind(f"{self._short}/{SOCKET}")
        self._listener.listen()
        self._share = _one_share(settings)
        own = {**CallbackRequest().variables(os.environ), HANDOVER: self._short}
        own |= job_seed.variables("", os.environ)  # It may prepare the data.
        own["PATH"] = elsewhere.hold_back(self._folder / "bin", os.environ.get("PATH", os.defpath))
        start = [sys.executable, "-IS", bootstrap.__file__, str(os.getpid()), bootstrap.PROGRAM]
        self._process = subprocess.Popen(
            [*start, *words],
            close_fds=False,
            env=os.environ | own | self._share,
            start_new_session=True,
        )
        self._is_closing = False
        self._thread = threading.Thread(target=self._watch, name="atoll-command", daemon=True)
        self._thread.start()

    @property
    def launch(self) -> Launch:
        """The training that the command waits for."""
        assert self._waiting is not None
        return self._waiting[0]

    async def until_training(self) -> Finish | None:
        """Returns None when the command hands over a training, or else how it has ended."""
        signals: list[int] = []
        handle_stop_signals(signals.append)
        while not (signals or self._refusal):
            if self._finished is not None and self._finished[1]():
                (link, _), self._finished = self._finished, None
                with link, contextlib.suppress(OSError):
                    link.send(DONE)
            if self._waiting is not None:
                return None
            if (code := self._process.poll()) is not None:
                return self._end(code)
            await asyncio.sleep(_POLL_S / 10)
        if signals:
            return Finish(code=signals[0], message=f"{self._name} was stopped before its end")
        return Finish(code=exit_codes.USAGE, message=self._refusal)

    async def refusal(self) -> str:
        """Returns the reason as soon as a part of the command is refused."""
        while not self._refusal:
            await asyncio.sleep(_POLL_S)
        return self._refusal

    def go_on(self, trainings: int, is_written: Callable[[], bool] = lambda: True) -> None:
        """Has `until_training` let the command go on, once the training's output `is_written`.
        The command has now finished so many trainings."""
        assert self._waiting is not None
        (launch, link), self._waiting, self.trainings = self._waiting, None, trainings
        self._finished = link, is_written
        _close(launch)

    def close(self) -> None:
        self._is_closing = True
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        if not self._has_succeeded:  # It would go on when its links close.
            words = {process: process_table.words_of(process) for process in self._processes()}
            clients = [process for process in words if elsewhere.refusal_of(words[process], "")]
            process_table.kill([*words], asked=clients)
        self._process.wait()
        self._stack.close()

    def _end(self, code: int) -> Finish:
        if self.trainings and not code:
            self._has_succeeded = True
            for words in filter(None, map(process_table.words_of, self._processes())):
                warn(f"`{_shown(words)}` still runs, and can begin no training any more")
            return Finish(code=exit_codes.OK, message="")
        if self.trainings:
            message = f"{self._name} has failed ({code}) after training {self.trainings}"
            message += "; start it again to go on from there, with --resume if you mend it"
            message += ", or add --new to begin anew"
            return Finish(code=exit_codes.WORKER_FAILED, message=message)
        how = f"has failed ({code}) before it started" if code else "has ended without starting"
        advice = "" if code else "; if it starts one in the background, let it wait for that"
        is_usage = code in (0, exit_codes.USAGE, EXIT_NO_RESTART)
        return Finish(
            code=exit_codes.USAGE if is_usage else exit_codes.WORKER_FAILED,
            message=f"{self._name} {how} a training{advice}",
        )

    def _processes(self) -> list[psutil.Process]:
        return process_table.inheriting(HANDOVER, self._short, session=self._process.pid)

    # --- the thread -------------------------------------------------------------------------------

    def _watch(self) -> None:
        while not (self._is_closing or self._refusal):
            if select.select([self._listener], [], [], _POLL_S)[0]:
                with contextlib.suppress(OSError, ValueError):  # Its process was killed.
                    self._answer(self._stack.enter_context(self._listener.accept()[0]))
            else:
                reasons = (self._abandoned(), *map(self._check, self._processes()))
                self._refusal = next(filter(None, reasons), "")

    def _abandoned(self) -> str:
        """Says so if the process that waits for the training has ended, as under `timeout`."""
        if (waiting := self._waiting) is not None:
            with contextlib.suppress(OSError):  # It is still there, or `go_on` was called.
                if not waiting[1].recv(1, socket.MSG_DONTWAIT) and waiting is self._waiting:
                    return f"`{_shown(waiting[0].words)}` was killed, so its training ends too"
        return ""

    def _answer(self, link: socket.socket) -> None:
        copies = socket.recv_fds(link, 1, _MOST_FILES)[1]
        with link.makefile("rb") as file:
            request = json.loads(file.readline())
        if refusal := request.get("refusal"):
            self._refusal = refusal
            return
        request["inherited"] = Inherited(**request["inherited"]).with_copies(copies)
        launch, is_known = Launch(**request), self._trains_at_once
        self._trains_at_once = False
        if not (launch.trains or is_known):
            # What does not train has the whole machine, unless the command has chosen for it.
            kept = (name for name, value in self._share.items() if launch.env.get(name) == value)
            _close(launch)
            with link:
                link.sendall(json.dumps({n: os.environ.get(n) for n in kept}).encode() + b"\n")
        elif waiting := self._waiting:
            self._refusal = _beside(launch, waiting[0])
        elif other := sorted(launch.inherited.fixed.items() - fixed().items()):
            self._refusal = (
                f"`{_shown(launch.words)}` has another {other[0][0]} than atoll run, and its "
                "islands would lose that; put the program that sets it before atoll run"
            )
        else:
            self._waiting = self._for_islands(launch), link

    def _for_islands(self, launch: Launch) -> Launch:
        """Takes back what the launcher has changed in the command's environment."""
        env = {name: value for name, value in launch.env.items() if name != HANDOVER}
        if "PATH" in env:
            env["PATH"] = env["PATH"].replace(f"{self._folder / 'bin'}{os.pathsep}", "")
        # Each island gets as many accelerators as the command has chosen from the first one's.
        count = None
        for name, share in self._share.items():
            chosen = {*env.get(name, "").split(",")}
            if env.get(name) == share or (self._islands > 1 and chosen < {*share.split(",")}):
                count = None if env.pop(name) == share else len(chosen)
                env |= {name: os.environ[name]} if name in os.environ else {}
        return replace(launch, env=env, accelerators=count)

    def _check(self, process: psutil.Process) -> str:
        """Returns why a process may not run, or "". After a training, another Python is most likely
        an evaluation, and a refusal would come too late."""
        words = process_table.words_of(process)
        with contextlib.suppress(OSError):
            # `Process.memory_maps` would have the kernel count the pages of every mapping.
            path = Path(f"/proc/{process.pid}/maps")
            maps = b"" if process in self._outsiders else path.read_bytes()
            if has_torch_without(f"{self._folder.name}/{MARK}", maps):
                if not (self.trainings or self._waiting):
                    return f"`{_shown(words)}` would run outside the job. {_KEEP_HOOKS}"
                self._outsiders.add(process)
                warn(
                    f"`{_shown(words)}` runs outside the job; if it trains, each site gets another "
                    f"model. {_KEEP_HOOKS}"
                )
        return elsewhere.refusal_of(words, self._options)


def has_torch_without(mark: str, maps: bytes) -> bool:
    """Returns whether a process has mapped torch, but not the file `mark`. If the process ends
    while its mappings are read, the list breaks off. A whole list reaches the stack."""
    return b"libtorch_python" in maps and b"[stack]" in maps and mark.encode() not in maps


def options_of(launch: Launch, settings: RunSettings) -> dict[str, object]:
    """Returns the options of `atoll run` that a launch implies. Raises LauncherError."""
    options: dict[str, object] = (
        {"accelerators": launch.accelerators} if launch.accelerators else {}
    )
    if launch.processes is None:
        return options
    options["nproc_per_node"] = launch.processes
    if "--virtual-local-rank" in launch.unused:
        raise LauncherError(
            "islands have no --virtual-local-rank, so all their processes would take GPU 0; leave "
            "it out, and let the script choose its GPU by LOCAL_RANK"
        )
    if launch.unused:
        warn(
            f"islands do without torchrun's {', '.join(launch.unused)}: atoll run starts and "
            "restarts their processes, and keeps each one's output in its --log-dir"
        )
    if settings.nproc_per_node not in (None, launch.processes):
        warn(
            f"--nproc-per-node {settings.nproc_per_node} replaces the command's {launch.processes}"
        )
    if launch.nodes > 1 and settings.nnodes == 1:
        if launch.node is None:
            raise LauncherError(
                "this rendezvous gives the machines no fixed ranks; pass --nnodes, --node-rank and "
                "--master-addr to atoll run"
            )
        has_port = launch.master.rpartition(":")[2].isdecimal()
        host, port = parse_address(launch.master + ":29400" * (not has_port))
        options |= {"nnodes": launch.nodes, "node_rank": launch.node}
        options |= {"master_addr": host, "master_port": port}
    return options


def _close(launch: Launch) -> None:
    """A pipe's reader, such as `tee`, ends only when the launcher's copy is closed too."""
    for copy in launch.inherited.copies:
        os.close(copy)


def _beside(launch: Launch, first: Launch) -> str:
    """Returns why a launch cannot train while the first one does."""
    if any(launch.env.get(name) != first.env.get(name) for name in ("RANK", "LOCAL_RANK")):
        return (
            f"the command starts each rank of `{_shown(launch.words)}` by itself, and atoll cannot "
            "make one island of them; start them with one torchrun --nproc-per-node N"
        )
    return (
        f"`{_shown(launch.words)}` begins to train beside `{_shown(first.words)}`. A job has one "
        "training at a time; run them in turn, or each with its own atoll run"
    )


def _one_share(settings: RunSettings) -> dict[str, str]:
    """Shows the command as many accelerators as an island gets, since it may count them."""
    found = accelerators(os.environ)
    count = settings.accelerators or max(1, len(found.seen) // settings.islands)
    if settings.accelerators == 0 or count >= len(found.seen):
        return {}
    return {found.variable: ",".join(device.id for device in found.seen[:count])}


def _shown(words: Sequence[str]) -> str:
    return " ".join([*map(os.path.basename, words[:1]), *words[1:4]])
