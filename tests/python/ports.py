"""Ports for servers that a test starts later."""

from __future__ import annotations

import contextlib
import os
import random
import socket

FIRST_EPHEMERAL_PORT = 32_768
"""The kernel takes ports from this one up for outgoing connections."""

_random = random.Random(os.getpid())


def free_port() -> int:
    """Returns an unused port of 127.0.0.1 below the ephemeral range."""
    while True:
        port = _random.randrange(20_000, FIRST_EPHEMERAL_PORT)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
