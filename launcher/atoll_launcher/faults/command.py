"""Defines the command `atoll chaos`."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

import click

from atoll.errors import MisuseError
from atoll_launcher import exit_codes
from atoll_launcher.faults.plan import USUAL, Fault, steps
from atoll_launcher.operating.commands import ADDRESS, locate_job
from atoll_launcher.trust.commands import TLS
from atoll_launcher.units import parse_duration


@click.command(
    epilog="Every island of the job must be a process of yours on this machine, unless you pass "
    "--here."
)
@ADDRESS
@click.option("--seed", type=int, metavar="N", help="Seed of the faults.  [default: any]")
@click.option(
    "--mtbf", default="60s", show_default=True, metavar="TIME", help="Mean time between faults."
)
@click.option("--duration", metavar="TIME", help="How long to run.  [default: until the job ends]")
@click.option(
    "--faults",
    metavar="LIST",
    help="Any of kill,freeze,cut (of a process), outage (of an island's link) and coordinator (an "
    "outage of its link).  [default: kill,freeze,cut]",
)
@click.option(
    "--hold",
    metavar="TIME[-TIME]",
    help="How long a fault lasts.  [default: 1s-20s; an outage lasts 2s-90s]",
)
@click.option(
    "--spare",
    type=click.IntRange(0),
    default=1,
    show_default=True,
    metavar="N",
    help="Strike no island while at most N islands are left.",
)
@click.option("--here", is_flag=True, help="Target local islands even if the job has others.")
@click.option("--dry-run", is_flag=True, help="List the faults of an hour, or of --duration.")
@click.option("--json", "as_json", is_flag=True, help="A line of JSON for each fault.")
@TLS
def chaos(
    address: str | None,
    seed: int | None,
    mtbf: str,
    duration: str | None,
    faults: str | None,
    hold: str | None,
    dry_run: bool,
    tls: Path | None,
    **options: Any,
) -> int:
    """Kill, freeze and cut off islands of your own job at random, or cut off its coordinator."""
    from atoll_launcher.faults.chaos import ChaosRequest, run_chaos

    try:
        kinds = None if faults is None else tuple(Fault(name.strip()) for name in faults.split(","))
    except ValueError as error:
        raise click.UsageError(f"--faults: {error}; there are {', '.join(Fault)}") from None
    chosen = secrets.randbelow(10_000) if seed is None else seed
    mtbf_s = _parse_seconds("--mtbf", mtbf)
    duration_s = None if duration is None else _parse_seconds("--duration", duration)
    ends = [] if hold is None else [_parse_seconds("--hold", x.strip()) for x in hold.split("-", 1)]
    span = (min(ends), max(ends)) if ends else None
    if dry_run:
        print(f"seed {chosen}")
        for step in steps(chosen, mtbf_s, kinds or USUAL, span):
            if step.at_s > (duration_s or 3600.0):
                break
            held = f" for {step.hold_s:g} s" if step.hold_s else ""
            print(f"{step.at_s:8.1f} s  #{step.number:<3} {step.fault}{held}, at {step.pick:.0%}")
        return exit_codes.OK
    coordinator, credentials = locate_job(address, tls)
    times = {"mtbf_s": mtbf_s, "duration_s": duration_s, "hold": span}
    request = ChaosRequest(address=coordinator, seed=chosen, faults=kinds, **options | times)
    return run_chaos(request, credentials)


def _parse_seconds(option: str, text: str) -> float:
    try:
        seconds = parse_duration(option, text)
    except MisuseError as error:
        raise click.UsageError(str(error)) from None
    if seconds < 1e-3:
        raise click.UsageError(f"{option} {text}: must be at least 1ms")
    return seconds
