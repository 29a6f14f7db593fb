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

from atoll.control.membership.steering import Orders, SteeringNews
from atoll.system.rates import MAX_RATE, format_max_rate, parse_max_rate
from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.operating.commands import ANYWAY, WHY, locate_job, with_consent
from atoll_launcher.trust.commands import TLS
from atoll_launcher.watch.running_jobs import is_address

_ADDRESS = click.argument("address", metavar="[HOST:PORT]", required=False)


@click.command("set")
@click.argument("words", nargs=-1, metavar="[HOST:PORT] [ISLAND] [NAME=VALUE]...")
@click.option("--island", "--site", metavar="NAME", default="", help="The same as ISLAND.")
@WHY
@ANYWAY
@TLS
def set_(words: tuple[str, ...], island: str, why: str, anyway: bool, tls: Path | None) -> None:
    """Change settings of a running job, on all islands at one round.

    Without NAME=VALUE, list the settings that can change, and the changes so far.

    max_rate=100mbit caps at once what ISLAND sends, or each island; max_rate=none lifts the cap.
    """
    words, island = take_island(words, island)
    address, values = parse_words(words)
    if not values:
        _list(address, tls)
        return
    if island or MAX_RATE in values:
        send_order("set", address, tls, why, values, island=island)
        cap = format_max_rate(parse_max_rate(str(values[MAX_RATE])))
        sends = "without a cap" if cap == "none" else f"at most {cap}"
        print(f"stored: from now on {island or 'each island'} sends {sends}")
        return
    with_consent(lambda consent: send_order("set", address, tls, why, values, consent), anyway)
    print("stored: it takes effect within two rounds, and atoll set lists the round")


@click.command()
@_ADDRESS
@WHY
@TLS
def pause(address: str | None, why: str, tls: Path | None) -> None:
    """Have all islands save after one round, and wait. They keep their memory."""
    send_order("pause", address, tls, why)
    print("the job saves and pauses within two rounds; atoll resume lets it go on")


@click.command()
@_ADDRESS
@WHY
@ANYWAY
@TLS
def resume(address: str | None, why: str, anyway: bool, tls: Path | None) -> None:
    """Let a paused job go on.

    With --anyway, give up the newer state that the job waits for, or that a site has brought late.
    """
    orders = with_consent(
        lambda consent: send_order("resume", address, tls, why, anyway=consent), anyway
    )
    print("the job stays paused; atoll resume lets it go on" if orders.pause else "the job goes on")


@click.command()
@_ADDRESS
@WHY
@TLS
def checkpoint(address: str | None, why: str, tls: Path | None) -> None:
    """Have a running job write a checkpoint."""
    if address is not None and not is_address(address):
        raise LauncherError(f"{address!r} is not HOST:PORT; did you mean atoll checkpoints?")
    send_order("checkpoint", address, tls, why)
    print("the job writes a checkpoint within two rounds; see atoll checkpoints list")


def take_island(words: Sequence[str], island: str) -> tuple[tuple[str, ...], str]:
    """Returns the other words, and the island that max_rate is for unless it is given."""
    text = re.sub(r"\s*=\s*", "=", " ".join(words))
    text = re.sub(r"(?i)(max[-_]rate=[\d.]+) (?=[kmgt]i?b)", r"\1", text)  # 100 Mbit/s
    rest = text.split()
    if not island and re.search(r"(?i)max[-_]rate=", text):
        names = [word for word in rest if "=" not in word and not is_address(word)]
        island = names[0] if names else ""
        rest = [word for word in rest if word != island]
    return tuple(rest), island


def parse_words(words: Sequence[str]) -> tuple[str | None, dict[str, object]]:
    """Returns the address, if any, and the values by name. Raises LauncherError."""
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
            values[name] = text if name == MAX_RATE else _value_of(text)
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
    island: str = "",
) -> Orders:
    """Gives an order in the user's name, and returns the job's orders."""
    from atoll_launcher.operating import orders

    user = str(os.getuid())
    with contextlib.suppress(KeyError, OSError):  # A container's user may have no name.
        user = getpass.getuser()
    reply = orders.steer(
        *locate_job(address, tls),
        kind=kind,
        values=json.dumps(values or {}),
        author=f"{user}@{socket.gethostname()}",
        why=why.encode(errors="replace").decode(),
        anyway=anyway,
        island=island,
    )
    return Orders.from_json(reply.orders)


def _list(address: str | None, tls: Path | None) -> None:
    from atoll_launcher.operating import orders

    reply = orders.steer(*locate_job(address, tls))
    given, news = Orders.from_json(reply.orders), SteeringNews.from_json(reply.news)
    print(*(f"{name}={value}" for name, value in news.settings.items()))
    for site, rate in sorted(reply.max_rates.items()):
        print(f"{MAX_RATE}={format_max_rate(rate)} for {site or 'each island'}")
    for order in (*news.log, *(one for one in given.orders if one.number > news.obeyed)):
        at = f"{datetime.fromtimestamp(order.unix_s):%Y-%m-%d %H:%M}" if order.unix_s else ""
        waits = not order.round and order.kind != "resume"
        print(f"{at:16}  {order}{': waits for a round to end' if waits else ''}")


COMMANDS = (set_, pause, resume, checkpoint)
