"""Shell completion of commands, options and the names of a job's islands."""

from __future__ import annotations

import click

from atoll.errors import AtollError
from atoll_launcher import exit_codes
from atoll_launcher.exit_codes import LauncherError

TIMEOUT_S = 2.0
"""Kept short because a user is waiting at the prompt."""


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(context: click.Context, shell: str) -> int:
    """Print the lines for your shell's start-up file that complete commands and islands."""
    from click.shell_completion import get_completion_class

    completer = get_completion_class(shell)
    assert completer is not None
    print(completer(context.find_root().command, {}, "atoll", "_ATOLL_COMPLETE").source())
    return exit_codes.OK


def island_names(context: click.Context, parameter: click.Parameter, prefix: str) -> list[str]:
    """Returns the names of the job's current and departed islands that start with `prefix`."""
    import asyncio

    from atoll_launcher.operating.commands import locate_job
    from atoll_launcher.watch import ended_jobs
    from atoll_launcher.watch.observer import fetch_status

    given_address = next(iter(context.params.get("words") or ()), None)
    try:
        address, identity = locate_job(given_address, context.params.get("tls"))
        status = asyncio.run(asyncio.wait_for(fetch_status(address, identity), TIMEOUT_S))
        names = {peer.info.island for peer in status.peers}
        names |= {one.island for one in status.departed} | {one.island for one in status.supervised}
    except (LauncherError, AtollError, TimeoutError):
        ended = ended_jobs.load(given_address)
        names = set(ended.islands) if ended else set()
    return sorted(name for name in names if name.startswith(prefix))
