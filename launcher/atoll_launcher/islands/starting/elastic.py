"""Options of `atoll run --elastic`. Without --islands it supervises each worker like an island."""

from __future__ import annotations

import click


def with_workers(
    given: dict[str, object], *, elastic: bool, workers: int | None
) -> dict[str, object]:
    """Translates --elastic and --workers into ordinary settings.

    Workers default to one thread each, so that all compute identical results. Raises UsageError for
    contradictory options.
    """
    if not elastic:
        if workers is not None:
            raise click.UsageError("--workers needs --elastic; use --islands for ordinary islands")
        return given
    for key in ("nproc_per_node", *["nnodes"] * ("islands" in given)):
        if key in given:
            raise click.UsageError(
                f"--{key.replace('_', '-')} cannot be combined with --elastic; use --workers"
            )
    if workers is None or workers < 1:
        raise click.UsageError("--elastic needs --workers N, at least 1")
    return given if "islands" in given else {"threads": 1, **given, "islands": workers}
