"""Defines `atoll set`, `pause`, `resume` and `checkpoint`."""

from __future__ import annotations

import contextlib
import getpass
import json
import os
import re
import socket
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path

import click

from atoll.membership.steering import Orders
from atoll_launcher import exit_codes
from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.operating.commands import ANYWAY, WHY, locate_job, with_consent
from atoll_launcher.trust.commands import TLS

_ADDRESS = click.argument("address", metavar="[HOST:PORT]", required=False)


@click.command("set")
@click.argument("words", nargs=-1, metavar="[HOST:PORT] [NAME=VALUE]...")
@WHY
@ANYWAY
@TLS
def set_(words: tuple[str, ...], why: str, anyway: bool, tls: Path | None) -> int:
    """Change settings of a running job, on all islands at one round.

    Without NAME=VALUE, list the settings that can change, and the changes so far.
    """
    address, values = parse_words(words)
    if not values:
        _list(address, tls)
        return exit_codes.OK
    with_consent(lambda consent: send_order("set", address, tls, why, values, consent), anyway)
    print("stored: it takes effect within two rounds, and atoll set lists the round")
    return exit_codes.OK


@click.command()
@_ADDRESS
@WHY
@TLS
def pause(address: str | None, why: str, tls: Path | None) -> int:
    """Have all islands save after one round, and wait. They keep their memory."""
    send_order("pause", address, tls, why)
    print("the job saves and pauses within two rounds; atoll resume lets it go on")
    return exit_codes.OK


@click.command()
@_ADDRESS
@WHY
@TLS
def resume(address: str | None, why: str, tls: Path | None) -> int:
    """Let a paused job go on."""
    send_order("resume", address, tls, why)
    print("the job goes on")
    return exit_codes.OK


@click.command()
@_ADDRESS
@WHY
@TLS
def checkpoint(address: str | None, why: str, tls: Path | None) -> int:
    """Have a running job write a checkpoint."""
    from atoll_launcher.watch.running_jobs import is_address

    if address is not None and not is_address(address):
        raise LauncherError(f"{address!r} is not HOST:PORT; did you mean atoll checkpoints?")
    send_order("checkpoint", address, tls, why)
    print("the job writes a checkpoint within two rounds; see atoll checkpoints list")
    return exit_codes.OK


def parse_words(words: Sequence[str]) -> tuple[str | None, dict[str, object]]:
    """Returns the address, if any, and the values by name. Raises LauncherError."""
    from atoll_launcher.watch.running_jobs import is_address

    address: str | None = None
    values: dict[str, object] = {}
    for word in re.sub(r"\s*=\s*", "=", " ".join(words)).split():
        name, equals, text = word.rstrip(",").partition("=")
        name = name.replace("-", "_").lower()
        if not equals and address is None and is_address(word):
            address = word
        elif not (name and text):
            raise LauncherError(f"{word!r} is not NAME=VALUE, such as outer_lr=0.4")
        elif name in values:
            raise LauncherError(f"{name} is given twice")
        else:
            values[name] = _value_of(text)
    return address, values


def _value_of(text: str) -> object:
    for number in (int, float):
        with contextlib.suppress(ValueError):
            return number(text)
    return None if text.lower() == "none" else text.lower()


def send_order(
    kind: str,
    address: str | None,
    tls: Path | None,
    why: str,
    values: Mapping[str, object] | None = None,
    anyway: bool = False,
) -> Orders:
    """Gives an order in the user's name, and returns the job's orders."""
    from atoll_launcher.operating import orders

    user = str(os.getuid())
    with contextlib.suppress(KeyError, OSError):  # A container's user may have no name.
        user = getpass.getuser()
    return orders.steer(
        *locate_job(address, tls),
        kind=kind,
        values=json.dumps(values or {}),
        author=f"{user}@{socket.gethostname()}",
        why=why.encode(errors="replace").decode(),
        anyway=anyway,
    )[0]


def _list(address: str | None, tls: Path | None) -> None:
    from atoll_launcher.operating import orders

    given, news = orders.steer(*locate_job(address, tls))
    print(*(f"{name}={value}" for name, value in news.settings.items()))
    for order in (*news.log, *(one for one in given.orders if one.number > news.obeyed)):
        at = f"{datetime.fromtimestamp(order.unix_s):%Y-%m-%d %H:%M}" if order.unix_s else ""
        waits = not order.round and order.kind != "resume"
        print(f"{at:16}  {order}{': waits for a round to end' if waits else ''}")


COMMANDS = (set_, pause, resume, checkpoint)
