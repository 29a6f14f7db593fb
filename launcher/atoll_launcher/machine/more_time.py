"""Asks whatever has started this process for more time before it sends SIGKILL."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket

PID_VARIABLE = "REMOTE_CHILD_PID"
STOP_MINUTES = 15


def ask_for_time() -> None:
    """Postpones the SIGKILL, if this process runs under `remote_child` and its islands save."""
    if os.environ.get(PID_VARIABLE) == str(os.getppid()):
        os.kill(os.getppid(), signal.SIGURG)


def postpone_kill() -> None:
    """Begins systemd's time for a stop anew, if this process is a service (sd_notify(3))."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, kind) as link:
            text = f"EXTEND_TIMEOUT_USEC={STOP_MINUTES * 60_000_000}"
            link.sendto(text.encode(), re.sub("^@", "\0", address))
