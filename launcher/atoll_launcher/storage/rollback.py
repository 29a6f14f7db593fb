"""Defines `atoll rollback`, and `atoll checkpoints pin` and `unpin`."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import click

from atoll.control.monitoring import stored_rounds as history
from atoll.storage.checkpoint import catalog, marks, rollbacks
from atoll.storage.checkpoint.storage import open_storage
from atoll_launcher.exit_codes import ConfirmationRequired, LauncherError, NoJob
from atoll_launcher.operating.commands import ANYWAY, WHY, with_consent
from atoll_launcher.operating.steering import send_order
from atoll_launcher.trust.commands import TLS
from atoll_launcher.watch.running_jobs import is_address

_ROUND = click.IntRange(min=1)


@click.command()
@click.argument("job", metavar="[HOST:PORT | URL]", required=False)
@click.option("--to", type=_ROUND, metavar="ROUND", help="[default: the last healthy checkpoint]")
@click.option("--skip-data", is_flag=True, help="Do not train on the undone rounds' samples again.")
@WHY
@ANYWAY
@TLS
def rollback(
    job: str | None, to: int | None, skip_data: bool, why: str, anyway: bool, tls: Path | None
) -> None:
    """Take a job back to an earlier checkpoint, and set the later ones aside.

    Name a running job by its coordinator, and a stopped one by the URL of its checkpoints.
    """
    if job is not None and not is_address(job):
        print(with_consent(lambda consent: _roll_back(job, to, skip_data, consent), anyway))
        return
    try:
        given = send_order("rollback", job, tls, why, {"to": to, "skip_data": skip_data})
    except NoJob as error:
        raise NoJob(f"{error}. For a stopped job: atoll rollback URL", error.code) from None
    to = [order.values["to"] for order in given.orders if order.kind == "rollback"][-1]
    print(f"the job goes back to round {to}: its islands save, and start again")


def _roll_back(url: str, to: int | None, skips: bool, anyway: bool) -> str:
    root = open_storage(url)
    with _storage_errors(url):
        listed = catalog.survey(url)
        values = {
            c.key[0]: c.manifest.values for c in reversed(listed) if c.is_sound and c.manifest
        }
        if not values:
            raise LauncherError(f"no whole checkpoint at {url}; check the URL")
        to = history.target(history.stored_rounds(values), to, skips)
        later = [checkpoint for checkpoint in listed if checkpoint.key[0] > to]
        if to == max(values):
            raise LauncherError(
                f"round {to} is the newest checkpoint, and the job resumes from it anyway; "
                "choose an earlier one with --to"
            )
        if marks.members_at(root) and not anyway:
            raise ConfirmationRequired(
                f"islands that use {url} are still running, or were killed. A running job needs "
                "atoll rollback HOST:PORT"
            )
        lines = [rollbacks.lineage_of(checkpoint.manifest) for checkpoint in listed]
        last = rollbacks.generation(*root.folders(), *lines)
        number = history.next_number(last, time.time())
        rollbacks.apply(root, [history.Rollback(number, to, skips)])
    aside = ", ".join(map(str, sorted({checkpoint.key[0] for checkpoint in later})))
    return f"the job will resume from round {to}; set aside: {aside}"


@click.command()
@click.argument("url", metavar="URL")
@click.argument("round_", type=_ROUND, metavar="ROUND")
def pin(url: str, round_: int) -> None:
    """Keep the checkpoint of ROUND at URL, however old it gets."""

    def whole() -> dict[int, tuple[int, str]]:
        return {c.key[0]: c.stamped for c in reversed(catalog.survey(url)) if c.is_sound}

    with _storage_errors(url):
        if round_ in (stored := whole()):
            open_storage(url).put_mark(marks.pin_of(*stored[round_]), b"")
            stored = whole()  # A running job may have deleted it just now.
    if round_ not in stored:
        known = ", ".join(map(str, stored)) or "none"
        raise LauncherError(f"round {round_} is not stored at {url}; stored are: {known}")
    print(f"round {round_} is pinned")


@click.command()
@click.argument("url", metavar="URL")
@click.argument("round_", type=_ROUND, metavar="ROUND")
def unpin(url: str, round_: int) -> None:
    """Let the job delete the checkpoint of ROUND at URL when it is old."""
    root = open_storage(url)
    with _storage_errors(url):
        pinned = [key for key in marks.pinned_in(root.folders()) if key[0] == round_]
        if not pinned:
            raise LauncherError(f"round {round_} is not pinned; see atoll checkpoints list {url}")
        for key in pinned:
            root.remove_mark(marks.pin_of(*key))
    print(f"round {round_} is no longer pinned")


@contextlib.contextmanager
def _storage_errors(url: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise LauncherError(f"{url}: {error.strerror or error}; check the URL") from error
