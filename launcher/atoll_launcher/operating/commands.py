"""Defines the commands about a running job: `atoll drain`, `restart`, `kill`, `stop`, `logs`,
`top`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from atoll.config import describe, load
from atoll_launcher import exit_codes
from atoll_launcher.completion import island_names
from atoll_launcher.exit_codes import LauncherError, NoJob, WantsConsent
from atoll_launcher.settings import RunSettings, option_name
from atoll_launcher.trust.commands import TLS, identity

WHERE = "[HOST:PORT] ISLAND"
_ANYWAY = click.option("--anyway", is_flag=True, help="Also if it costs the job something.")
_WHY = click.option("--why", metavar="TEXT", default="", help="A word for logs and events.")


def place_of(address: str | None, tls: Path | None) -> tuple[str, Any]:
    """Return the job's coordinator and the certificate to ask it with. Raises LauncherError."""
    from atoll_launcher.watch.running_jobs import find

    found = find(address, os.environ)
    return found.address, identity(tls or found.tls)


@click.command()
@click.argument("words", nargs=-1, required=True, metavar=WHERE, shell_complete=island_names)
@_WHY
@TLS
def drain(words: tuple[str, ...], why: str, tls: Path | None) -> int:
    """Have ISLAND leave politely, after its running round."""
    from atoll_launcher.operating import orders
    from atoll_launcher.watch import running_jobs

    island, named = running_jobs.island_and_address(words)
    address, own = place_of(named, tls)
    done = orders.drain(address, island, why, own)
    print(done or f"{island} leaves when its running round is over; see atoll status {address}")
    return exit_codes.OK


@click.command()
@click.argument("words", nargs=-1, required=True, metavar=WHERE, shell_complete=island_names)
@_WHY
@_ANYWAY
@TLS
def kill(words: tuple[str, ...], why: str, anyway: bool, tls: Path | None) -> int:
    """Put ISLAND out of the job, now; its launcher ends its process and does not restart it."""
    from atoll_launcher.operating import orders
    from atoll_launcher.watch import running_jobs

    island, named = running_jobs.island_and_address(words)
    address, own = place_of(named, tls)
    done = _with_consent(
        lambda consent: orders.kill(address, island, why, own, anyway=consent), anyway
    )
    print(done or f"{island} is out; the others go on without it")
    return exit_codes.OK


@click.command()
@click.argument("words", nargs=-1, required=True, metavar=WHERE, shell_complete=island_names)
@_WHY
@_ANYWAY
@TLS
def restart(words: tuple[str, ...], why: str, anyway: bool, tls: Path | None) -> int:
    """End ISLAND's process, which may hang, and have its launcher start it again.

    Also one that was drained, killed or given up, as long as its launcher runs.
    """
    from atoll_launcher.operating import orders
    from atoll_launcher.watch import running_jobs

    island, named = running_jobs.island_and_address(words)
    address, own = place_of(named, tls)
    _with_consent(
        lambda consent: orders.kill(address, island, why, own, restart=True, anyway=consent), anyway
    )
    print(f"{island} starts again; the others go on meanwhile")
    return exit_codes.OK


@click.command()
@click.argument("address", metavar="[HOST:PORT]", required=False)
@_WHY
@TLS
def stop(address: str | None, why: str, tls: Path | None) -> int:
    """End a whole job, wherever its islands run. With checkpoints it can go on later."""
    from atoll_launcher.operating import orders

    place, own = place_of(address, tls)
    orders.stop(place, why or "an operator has stopped it", own)
    print("the job stops: its islands leave")
    return exit_codes.OK


def _with_consent(act: Callable[[bool], str], anyway: bool) -> str:
    """Call `act`, and ask the user if the coordinator wants a confirmation."""
    try:
        return act(anyway)
    except WantsConsent as error:
        if not sys.stdin.isatty():
            raise LauncherError(f"{error}. If you want that: --anyway") from None
        if not click.confirm(f"{error}. Do it?"):
            raise click.Abort from None
        return act(True)


@click.command()
@click.argument(
    "words", nargs=-1, required=True, metavar="[HOST:PORT] NAME", shell_complete=island_names
)
@_ANYWAY
@TLS
def revoke(words: tuple[str, ...], anyway: bool, tls: Path | None) -> int:
    """Declare the certificates of NAME void, now; islands with one are put out of the job.

    Join tokens that were made until now and not used yet are void with them: those for NAME, and
    those for any island.
    """
    from atoll_launcher.trust.enroll import revoke as revoke_certificates
    from atoll_launcher.watch import running_jobs

    name, named = running_jobs.island_and_address(words)
    address, own = place_of(named, tls)
    islands: list[str] = []

    def act(consent: bool) -> str:
        islands.extend(revoke_certificates(address, name, own, anyway=consent))
        return ""

    _with_consent(act, anyway)
    put_out = f"; put out: {', '.join(islands)}" if islands else "; no island had one in use"
    print(f"certificates and unused tokens of '{name}', made until now, are void{put_out}")
    return exit_codes.OK


@click.command()
@click.argument("words", nargs=-1, metavar="[HOST:PORT] [ISLAND]", shell_complete=island_names)
@click.option("-n", "--lines", type=click.IntRange(1, 10_000), default=20, show_default=True)
@click.option("-f", "--follow", is_flag=True, help="Follow the log until Ctrl-C.")
@TLS
def logs(words: tuple[str, ...], lines: int, follow: bool, tls: Path | None) -> int:
    """Show the last lines of ISLAND's log, wherever it runs, or of all islands."""
    from atoll_launcher.operating import orders
    from atoll_launcher.watch import running_jobs

    named: str | None = None
    island = ""
    if len(words) == 1 and running_jobs.is_address(words[0]):
        named = words[0]
    elif words:
        island, named = running_jobs.island_and_address(words)
    try:
        address, own = place_of(named, tls)
        orders.logs(address, island, lines=lines, follow=follow, identity=own)
    except NoJob:
        from atoll_launcher.watch import ended_jobs

        if (ended := ended_jobs.last(named)) is None:
            raise
        ended_jobs.show_logs(ended, island, lines)
    return exit_codes.OK


@click.command()
@click.argument("address", metavar="[HOST:PORT]", required=False)
@click.option("--plain", is_flag=True, help="Plain lines, also on a terminal.")
@click.option("--track", metavar="TRACKERS", help=describe(RunSettings)["track"])
@click.option("--notify", metavar="URL|COMMAND", help=describe(RunSettings)["notify"])
@TLS
def top(address: str | None, plain: bool, tls: Path | None, **outlets: str | None) -> int:
    """Follow a job in the terminal: islands, links, rates, rounds, loss, events; q ends it."""
    from atoll_launcher.watch.top import top as follow

    # ATOLL_TRACK and ATOLL_NOTIFY do not count here: the job's launcher acts on them already.
    wanted = load(RunSettings, overrides=outlets, override_name=option_name).value
    place, own = place_of(address, tls)
    follow(place, own, plain=plain, track=wanted.track, notify=wanted.notify)
    return exit_codes.OK


COMMANDS = (drain, restart, kill, stop, revoke, logs, top)
