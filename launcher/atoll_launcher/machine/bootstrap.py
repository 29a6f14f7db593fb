"""Makes an island's process die with its launcher, then executes the script.

The launcher runs this file as `python -I -S bootstrap.py LAUNCHER_PID SCRIPT ARGS...`. Doing the
same between fork and exec would run Python in a fork of a multithreaded process.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1
PROGRAM = "--program"
"""Precedes a command that is not for this Python."""


def main() -> None:
    """Requests SIGKILL on the launcher's death, and executes the script."""
    launcher = int(sys.argv[1])
    if sys.platform == "linux":
        # This survives exec. The kernel watches the parent thread: the launcher's main thread.
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    if os.getppid() != launcher:
        sys.exit(1)  # The launcher died before prctl took effect.
    if sys.argv[2] == PROGRAM:
        os.execvp(sys.argv[3], sys.argv[3:])
    os.execv(sys.executable, [sys.executable, *sys.argv[2:]])


if __name__ == "__main__":
    main()
