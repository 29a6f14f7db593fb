"""What `atoll top` remembers of a job's events. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from atoll_launcher.watch.events import Event, Kind
from atoll_launcher.watch.plain import add_timestamp, plain_line

LINES_KEPT = 8
# More points than a sparkline can show on any terminal.
LOSSES_KEPT = 400


@dataclass(frozen=True, slots=True, kw_only=True)
class Dashboard:
    """The losses and the lines that `atoll top` shows beside the job's status."""

    started_at_s: float
    address: str = ""
    losses: tuple[float, ...] = ()
    lines: tuple[str, ...] = ()


def advance(state: Dashboard, event: Event) -> Dashboard:
    """Returns the state after an event."""
    if event.kind is Kind.ROUND and math.isfinite(loss := event.number("loss")):
        return replace(state, losses=(*state.losses, loss)[-LOSSES_KEPT:])
    if event.kind in (Kind.ROUND, Kind.VERDICT) or (line := plain_line(event)) is None:
        return state
    return replace(state, lines=(*state.lines, add_timestamp(line, event.time_s))[-LINES_KEPT:])
