"""Builds a session's control-plane client and native engine from its settings."""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

from atoll import errors
from atoll.control.rpc.engine_setup import LinkPorts, make_engine
from atoll.control.trust.exposure import check_island
from atoll.session.exit_hook import install_exit_hook
from atoll.session.link_ports import ports_of_peer
from atoll.session.standalone import StandaloneClient
from atoll.system.config import SessionSettings, advertised_hosts

if TYPE_CHECKING:
    from atoll import _core
    from atoll.control.activity import Activity
    from atoll.control.membership.messages import PeerId
    from atoll.control.rpc.client import ControlClient
    from atoll.control.trust.identity import Identity

Client: TypeAlias = "ControlClient | StandaloneClient"
"""A session's way to the control plane. `ControlClient` documents the calls."""

PORT_WAIT_S = 2.0
"""A fixed port may still belong to the engine that this one replaces, which closes within this
time. It is less than the three heartbeats after which a peer counts as silent."""


def identity_of(settings: SessionSettings) -> Identity | None:
    """Loads this process's TLS identity, or returns None if the settings name none.

    The files are validated here, so that a problem raises ConfigError instead of failing a
    handshake later.
    """
    from atoll.control.trust.identity import Identity

    paths = (settings.tls_cert, settings.tls_key, settings.tls_ca)
    if settings.tls_dir is not None:
        return Identity.in_folder(settings.tls_dir)
    cert, key, ca = paths
    if cert is None and key is None and ca is None:
        return None
    if cert is None or key is None or ca is None:
        names = ("tls_cert", "tls_key", "tls_ca")
        missing = [name for name, path in zip(names, paths, strict=True) if path is None]
        raise errors.ConfigError(
            f"TLS needs tls_cert, tls_key and tls_ca, or none; not set: {', '.join(missing)}"
        )
    return Identity.read(cert=cert, key=key, ca=ca)


def _wait_for_port(host: str, port: int) -> None:
    """Raises CannotJoin if a port stays in use. The engine reports any other problem."""
    deadline_s = time.monotonic() + PORT_WAIT_S
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    while True:
        try:
            with socket.create_server((host.strip("[]"), port), family=family):
                return
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                return
        if time.monotonic() > deadline_s:
            raise errors.CannotJoin(
                f"cannot listen: port {port} on {host} is in use; end the program that has it "
                f"(ss -ltnp 'sport = {port}'), or give each launcher of this machine its own "
                "ports with --link-port (ATOLL_LINK_PORT)"
            )
        time.sleep(0.05)


def trusted_identity(settings: SessionSettings) -> Identity | None:
    """Loads the TLS identity, if any, for a process that accepts links from other processes.

    Raises:
        ConfigError: The certificate is not currently valid, or there is none and the listening
            address is exposed to untrusted hosts.
    """
    identity = identity_of(settings)
    if identity is not None:
        from atoll.control.trust.refusals import checked_for

        checked_for(identity, settings.coordinator)
    check_island(
        bind_host=settings.bind_host,
        advertise_hosts=advertised_hosts(settings.advertise_host),
        trusted=identity is not None,
        insecure=settings.insecure,
    )
    return identity


def make_client(
    settings: SessionSettings,
    island: str,
    *,
    on_op_ended: Callable[[int], None],
    on_fence_over: Callable[[str, float], None],
    steps: Callable[[], int] = lambda: 0,
    activity: Activity | None = None,
    on_sample: Callable[[], None] = lambda: None,
    processes: int | None = None,
) -> Client:
    """Creates the control-plane client without starting it. Raises ConfigError.

    Args:
        on_op_ended: Called with an op's id when the engine has released its buffers.
        on_fence_over: Called after a view change with its kind and the seconds for which it blocked
            new ops.
        steps: Returns the number of training steps so far. Called at each heartbeat.
        activity: See `ControlClient`, also for `on_sample`.
        processes: The island's process count. Defaults to `settings.shards`.
    """

    is_standalone = settings.coordinator is None
    identity = identity_of(settings) if is_standalone else trusted_identity(settings)
    ports = LinkPorts()
    if not is_standalone:
        ports = ports_of_peer(settings, processes or settings.shards, os.environ)

    def engine_factory(peer: PeerId, secret: bytes) -> _core.Engine:
        if ports.listens:
            _wait_for_port(settings.bind_host, ports.listens)
        return make_engine(settings, identity, peer=peer, secret=secret, ports=ports)

    if settings.coordinator is None:
        return StandaloneClient(
            island=island,
            shard=settings.shard,
            engine_factory=engine_factory,
            on_op_ended=on_op_ended,
        )
    from atoll.control.rpc.client import ControlClient

    install_exit_hook()

    return ControlClient(
        settings,
        island,
        processes=processes,
        engine_factory=engine_factory,
        advertise_ports=[port for _, port in ports.advertised],
        on_op_ended=on_op_ended,
        on_fence_over=on_fence_over,
        identity=identity,
        steps=steps,
        activity=activity,
        on_sample=on_sample,
    )
