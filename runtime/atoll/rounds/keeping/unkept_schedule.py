"""Detects a learning-rate schedule that is missing from `keep=` on an island that joins late.

Such a schedule would restart at its initial rate while the other islands are far ahead.

Thread: the user's.
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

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
        self._counts: dict[Any, int] = {}
        self._missed = 0

    def after_step(self, steps_of_job: int) -> None:
        """Runs after each of the first two steps. `steps_of_job` counts the job's earlier steps."""
        if self._is_done:
            return
        if self._counts:
            self._is_done = True
            self._advance()
            return
        if steps_of_job and any("initial_lr" in group for group in self._inner.param_groups):
            # An optimizer has no reference to its schedules, so search the heap once.
            schedules = [obj for obj in gc.get_objects() if issubclass(type(obj), LRScheduler)]
            own = [obj for obj in schedules if getattr(obj, "optimizer", None) is self._inner]
            self._counts = {obj: getattr(obj, "last_epoch", 0) for obj in own}
        self._missed = steps_of_job
        # There is nothing to do if no schedule exists or the script has resumed it.
        self._is_done = max(self._counts.values(), default=2) > 1

    def _advance(self) -> None:
        """Warns, and moves the schedule to the job's step if it has a closed form."""
        (schedule, before), *others = self._counts.items()
        # A subclass or a lambda may already add the job's round to its own count.
        has_formula = "_get_closed_form_lr" in vars(type(schedule))
        outcome = "begins anew"
        if has_formula and not others and schedule.last_epoch == before + 1:
            schedule.last_epoch += self._missed
            schedule._last_lr = rates = schedule._get_closed_form_lr()
            for group, rate in zip(self._inner.param_groups, rates, strict=True):
                group["lr"] = group["lr"].fill_(rate) if torch.is_tensor(group["lr"]) else rate
            outcome = "was moved there after two steps"
        logger.warning(
            "the job is at about step %d, and this island's %s %s; %s, so that it follows the job "
            "exactly",
            self._missed,
            type(schedule).__name__,
            outcome,
            self._advice,
        )
