"""Renders the verdict as styled text, with which `atoll run`, `status` and `top` begin."""

from __future__ import annotations

from rich.text import Text

from atoll_launcher.watch.verdict import LocalVerdict

HEADLINE_STYLES = {"well": "green", "note": "green", "warning": "bold yellow", "alarm": "bold red"}
"""The headline's style for each level."""
FINDING_STYLES = {"note": "dim", "warning": "yellow", "alarm": "red"}
ADVICE_PREFIX = "What to do:"


def render_verdict(verdict: LocalVerdict, *, max_findings: int = 100) -> Text:
    """Returns the headline, its advice, and at most `max_findings` further findings."""
    text = Text(overflow="fold")
    text.append(verdict.head.text, style=HEADLINE_STYLES.get(verdict.head.level, "bold yellow"))
    if verdict.head.advice:
        text.append(f"\n  {ADVICE_PREFIX} {verdict.head.advice}", style="bold")
    for line in verdict.also[:max_findings]:
        text.append(f"\n{line.text}", style=FINDING_STYLES.get(line.level, "yellow"))
        if line.advice:
            text.append(f"\n  {ADVICE_PREFIX} {line.advice}")
    if verdict.progress:
        text.append(f"\n{verdict.progress[0].upper()}{verdict.progress[1:]}")
    return text
