"""Notes what a process has inherited besides its words, variables and folder.

A process that atoll starts again has the same descriptors, limits, cores, priority, umask and
ignored signals (`bootstrap.py` sets them), or it is refused before it trains.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import os
import resource
import select
import shutil
import signal
import stat
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from atoll.system.system_calls import memfd_create
from atoll_launcher.inside.bootstrap import GONE, IGNORED_BY_PYTHON, NO_INPUT, SHARED
from atoll_launcher.inside.refusals import refuse

USE_A_FILE = "atoll cannot repeat a pipe or a terminal for each island, so put its data in a file"


@dataclass(frozen=True, slots=True, kw_only=True)
class Inherited:
    """What is empty stays as the launcher has it.

    Attributes:
        files: For each descriptor its number, its copy in this process, and the offset from which
            each island reads it, or `SHARED`, or `GONE`.
        limits: Each resource with its soft and its hard limit.
        priority: The niceness, the scheduler's policy and its parameter.
        fixed: What the launcher cannot set for an island, by its name in a message.
    """

    files: Sequence[Sequence[int]] = ()
    limits: Sequence[Sequence[int]] = ()
    cores: Sequence[int] = ()
    priority: Sequence[int] = ()
    umask: int | None = None
    ignored: Sequence[int] = ()
    fixed: Mapping[str, str] = field(default_factory=dict)

    @property
    def copies(self) -> list[int]:
        return [copy for _, copy, how in self.files if how != GONE]

    def with_copies(self, copies: Sequence[int]) -> Inherited:
        """Returns the same in the process that has received the `copies`."""
        new = dict(zip(self.copies, copies, strict=True))
        return replace(self, files=[(n, new.get(copy, -1), how) for n, copy, how in self.files])

    def still_open(self) -> Inherited:
        """Marks the descriptors that the program has closed since its start."""
        now = _inheritable()
        files = [(n, copy, how if copy in now else GONE) for n, copy, how in self.files]
        return replace(self, files=files)


def inherited(*, by_child: bool = False) -> Inherited:
    """Describes this process, or one that it would start with `subprocess`."""
    numbers = [number for number in _inheritable() if number < 3 or not by_child]
    kinds = {value for name, value in vars(resource).items() if name.startswith("RLIMIT_")}
    os.umask(umask := os.umask(0o077))
    ignored = (number for number in signal.Signals if signal.getsignal(number) is signal.SIG_IGN)
    policy = os.sched_getscheduler(0), os.sched_getparam(0).sched_priority
    return Inherited(
        files=[(number, number, how) for number in numbers if (how := _how(number)) is not None],
        limits=[(kind, *resource.getrlimit(kind)) for kind in kinds],
        cores=sorted(os.sched_getaffinity(0)),
        priority=(os.getpriority(os.PRIO_PROCESS, 0), *policy),
        umask=umask,
        ignored=[number for number in ignored if number not in IGNORED_BY_PYTHON],
        fixed=fixed(),
    )


def own_input() -> Inherited:
    """Returns the launcher's standard input, for a script that starts as islands at once."""
    how = _how(0) if 0 in _inheritable() else None
    return Inherited(files=[] if how is None else [(0, os.dup(0), how)])


def fixed() -> dict[str, str]:
    found = {"user": str(os.geteuid())}
    for kind in ("mnt", "net"):
        with contextlib.suppress(OSError):
            found[f"{kind} namespace"] = os.readlink(f"/proc/self/ns/{kind}")
    with contextlib.suppress(OSError), open("/proc/self/cgroup") as groups:
        found["cgroup"] = groups.read()
    with contextlib.suppress(OSError, IndexError), open("/proc/self/numa_maps", "rb") as maps:
        found["memory policy"] = maps.readline().split()[1].decode()
    return found


def keep_program() -> None:
    """Moves a program that comes through a pipe into a file. Python would read all of it now."""
    is_on_input = sys.orig_argv and sys.argv[0] in ("", "-") and not sys.flags.interactive
    if is_on_input and 0 in _inheritable() and _how(0) == GONE:
        with open(memfd_create("program"), "w+b") as file, open(0, "rb", closefd=False) as pipe:
            shutil.copyfileobj(pipe, file)
            file.seek(0)
            os.dup2(file.fileno(), 0)


def guard_input() -> None:
    """Refuses an island's process if it reads a standard input that it could not get."""
    with contextlib.suppress(OSError):
        if os.environ.get(NO_INPUT) == os.readlink("/proc/self/fd/0"):
            sys.stdin = io.TextIOWrapper(io.BufferedReader(_NoInput()))


class _NoInput(io.RawIOBase):
    name = "<stdin>"

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return 0

    def readinto(self, _: object) -> int:
        refuse(f"the program reads its standard input; {USE_A_FILE}, and write `< FILE`")


def _inheritable() -> list[int]:
    numbers = []
    for number in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # The listing's own descriptor is closed again.
            numbers += [number] * os.get_inheritable(number)
    return numbers


def _how(number: int) -> int | None:
    """Returns how islands get a descriptor, or None for a standard input that is left empty."""
    mode = os.fstat(number).st_mode
    if number in (1, 2) or (number and fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE):
        return SHARED
    if stat.S_ISREG(mode):
        return os.lseek(number, 0, os.SEEK_CUR)
    if not (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)):
        return SHARED if number else None
    (poll := select.poll()).register(number, select.POLLIN)
    return None if poll.poll(0) == [(0, select.POLLHUP)] else GONE
