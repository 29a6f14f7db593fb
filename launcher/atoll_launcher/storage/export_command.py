"""Defines `atoll export CHECKPOINT --to FOLDER`."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from atoll.errors import CheckpointError
from atoll_launcher import exit_codes
from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.watch.plain import scaled_bytes


@click.command(epilog="Exit code 6 when no whole checkpoint is there.")
@click.argument("checkpoint", metavar="CHECKPOINT")
@click.option("--to", type=Path, required=True, metavar="FOLDER", help="A new folder.")
@click.option(
    "--model",
    type=Path,
    metavar="FOLDER",
    help="A folder from save_pretrained: its configuration and tokenizer are copied, and its "
    "tensors that were not trained.  [default: write the parameters alone]",
)
def export(checkpoint: str, to: Path, model: Path | None) -> int:
    """Write a checkpoint's parameters as a Hugging Face folder.

    CHECKPOINT is a single checkpoint, or a job's folder or URL to use its newest intact one.
    """
    from atoll.checkpoint import export as exporting

    def warn_damaged(name: str, problem: str) -> None:
        print(f"atoll: warning: {name} is passed over: {problem}", file=sys.stderr)

    try:
        result = exporting.export(checkpoint, to, model=model, on_damaged=warn_damaged)
    except CheckpointError as error:
        raise LauncherError(str(error), exit_codes.DAMAGED) from error
    except OSError as error:
        raise LauncherError(f"{error.filename or to}: {error.strerror or error}") from error
    print(f"{to}: {exporting.WEIGHTS}, {scaled_bytes(result.nbytes)}, of {result.name}")
    if result.added:
        print(f"{result.added} tensors that were not trained are those of {model}")
    if result.beside:
        print(f"copied: {', '.join(result.beside)}")
    return exit_codes.OK
