"""Ties an island's process to its launcher, gives it what it inherits, and executes the script.

The launcher runs this file as `python -I -S bootstrap.py LAUNCHER_PID SCRIPT ARGS...`. Doing the
same between fork and exec would run Python in a fork of a multithreaded process.
"""

import ctypes
import fcntl
import os
import resource
import signal
import sys

PR_SET_PDEATHSIG = 1
PROGRAM = "--program"
"""Precedes a command that is not for this Python."""
INHERITED = "_ATOLL_INHERITED"
"""Has an `Inherited` of `inheritance.py` as JSON."""
SHARED, GONE = -1, -2
"""A descriptor that all islands get as it is, and one that cannot be read again."""
NO_INPUT = "_ATOLL_NO_INPUT"
"""Names the socket that stands in for such a standard input."""
IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)


def main() -> None:
    """Requests SIGKILL on the launcher's death, and executes the script."""
    launcher = int(sys.argv[1])
    if sys.platform == "linux":
        # This survives exec. The kernel watches the parent thread: the launcher's main thread.
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    if os.getppid() != launcher:
        sys.exit(1)  # The launcher died before prctl took effect.
    if text := os.environ.pop(INHERITED, ""):
        _inherit(text)
    if sys.argv[2] == PROGRAM:
        for number in IGNORED_BY_PYTHON:
            signal.signal(number, signal.SIG_DFL)
        os.execvp(sys.argv[3], sys.argv[3:])
    os.execv(sys.executable, [sys.executable, *sys.argv[2:]])


def _inherit(text: str) -> None:
    import json  # Most processes need not wait for these.
    import socket

    wanted, opened = json.loads(text), {}
    above = 1 + max((number for number, _, _ in wanted["files"]), default=0)
    for number, copy, how in wanted["files"]:
        descriptor = copy
        if how == GONE:  # Whoever reads or opens it gets an error, and not an empty file.
            descriptor = socket.socket(socket.AF_UNIX).detach()
            os.environ |= {} if number else {NO_INPUT: os.readlink(f"/proc/self/fd/{descriptor}")}
        elif how != SHARED:
            os.lseek(descriptor := os.open(f"/proc/self/fd/{copy}", os.O_RDONLY), how, os.SEEK_SET)
        if number not in (1, 2):  # These pass through the launcher.
            opened[number] = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, above)
        if how != GONE:
            os.close(copy)
    for number, descriptor in opened.items():
        os.dup2(descriptor, number)
    for number in wanted["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    if wanted["umask"] is not None:
        os.umask(wanted["umask"])
    if wanted["cores"]:
        os.sched_setaffinity(0, wanted["cores"])
    if wanted["priority"]:
        niceness, policy, parameter = wanted["priority"]
        os.setpriority(os.PRIO_PROCESS, 0, niceness)
        if policy != os.sched_getscheduler(0):
            os.sched_setscheduler(0, policy, os.sched_param(parameter))
    for kind, soft, hard in wanted["limits"]:
        if resource.getrlimit(kind) != (soft, hard):
            resource.setrlimit(kind, (soft, hard))


if __name__ == "__main__":
    main()
