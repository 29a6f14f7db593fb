"""Finds out whether a caller runs on the coordinator's machine, and whether it has died there.

Both questions go to this machine's kernel; nothing is sent. Thread: the coordinator's loop.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from typing import TYPE_CHECKING

from atoll.membership.events import Died

if TYPE_CHECKING:
    from atoll.control.term import Term
    from atoll.membership.messages import PeerId

_POLL_S = 0.25


def is_own_address(host: str) -> bool:
    """Returns whether `host` is an IP address of this machine."""
    return _can_bind(host, 0)


async def watch_for_death(term: Term, peer: PeerId) -> None:
    """Tells the machine when the listening port of an absent peer of this machine is free.

    A stream may also end because something between the two has failed, such as a tunnel.
    """
    while True:
        await asyncio.sleep(_POLL_S)
        info = term.machine.absent(peer)
        if info is None or term.has_ended:
            return
        if not info.endpoints or any(_can_bind(one.host, one.port) for one in info.endpoints):
            term.post(Died(peer=peer))
            return


def _can_bind(host: str, port: int) -> bool:
    try:
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
        with socket.socket(socket.AF_INET6 if address.version == 6 else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Only listeners conflict.
            probe.bind((str(address), port))
    except (OSError, ValueError):
        return False
    return True
