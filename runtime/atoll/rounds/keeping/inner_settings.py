"""Keeps a checkpoint from overruling a script's new learning rate, weight decay or schedule.

The state of an optimizer or a schedule includes its settings. The job therefore records what the
script had made, and a resumed script that makes something else gets its way.

Thread: the user's.
"""

from __future__ import annotations

import copy
import logging
import math
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from atoll.model.optimizers import others_in
from atoll.rounds.course.settings import Settings
from atoll.rounds.keeping.following import count_of, schedules_in
from atoll.rounds.keeping.kept import load_numbers, numbers_of

logger = logging.getLogger(__name__)

_RATES = ("lr", "initial_lr", "max_lr", "min_lr")
_OF_GROUPS = ("betas", "eps", "weight_decay", "momentum", "max_lr", "min_lr")
_OF_SCHEDULES = (
    *("T_max", "T_0", "T_mult", "eta_min", "total_steps", "total_iters", "step_size", "gamma"),
    *("milestones", "_milestones", "start_factor", "end_factor", "factor", "power", "max_lrs"),
    "_schedule_phases",
)


class InnerSettings:
    """The inner optimizer, and the kept optimizers and schedules, as the script made them."""

    def __init__(self, inner: torch.optim.Optimizer, keep: Mapping[str, object]) -> None:
        self._optimizers = inner, *others_in(keep, inner)
        self._groups = [numbers_of(group) for group in self._live_groups()]
        self._schedules = {one: copy.deepcopy(one.state_dict()) for one in schedules_in(keep)}
        is_fresh = not any(count_of(schedule) for schedule in self._schedules)
        self.described = self._describe() if is_fresh else {}
        """Texts by name. Empty if the script has loaded a state of its own."""

    def after_resume(self, of_job: Settings, changed: Settings, *, is_known: bool) -> None:
        """Puts back the script's settings that have `changed` since the checkpoint, or that differ
        from the job's. Unless `is_known`, the checkpoint does not say what its script had made."""
        own = self.described
        differing = [name for name in own if of_job.get(name, own[name]) != own[name]]
        for name in differing:
            logger.warning(
                "%s is %s in this script, and %s in the job", name, own[name], of_job[name]
            )
        if names := {*differing, *(own.keys() & changed.keys())}:
            self._put_back(names)
        elif not is_known:
            for name, stored in self._describe().items():
                if own.get(name, stored) != stored:
                    logger.warning(
                        "%s is %s in the script, but the checkpoint's %s is used, because an "
                        "older atoll wrote it. Change it at the next resume, or with atoll set "
                        "lr_scale=",
                        *(name, own[name], stored),
                    )

    def _put_back(self, names: set[str]) -> None:
        is_of_rate = any(name.endswith("lr") or name.startswith("schedule.") for name in names)
        keys = {name.removeprefix("inner.") for name in names} | {*(_RATES if is_of_rate else ())}
        for group, made in zip(self._live_groups(), self._groups, strict=True):
            load_numbers(group, {key: made[key] for key in keys & made.keys()})
        # Most schedules compute a rate from the one before, so they must take their steps again.
        for schedule, made in self._schedules.items() if is_of_rate else ():
            steps = count_of(schedule)
            schedule.load_state_dict(copy.deepcopy(made))
            with warnings.catch_warnings(action="ignore"):
                for _ in range(int(min(steps, getattr(schedule, "total_steps", math.inf) - 1))):
                    schedule.step()

    def _live_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _describe(self) -> Settings:
        values: dict[str, dict[str, None]] = {}
        for name, value in self._settings():
            values.setdefault(name, {})[str(value)] = None
        return {name: "/".join(texts) for name, texts in values.items()}

    def _settings(self) -> Iterator[tuple[str, Any]]:
        for group in map(numbers_of, self._live_groups()):
            yield "inner.lr", group.get("initial_lr", group.get("lr"))
            yield from ((f"inner.{key}", group[key]) for key in _OF_GROUPS if key in group)
        schedules = list(self._schedules)
        for schedule in schedules:  # The list grows.
            schedules += getattr(schedule, "_schedulers", ())
            yield "schedule.kind", type(schedule).__name__
            known = (key for key in _OF_SCHEDULES if key in vars(schedule))
            yield from ((f"schedule.{key.lstrip('_')}", vars(schedule)[key]) for key in known)
