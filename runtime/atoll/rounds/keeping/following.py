"""Moves the learning-rate schedules in `keep=` along with the job's steps.

A slow island takes fewer steps than the job, and would otherwise still train at a high rate when
the others have annealed theirs.

Thread: the user's, between two steps.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

_STEPS_OBSERVED = 2
"""A schedule follows the job once it has advanced with this many steps in a row. One that the
script advances once a round or a pass is left alone."""


class FollowingSchedules:
    """Advances the schedules that count inner steps, when they are behind the job."""

    def __init__(self, keep: Mapping[str, object]) -> None:
        self._counts: dict[Any, list[int]] = {one: [] for one in schedules_in(keep)}
        self._lag: dict[Any, int] = {}

    def after_step(self, own_steps: int) -> None:
        """Notes the schedules' counts when this process has taken `own_steps` steps."""
        for schedule, counts in self._counts.items():
            counts[:] = *counts[-_STEPS_OBSERVED:], count_of(schedule) - own_steps
            if len(counts) > _STEPS_OBSERVED and len(set(counts)) == 1:
                # A script may advance its schedule after `outer.step()`, one step later.
                self._lag.setdefault(schedule, int(counts[0] != 0))

    def advance_to(self, steps: int) -> None:
        """Steps every schedule that follows the job until it has counted `steps`."""
        for schedule, lag in self._lag.items():
            last = getattr(schedule, "total_steps", math.inf) - 1  # OneCycleLR raises beyond it.
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", r".*optimizer\.step\(\)")
                for _ in range(int(min(steps - lag, last)) - count_of(schedule)):
                    schedule.step()


def schedules_in(keep: Mapping[str, object]) -> list[LRScheduler]:
    """Returns the kept schedules that count steps."""
    # Accelerate wraps a schedule, and torchtitan holds several.
    parts = (getattr(obj, "scheduler", obj) for obj in keep.values())
    return [
        one
        for obj in parts
        for one in ([obj] if isinstance(obj, LRScheduler) else getattr(obj, "schedulers", ()))
        if isinstance(one, LRScheduler) and not isinstance(one, ReduceLROnPlateau)
    ]


def count_of(schedule: Any) -> int:
    """Returns a schedule's steps. ChainedScheduler leaves the counting to its parts."""
    counting = schedule if hasattr(schedule, "last_epoch") else schedule._schedulers[0]
    return int(counting.last_epoch)


def rates_of(optimizer: torch.optim.Optimizer) -> list[float]:
    return [float(group["lr"]) for group in optimizer.param_groups]


def set_rates(optimizer: torch.optim.Optimizer, rates: list[float]) -> None:
    for group, rate in zip(optimizer.param_groups, rates, strict=True):
        group["lr"] = group["lr"].fill_(rate) if torch.is_tensor(group["lr"]) else rate
