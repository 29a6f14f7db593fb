"""Detects a learning-rate schedule that is missing from `keep=` on an island that joins late.

Such a schedule would restart at its initial rate while the other islands are far ahead.

Thread: the user's.
"""

from __future__ import annotations

import bisect
import copy
import gc
import logging
import math
import warnings
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, OneCycleLR, SequentialLR

from atoll.rounds.keeping.following import set_rates

logger = logging.getLogger(__name__)

_KEEP_IT = 'make it before the method and pass keep={"schedule": schedule}'


class UnkeptSchedule:
    """Watches an island's first two steps to see whether a schedule counts steps from zero."""

    def __init__(
        self, inner: torch.optim.Optimizer, keep: Mapping[str, object], advice: str = _KEEP_IT
    ) -> None:
        self._inner, self._advice = inner, advice
        self._is_done = any(
            hasattr(obj, "get_last_lr") or hasattr(obj, "schedulers") for obj in keep.values()
        )
        self._first_rates = [float(group.get("lr") or 0) for group in inner.param_groups]
        self._counts: dict[Any, int] = {}
        self._missed = 0

    def after_step(self, steps_of_job: int) -> None:
        """Runs after each of the first two steps. `steps_of_job` counts the job's earlier steps."""
        if self._is_done:
            return
        if self._counts:
            (schedule, before), *others = self._counts.items()
            counts_steps = not others and schedule.last_epoch == before + 1
            is_moved = counts_steps and self._move(schedule)
            self._finish(schedule, "was moved there" if is_moved else "begins anew")
            return
        if steps_of_job and any("initial_lr" in group for group in self._inner.param_groups):
            self._counts = {one: getattr(one, "last_epoch", 0) for one in _find(self._inner)}
        self._missed = steps_of_job
        # There is nothing to do if no schedule exists or the script has resumed it.
        self._is_done = max(self._counts.values(), default=2) > 1

    def before_step(self, steps_of_job: int) -> None:
        """Replaces `after_step` where the optimizer has received the job's rates. If the schedule
        arrives at those by counting the job's steps, already the first step has the right ones."""
        self.after_step(steps_of_job)
        if self._is_done or list(self._counts.values()) != [0]:
            return
        (schedule,) = self._counts

        def fits(step: int) -> bool:
            rates = _rates_at(schedule, step)
            return rates is not None and all(map(math.isclose, rates, self._first_rates))

        # The state was copied before or after the loop stepped its schedule.
        if (fits(steps_of_job - 1) or fits(steps_of_job)) and not fits(0):
            self._move(schedule)
            self._finish(schedule, "was moved there")

    def _move(self, schedule: Any) -> bool:
        """Adds the missed steps to the schedule. Returns False if its rates there are unknown."""
        step = schedule.last_epoch + self._missed
        if (rates := _rates_at(schedule, step)) is None:
            return False
        part, own_step = _part_at(schedule, step)
        schedule.last_epoch, part.last_epoch = step, own_step
        schedule._last_lr = part._last_lr = rates
        set_rates(self._inner, rates)
        return True

    def _finish(self, schedule: object, outcome: str) -> None:
        self._is_done = True
        logger.warning(
            "the job is at about step %d, and this island's %s %s; %s, so that it follows the job "
            "exactly",
            self._missed,
            type(schedule).__name__,
            outcome,
            self._advice,
        )


def _find(inner: torch.optim.Optimizer) -> list[LRScheduler]:
    """Searches the heap, because an optimizer has no reference to its schedules."""
    schedules = [obj for obj in gc.get_objects() if issubclass(type(obj), LRScheduler)]
    own = [obj for obj in schedules if getattr(obj, "optimizer", None) is inner]
    parts = [part for one in own if type(one) is SequentialLR for part in one._schedulers]
    return [one for one in own if one not in parts]


def _part_at(schedule: Any, step: int) -> tuple[Any, int]:
    """Returns the schedule that sets the rates at a step, and its own count there."""
    if type(schedule) is not SequentialLR:
        return schedule, step
    index = bisect.bisect_right(schedule._milestones, step)
    return schedule._schedulers[index], step - [0, *schedule._milestones][index]


def _rates_at(schedule: Any, step: int) -> list[float] | None:
    """Returns None for a subclass or a function that may add the job's steps to its own count."""
    part, step = _part_at(schedule, step)
    kind, probe = type(part), copy.copy(part)
    probe.last_epoch = step
    if "_get_closed_form_lr" in vars(kind):
        return [float(rate) for rate in probe._get_closed_form_lr()]
    if kind is LambdaLR and all(map(_counts_from_zero, part.lr_lambdas)):
        factors = (function(step) for function in part.lr_lambdas)
        return [float(base * factor) for base, factor in zip(part.base_lrs, factors, strict=True)]
    if kind is OneCycleLR and step <= part.total_steps:
        probe.cycle_momentum = False  # It would write the momentum to the optimizer.
        with warnings.catch_warnings(action="ignore"):
            return [float(rate) for rate in probe.get_lr()]
    return None


def _counts_from_zero(function: Callable[[int], float]) -> bool:
    """Returns whether a factor is one of transformers', or a warm-up that has not begun."""
    module = getattr(getattr(function, "func", function), "__module__", "")
    if module == "transformers.optimization":
        return True
    first, second = function(0), function(1)
    return 0 <= first < second and first <= 0.501 * second
