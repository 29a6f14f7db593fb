"""Times an island's steps and exchanges, for a policy that chooses settings.

A step's time has no wait for other islands, wherever in the step the loop waits. Otherwise an
island would be taken for slow because it waits, get fewer steps, and wait even longer.

Thread: the user's.
"""

from __future__ import annotations

import contextlib
import math
import statistics
import threading
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from atoll.control.progress.report import Timing
from atoll.model import remote
from atoll.system.accelerator.bus import Timer
from atoll.training.island.vote import Topic

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    import torch

    from atoll.session.session import Session
    from atoll.training.island.vote import IslandVote

_MAX_MICROS = (1 << 32) - 1  # 71 minutes


class _Lap(NamedTuple):
    """A part of a step between two waits. An elastic island has copied its model for `copy_s`."""

    timer: Timer
    copy_s: float
    ends_step: bool


class Stopwatch:
    """Measures the time that the script spends between two calls of `step()`, less its waits.

    An accelerator times its steps itself, since the host runs ahead of it."""

    def __init__(
        self, session: Session, vote: IslandVote, device: torch.device | None, fragments: int = 1
    ) -> None:
        """`device` holds the model."""
        self._session, self._vote, self._device = session, vote, device
        self._served_bytes = 0
        self._steps_s: list[float] = []
        self._laps_s = self._copied_s = 0.0
        self._timer: Timer | None = None  # The first step has none, since it includes compilation.
        self._thread = 0  # that has started the timer
        self._queued: deque[_Lap] = deque()
        self._mean_step_s = 0.0  # of the last round
        self.next_step_s = 0.0
        """When a device would end one more step, as of `keep_up`; 0 if there is no device."""
        self._ops_s: deque[float] = deque(maxlen=fragments)
        self._exchange_s = self._copy_s = self._replay_s = 0.0
        self._agreement: Callable[[], float] = float
        session.activity.enclose_waits(self.aside)

    def note(self, seconds: float, *, replay_s: float, agreement: Callable[[], float]) -> None:
        """Keeps the measurements of an op for the next report. Any thread may call it.

        `agreement` returns that of all fragments. An exchange lasts as long as their ops together.
        """
        self._ops_s.append(seconds)
        self._exchange_s = sum(self._ops_s) * (len(self._ops_s) == self._ops_s.maxlen)
        self._replay_s, self._agreement = replay_s, agreement

    def pause(self, *, ends_step: bool = True) -> None:
        """Ends a step or a lap, without waiting for the device."""
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.stop()
            self._queued.append(_Lap(timer, remote.copy_s() - self._copied_s, ends_step))
            self._read(at_least=0)

    def keep_up(self) -> None:
        """Keeps the host from running more than a step ahead. A device that it has to wait for
        still has a whole step queued, so this costs no time."""
        if self._device is not None and self._device.type == "cuda":
            self._read(at_least=len(self._steps_s) + self._queued_steps - 1)
            self.next_step_s = self._mean_step_s * (1 + self._queued_steps)

    def resume(self) -> None:
        self._copied_s, self._thread = remote.copy_s(), threading.get_ident()
        self._timer = Timer(self._device)

    @contextlib.contextmanager
    def aside(self) -> Iterator[None]:
        """Leaves a block out of the running step. In other threads it does nothing."""
        with contextlib.ExitStack() as stack:
            if self._thread == threading.get_ident() and self._timer is not None:
                self.pause(ends_step=False)
                stack.callback(self.resume)
            yield

    @property
    def _queued_steps(self) -> int:
        return sum(lap.ends_step for lap in self._queued)

    def _read(self, *, at_least: int) -> None:
        """Takes the times of the laps that have ended, and waits until it has so many steps."""
        while self._queued and (len(self._steps_s) < at_least or self._queued[0].timer.is_done):
            lap = self._queued.popleft()
            self._laps_s += max(0.0, lap.timer.seconds() - lap.copy_s)
            if lap.ends_step:
                self._steps_s.append(self._laps_s)
                self._laps_s = 0.0

    def take(self) -> Timing:
        """Returns the times of the island's slowest processes. All of them must call it."""
        self._read(at_least=1)
        step_s, self._steps_s = statistics.fmean(self._steps_s or [0.0]), []
        self._mean_step_s = step_s or self._mean_step_s
        step, exchange = (min(_MAX_MICROS, int(s * 1e6)) for s in (step_s, self._exchange_s))
        words = self._vote.gather(Topic.SPEED, step << 32 | exchange)
        before_s, self._copy_s = self._copy_s, remote.copy_s()
        served = self._session.engine.stats().donated_bytes
        served_before, self._served_bytes = self._served_bytes, served
        return Timing(
            self._session.island,
            max(word >> 32 for word in words) / 1e6,
            max(word & _MAX_MICROS for word in words) / 1e6,
            0.0 if math.isnan(agreement := self._agreement()) else round(agreement, 3),
            round(max(0.0, self._copy_s - before_s), 6),
            max(self._vote.gather(Topic.SPEED, int(self._replay_s * 1e6))) / 1e6,
            sum(self._vote.gather(Topic.SPEED, max(0, served - served_before))),
        )
