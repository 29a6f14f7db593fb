"""Moves a trainer's learning-rate schedule to any step, forwards or backwards.

A trainer advances its schedule with each of its own steps, but the job may be faster or slower.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from atoll.restoring.schedules import (
    count_of,
    counts_steps,
    last_count_of,
    rates_of,
    set_rates,
)
from atoll.trainers.state.kept_state import Part, Values
from atoll.training.job.resuming import changed_on_resume

if TYPE_CHECKING:
    from atoll.methods.method import Method


def rates_part(method: Method, schedules: Callable[[], Collection[Any]], planned: int) -> Part:
    """Keeps the learning rates that a metric or a hook has set, unless the script has changed its
    own, or the `planned` steps."""
    inner, following = method.inner, [one for one in schedules() if hasattr(one, "patience")]

    def place() -> list[float]:
        counts = map(count_of, filter(counts_steps, schedules()))
        return [planned, float(inner.defaults.get("lr") or 0), *counts]

    def read() -> Values:
        states = [one.state_dict() for one in following]
        return {"place": place(), "rates": rates_of(inner), "states": states}

    def load(values: Values) -> None:
        shared = method.rounds.shared
        if not changed_on_resume(shared.progress_state, shared.round):
            for one, state in zip(following, values["states"], strict=True):
                one.load_state_dict(state)
            if values["place"] == place() and len(values["rates"]) == len(inner.param_groups):
                set_rates(inner, values["rates"])

    return Part(read, load, "make the same schedules on all islands")


class ForeignSchedule(LRScheduler):
    """Makes a schedule of another class, such as timm's, look like one of torch's.

    `advance(count)` takes its next step, which is number `count`. It may count by itself.
    """

    def __init__(self, schedule: Any, optimizer: Any, advance: Callable[[int], None]) -> None:
        # LRScheduler's constructor would take a step.
        self.schedule, self.optimizer, self.last_epoch = schedule, optimizer, 0
        self._advance = advance

    def step(self, epoch: int | None = None) -> None:
        self.last_epoch += 1
        self._advance(self.last_epoch)

    def state_dict(self) -> dict[str, Any]:
        return {"count": self.last_epoch, "own": self.schedule.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.last_epoch = state_dict["count"]
        self.schedule.load_state_dict(state_dict["own"])


class MovableSchedule:
    """Wraps a schedule of torch's that takes `rate` steps for each optimizer step."""

    def __init__(self, schedule: Any, rate: float = 1) -> None:
        self._schedule, self.rate = schedule, rate
        self._first = self._latest = self._snapshot()

    def rewind(self) -> None:
        """Puts the schedule and its optimizer's rates back to where they were when wrapped."""
        self._latest = self._first
        self._load(self._first)

    def move_to(self, step: int) -> None:
        schedule = self._schedule
        # OneCycleLR raises if the trainer's next step takes it beyond its total.
        last = last_count_of(schedule) + 1 - math.ceil(self.rate)
        target, count = int(min(step * self.rate + 1e-9, last)), count_of(schedule)
        if target == count:
            return
        is_formula = type(schedule) is LambdaLR or hasattr(schedule, "last_batch_iteration")
        if is_formula:
            schedule.last_epoch = target - 1
        elif target < count:  # Most schedules compute a rate from the one before.
            self._load(self._latest if self._latest[0] <= target else self._first)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # The optimizer may not have stepped yet.
            for _ in range(target - count_of(schedule)):
                schedule.step()
        if target < count and not is_formula:
            self._latest = self._snapshot()

    def _snapshot(self) -> tuple[int, Any, list[float]]:
        schedule = self._schedule
        state = None if type(schedule) is LambdaLR else copy.deepcopy(schedule.state_dict())
        return count_of(schedule), state, rates_of(schedule.optimizer)

    def _load(self, snapshot: tuple[int, Any, list[float]]) -> None:
        count, state, rates = snapshot
        if state is None:
            self._schedule.last_epoch = count
        else:
            self._schedule.load_state_dict(copy.deepcopy(state))
        set_rates(self._schedule.optimizer, rates)
