"""The parts of `atoll top`'s screen, for rich. Pure functions."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from rich.console import Console, Group
from rich.live import Live
from rich.panel import Panel
from rich.text import Text

from atoll_launcher.watch.headline import render_verdict
from atoll_launcher.watch.verdict import LocalVerdict

BARS = "▁▂▃▄▅▆▇█"
STYLES = {
    "training": "green",
    "exchanging": "cyan",
    "member": "green",
    "finished": "dim",
    "hangs": "bold red",
    "crashed": "bold red",
    "given up": "bold red",
}


def sparkline(values: Sequence[float], width: int) -> str:
    """Draws the values as at most `width` bars, averaging neighbours if there are more."""
    if not values or width < 1:
        return ""
    bins = min(width, len(values))
    edges = [len(values) * i // bins for i in range(bins + 1)]
    means = [sum(values[a:b]) / (b - a) for a, b in itertools.pairwise(edges) if b > a]
    low, high = min(means), max(means)
    span = (high - low) or 1.0
    return "".join(BARS[round((mean - low) / span * (len(BARS) - 1))] for mean in means)


def clock(seconds: float) -> str:
    """Formats a duration as 1:02:03, or as 02:03 below one hour."""
    minutes, second = divmod(max(0, int(seconds)), 60)
    hours, minute = divmod(minutes, 60)
    return f"{hours}:{minute:02}:{second:02}" if hours else f"{minute:02}:{second:02}"


def open_live(*, screen: bool = False) -> Live:
    """Returns a view that is drawn only on request, and leaves the standard streams alone."""
    return Live(
        console=Console(),
        screen=screen,
        auto_refresh=False,
        redirect_stdout=False,
        redirect_stderr=False,
    )


def head_panel(title: str, verdict: LocalVerdict | None, text: Text, keys: str = "") -> Panel:
    """Frames the verdict and the `text` below it. `keys` says which keys the screen takes."""
    parts = [] if verdict is None else [render_verdict(verdict, max_findings=2)]
    body, heading = Group(*parts, text), Text(f"atoll  {title}")
    return Panel(body, title=heading, title_align="left", subtitle=keys, subtitle_align="right")
