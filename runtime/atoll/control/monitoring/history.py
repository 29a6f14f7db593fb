"""Keeps one point per round for the page's curves, and thins out old points.

Only the coordinator's loop adds points. Any thread may read `points`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass
from typing import TypeVar

from atoll.control.membership.events import JobStatus
from atoll.control.membership.messages import PeerId, Report

MAX_POINTS = 1200
"""More than a screen can show. Beyond it, every second point of the older half is dropped."""

WINDOW_S = 2.0
"""Throughput is averaged over at least this time, because short rounds arrive in bursts."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Point:
    """The figures of a completed round. NaN means unknown."""

    unix_s: float
    round: int
    loss: float
    tokens_per_s: float
    islands: int
    validation: float = math.nan
    reward: float = math.nan


class History:
    """Collects points from the statuses that `observe` is given."""

    def __init__(self) -> None:
        self.points: tuple[Point, ...] = ()
        self.followers_validation = math.nan
        self._tokens: dict[PeerId, int] = {}
        self._total_tokens = 0
        self._token_samples: deque[tuple[float, int]] = deque()

    def saved(self) -> list[list[float | None]]:
        """Returns the points as JSON values."""
        rows = (astuple(point)[: 6 + math.isfinite(point.reward)] for point in self.points)
        return [[None if math.isnan(value) else value for value in row] for row in rows]

    def restore(self, saved: Iterable[Sequence[float | None]]) -> None:
        """Loads the result of `saved`."""
        self.points = tuple(
            Point(
                unix_s=float(unix_s or 0),
                round=int(round_ or 0),
                loss=_float_or_nan(loss),
                tokens_per_s=_float_or_nan(tokens_per_s),
                islands=int(islands or 0),
                validation=_float_or_nan(validation),
                reward=_float_or_nan(reward[0] if reward else None),
            )
            for unix_s, round_, loss, tokens_per_s, islands, validation, *reward in saved
        )

    def observe(self, status: JobStatus, unix_s: float) -> None:
        """Records a status. Adds a point if a round has ended.

        Throughput counts the tokens reported since the newest point that is at least WINDOW_S old.
        """
        tokens_by_peer = {}
        for peer in status.peers:
            if peer.report is not None:
                tokens = peer.report.tokens
                self._total_tokens += max(0, tokens - self._tokens.get(peer.info.id, tokens))
                tokens_by_peer[peer.info.id] = tokens
        self._tokens = tokens_by_peer
        last = self.points[-1].round if self.points else 0
        if status.round == last or not status.round:
            if not self._token_samples:
                self._token_samples.append((unix_s, self._total_tokens))
            return
        while len(self._token_samples) > 1 and self._token_samples[1][0] <= unix_s - WINDOW_S:
            self._token_samples.popleft()
        since_s, before = self._token_samples[0] if self._token_samples else (unix_s, 0)
        rate = (self._total_tokens - before) / (unix_s - since_s) if unix_s > since_s else math.nan
        self._token_samples.append((unix_s, self._total_tokens))
        point = Point(
            unix_s=unix_s,
            round=status.round,
            loss=status.loss,
            tokens_per_s=rate,
            islands=len(status.members) // max(1, status.shards),
            validation=_mean_reported(status, "validation_loss", self.followers_validation),
            reward=_mean_reported(status, "reward"),
        )
        # If the job has rolled back to a checkpoint, drop the points after it.
        kept = (
            self.points
            if status.round > last
            else (p for p in self.points if p.round < status.round)
        )
        self.points = thin_out((*kept, point))


def _float_or_nan(value: float | None) -> float:
    return math.nan if value is None else float(value)


def _mean_reported(status: JobStatus, field: str, otherwise: float = math.nan) -> float:
    """Returns the mean of a field in the peers' latest reports, if they have any."""
    values = (getattr(peer.report, field) for peer in status.peers if peer.report is not None)
    known: list[float] = [*filter(math.isfinite, values)]
    return sum(known) / len(known) if known else otherwise


def thin_out(points: tuple[T, ...], most: int = MAX_POINTS) -> tuple[T, ...]:
    """Drops every second point of the older half if there are too many."""
    if len(points) <= most:
        return points
    half = len(points) // 2
    return points[:half:2] + points[half:]


def compute_and_wait_s(report: Report) -> tuple[float, float]:
    """Returns the seconds that an island computed and waited in its last round, or zeros."""
    if not report.contributed and not report.tokens:
        return 0.0, 0.0  # A joiner's first round has no steps, so it does not show its speed.
    waiting = min(report.sync_s, report.round_s)
    return report.round_s - waiting, waiting
