"""`atoll demo` runs examples/demo.py, which a wheel carries inside this package."""

from __future__ import annotations

import os
import sys

import click

from atoll_launcher.shipped import shipped


@click.command()
@click.option(
    "--rounds",
    type=click.IntRange(min=9),
    default=100,
    show_default=True,
    help="Rounds to train. Fewer than the default run on fast links, with 20 steps each.",
)
@click.option(
    "--out",
    default=".atoll/demo",
    show_default=True,
    metavar="DIR",
    help="Folder for the logs and the plot.",
)
def demo(rounds: int, out: str) -> None:
    """Train a small GPT with Auto on three islands here, kill one, add one, and check it all."""
    script = shipped("examples/demo.py")
    os.execv(sys.executable, [sys.executable, str(script), f"--rounds={rounds}", f"--out={out}"])
