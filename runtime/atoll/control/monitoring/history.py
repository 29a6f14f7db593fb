"""Keeps the data for the curves on the coordinator's status page: loss, throughput and so on.

It adds one point when it sees that a *round* has ended. A round is the training between two
exchanges among the *islands*, which are the job's model replicas. Old points are thinned out, so a
long job keeps its whole curve in bounded memory. The coordinator stores the points as JSON, so that
they survive its restart.

Only the coordinator's loop adds points. Any thread may read `points`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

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
    """The validation loss."""
    reward: float = math.nan
    """The mean reward, if the job does reinforcement learning."""


class _TokenSample(NamedTuple):
    """The value of `History._total_tokens` at one time."""

    unix_s: float
    total_tokens: int


class History:
    """Collects points from the statuses that `observe` is given."""

    def __init__(self) -> None:
        self.points: tuple[Point, ...] = ()
        """The points by rising round. The tuple is replaced as a whole, so readers need no lock."""
        self.followers_validation = math.nan
        """The validation loss from followers, which evaluate the job's weights without training.
        A point takes it if no training process has reported one."""
        self._tokens_by_peer: dict[PeerId, int] = {}
        """Maps each training process of the last status to the count of tokens that it reported."""
        self._total_tokens = 0
        """The sum of all increases of those counts. It never falls, also if a process leaves."""
        self._token_samples: deque[_TokenSample] = deque()
        """The recent samples, the oldest first. Each point adds one."""

    def saved(self) -> list[list[float | None]]:
        """Returns the points as JSON values, one row for each."""
        return [_row_of(point) for point in self.points]

    def restore(self, saved: Iterable[Sequence[float | None]]) -> None:
        """Loads the result of `saved`."""
        self.points = tuple(_point_of(row) for row in saved)

    def observe(self, status: JobStatus, unix_s: float) -> None:
        """Records a status. Adds a point if its round is neither 0 nor that of the last point."""
        self._count_tokens(status)
        last_round = self.points[-1].round if self.points else 0
        if status.round == last_round or not status.round:
            if not self._token_samples:  # The first point's throughput counts from here.
                self._token_samples.append(_TokenSample(unix_s, self._total_tokens))
            return
        tokens_per_s = self._sample_throughput(unix_s)
        point = Point(
            unix_s=unix_s,
            round=status.round,
            loss=status.loss,
            tokens_per_s=tokens_per_s,
            islands=len(status.members) // max(1, status.shards),  # Each has `shards` members.
            validation=_mean_reported(status, "validation_loss", self.followers_validation),
            reward=_mean_reported(status, "reward"),
        )
        kept = self.points
        if status.round < last_round:  # The job has gone back to a checkpoint.
            kept = tuple(earlier for earlier in kept if earlier.round < status.round)
        self.points = thin_out((*kept, point))

    def _count_tokens(self, status: JobStatus) -> None:
        """Adds what each process has trained since the last status. Its first report adds 0."""
        tokens_by_peer = {}
        for peer in status.peers:
            if peer.report is None:
                continue
            tokens = peer.report.tokens
            tokens_before = self._tokens_by_peer.get(peer.info.id, tokens)
            self._total_tokens += max(0, tokens - tokens_before)
            tokens_by_peer[peer.info.id] = tokens
        self._tokens_by_peer = tokens_by_peer

    def _sample_throughput(self, unix_s: float) -> float:
        """Adds a sample, and returns the tokens per second, or NaN.

        They count from the newest sample that is at least `WINDOW_S` old, or else from the oldest.
        """
        samples = self._token_samples
        while len(samples) > 1 and samples[1].unix_s <= unix_s - WINDOW_S:
            samples.popleft()
        tokens_per_s = math.nan
        if samples and unix_s > samples[0].unix_s:
            start = samples[0]
            tokens_per_s = (self._total_tokens - start.total_tokens) / (unix_s - start.unix_s)
        samples.append(_TokenSample(unix_s, self._total_tokens))
        return tokens_per_s


def _row_of(point: Point) -> list[float | None]:
    """Returns a point in the stored format, which later releases must be able to read.

    A row has these six values, and the reward as a seventh only if that is finite. JSON has no NaN,
    so None stands for it.
    """
    values = [
        point.unix_s,
        point.round,
        point.loss,
        point.tokens_per_s,
        point.islands,
        point.validation,
    ]
    if math.isfinite(point.reward):
        values.append(point.reward)
    return [None if math.isnan(value) else value for value in values]


def _point_of(row: Sequence[float | None]) -> Point:
    """Reads a result of `_row_of`."""
    unix_s, round_, loss, tokens_per_s, islands, validation, *optional = row
    reward = optional[0] if optional else None
    return Point(
        unix_s=float(unix_s or 0),
        round=int(round_ or 0),
        loss=_float_or_nan(loss),
        tokens_per_s=_float_or_nan(tokens_per_s),
        islands=int(islands or 0),
        validation=_float_or_nan(validation),
        reward=_float_or_nan(reward),
    )


def _float_or_nan(value: float | None) -> float:
    return math.nan if value is None else float(value)


def _mean_reported(status: JobStatus, field: str, otherwise: float = math.nan) -> float:
    """Returns the mean of a field's finite values in the latest reports, or else `otherwise`."""
    values = [getattr(peer.report, field) for peer in status.peers if peer.report is not None]
    known: list[float] = [value for value in values if math.isfinite(value)]
    return sum(known) / len(known) if known else otherwise


def thin_out(points: tuple[T, ...], most: int = MAX_POINTS) -> tuple[T, ...]:
    """Drops every second point of the older half if there are too many."""
    if len(points) <= most:
        return points
    half = len(points) // 2
    return points[:half:2] + points[half:]


def compute_and_wait_s(report: Report) -> tuple[float, float]:
    """Returns the seconds that an island computed and waited in its last round, or zeros."""
    if not report.contributed and not report.tokens_per_s:
        return 0.0, 0.0  # After a join or a comeback, a round without steps shows no speed.
    wait_s = min(report.sync_s, report.round_s)
    compute_s = report.round_s - wait_s
    return compute_s, wait_s
