"""Defines the command `atoll up JOB.toml` (docs/deploy.md)."""

from __future__ import annotations

from pathlib import Path

import click

from atoll_launcher import exit_codes


@click.command()
@click.argument("file", type=Path, metavar="JOB.toml")
@click.option("--dry-run", is_flag=True, help="Print the commands and do nothing.")
@click.option("--log-dir", type=Path, metavar="DIR", help="Folder for the hosts' logs.")
@click.option("--events", type=Path, metavar="FILE", help="Write events here as JSON lines.")
@click.option("-q", "--quiet", is_flag=True, help="Do not show what islands print.")
@click.option(
    "--resume", metavar="FOLDER", help="Resume the run whose last lines name this folder."
)
def up(
    file: Path,
    dry_run: bool,
    log_dir: Path | None,
    events: Path | None,
    quiet: bool,
    resume: str | None,
) -> int:
    """Start a whole job over ssh: coordinator, certificates and islands, until it has ended."""
    import asyncio
    import os

    from atoll_launcher.remote import up as implementation
    from atoll_launcher.remote.request import read, with_checkpoint_settings
    from atoll_launcher.remote.supplies import Supplies

    supplies = Supplies(with_checkpoint_settings(read(file), os.environ))
    request = supplies.request
    if dry_run:
        print("\n".join(supplies.describe() + implementation.dry_run(request)))
        return exit_codes.OK
    asyncio.run(supplies.send())
    return implementation.up(
        implementation.UpPlan(
            request=request, log_dir=log_dir, events=events, quiet=quiet, file=file, resume=resume
        )
    )
