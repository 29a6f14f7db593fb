"""Keeps apart the vLLM servers of islands on one machine, which TRL gives the same ports."""

from __future__ import annotations

import itertools
import socket
import zlib
from collections.abc import Callable
from typing import Any

from atoll.errors import MisuseError
from atoll.system.libraries.after_import import around

_RECONNECTING = (
    "atoll: with TRL up to 1.10 a vLLM server takes no second trainer, so start it again when its "
    "island restarts"
)
_reserved: dict[str, socket.socket] = {}


def hooks(connect: Callable[..., None]) -> dict[str, Callable[[Any], None]]:
    """Returns hooks for `AfterImport`. `connect` surrounds the call by which TRL's client becomes a
    server's trainer."""

    def watch(module: Any) -> None:
        if hasattr(getattr(module, "VLLMClient", None), "init_communicator"):
            around(module.VLLMClient, "init_communicator", connect)

    return dict.fromkeys(("trl.generation.vllm_client", "trl.extras.vllm_client"), watch)


def connect_apart(connect: Callable[..., None], client: Any, *args: Any, **kwargs: Any) -> None:
    """Leaves the first island its `vllm_group_port`, and gives each other one the next."""
    if not _reserve(f"server-{zlib.crc32(client.base_url.encode())}"):
        raise MisuseError(
            f"another island on this machine sends its weights to the vLLM server at "
            f"{client.base_url}; start a server for each island, and choose vllm_server_port by "
            "ATOLL_ISLAND"
        )
    ports = itertools.count(client.group_port)
    client.group_port = next(port for port in ports if _reserve(f"port-{port}"))
    try:
        connect(client, *args, **kwargs)
    except Exception as error:
        error.add_note(_RECONNECTING)
        raise


def _reserve(name: str) -> bool:
    """Takes a name until this process ends. Returns False if another process has it."""
    if name not in _reserved:
        reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            reservation.bind(f"\0atoll-vllm/{name}")
        except OSError:
            reservation.close()
            return False
        _reserved[name] = reservation
    return True
