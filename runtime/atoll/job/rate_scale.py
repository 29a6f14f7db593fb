"""Factors on the inner learning rate: `lr_scale`, and `inner_gain`, which spares weight decay.
A method with a gain also ramps the rate of an Adam that begins without moments in mid-run.

The rate is scaled only while the optimizer steps. Schedules, scripts, their closures and hooks, and
checkpoints see their own value, so the factor applies exactly once however the rate is computed.
The same holds for the beta2 that goes with a gain, and for the beta1 of `damping`.
"""

from __future__ import annotations

from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from atoll.course.settings import FRESH, OUTER_GAIN, Adjustable, Settings
from atoll.job import damping, rate_limit
from atoll.model import remote
from atoll.model.optimizers import (
    averages_squares,
    decouples_decay,
    is_adam,
    parts_of,
    state_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import torch

    from atoll.job.job_rate import JobRate

_DERIVED = 0.2
"""A step changes a rate by less than this part if it computes it from the one before."""
_MOST_BETA2 = 0.99
"""A longer average gained nothing more, and would follow a rising gradient too slowly."""
_RAMP_STEPS = 100
"""A ramp is 1 - beta1^t, which undoes Adam's correction of its momentum. The first gradients then
count as much as later ones, and not several times as much."""


def beta2_for(beta2: float, gain: float) -> float:
    """Returns the decay with which an island's Adam averages as many samples as one on all batches.

    The gain is the root of the factor by which an island's squared gradient is noisier. Dividing by
    a noisy average damps rare gradients, and the mean of the islands' steps does not undo that.
    """
    return max(beta2, min(1 - (1 - beta2) / gain**2, _MOST_BETA2)) if gain > 1 else beta2


def _can_scale(optimizer: torch.optim.Optimizer) -> bool:
    has_hooks = hasattr(optimizer, "_optimizer_step_pre_hooks")
    return has_hooks and all(group.get("lr") is not None for group in optimizer.param_groups)


class RateScale(Adjustable):
    """Adds hooks to the optimizers once the factor differs from 1."""

    def __init__(self, inner: torch.optim.Optimizer, *, acts: bool) -> None:
        """`acts` is false if another peer of this process scales the same optimizer."""
        self._is_possible = all(map(_can_scale, parts_of(inner)))
        self._acts = acts and self._is_possible
        self._unhooked: list[tuple[torch.optim.Optimizer, Callable[..., Any]]] = []
        self._hooked: list[tuple[Any, int, int]] = []  # with the hooks' ids
        self._job: JobRate | None = None
        self.include(inner, has_gain=lambda: True)
        self._scale = 1.0
        self._gain: float | None = None
        self._outer_gain, self._fresh = 1.0, 0.0
        self.limit = 1.0
        """The lowest factor of `rate_limit` in the latest step of an Adam."""
        self._damped: list[dict[str, Any]] = []  # the groups of the running step
        self._own: list[tuple[dict[str, Any], str, Any, Any]] = []  # with the scaled value
        self._ramped: dict[int, int] = {}  # the steps taken so far, by the optimizer's id

    def include(self, optimizer: torch.optim.Optimizer, *, has_gain: Callable[[], bool]) -> None:
        """Scales an optimizer that trains a part of the model."""
        hook = partial(self._before_step, has_gain=has_gain, has_beta2=averages_squares(optimizer))
        if self._acts:
            self._unhooked += [(one, hook) for one in parts_of(optimizer) if _can_scale(one)]

    @property
    def settings(self) -> Settings:
        gain = {} if self._gain is None else {"inner_gain": self._gain}
        return {"lr_scale": self._scale, **gain} if self._is_possible else {}

    def adjust(self, changed: Settings) -> None:
        self._scale = changed.get("lr_scale", self._scale)
        self._gain = changed.get("inner_gain")
        self._outer_gain, self._fresh = changed.get(OUTER_GAIN, 1.0), changed.get(FRESH, 0.0)
        self._hook()

    def release(self) -> None:
        """Leaves the optimizers' steps as they would be without a method."""
        self._scale, self._gain, self._ramped, self._job = 1.0, None, {}, None
        self._outer_gain, self._fresh, self.limit = 1.0, 0.0, 1.0

    def ramp_fresh(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        """Begins a ramp for those that have no moments, neither now nor at their next step."""
        if self._gain is not None:
            fresh = (one for one in optimizers if averages_squares(one) and not state_of(one))
            self._ramped |= dict.fromkeys(map(id, fresh), 0)
            self._hook()

    def follow(self, job: JobRate) -> None:
        """Steps with the job's rates whenever they overrule the script's."""
        self._job = job
        self._hook()

    def _hook(self) -> None:
        is_scaled = {self._scale, self._gain or 1, self._outer_gain} != {1}
        is_needed = is_scaled or bool(self._ramped or self._fresh)
        while (is_needed or (self._job is not None and self._job.may_overrule)) and self._unhooked:
            optimizer, hook = self._unhooked.pop()
            before = optimizer.register_step_pre_hook(hook)
            after = optimizer.register_step_post_hook(self._after_inner_step)
            self._hooked.append((optimizer, before.id, after.id))
        self.after_step()

    def after_step(self) -> None:
        """Keeps the script's hooks outside of these."""
        for optimizer, last, first in self._hooked:
            optimizer._optimizer_step_pre_hooks.move_to_end(last)
            optimizer._optimizer_step_post_hooks.move_to_end(first, last=False)

    def _before_step(
        self,
        optimizer: torch.optim.Optimizer,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        has_gain: Callable[[], bool],
        has_beta2: bool,
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        # A hook that the script has only just added would get the scaled rate.
        hooks = optimizer._optimizer_step_pre_hooks
        if getattr(next(reversed(hooks.values())), "func", None) != self._before_step:
            return None
        apply = partial(self._apply, optimizer, has_gain(), has_beta2, self._count_ramp(optimizer))
        apply()
        closure: Any = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if not callable(closure) or remote.is_remote(optimizer):
            return None

        @wraps(closure, updated=())
        def with_own_values(*arguments: Any, **options: Any) -> Any:
            self._restore()
            result = closure(*arguments, **options)
            apply()
            return result

        if "closure" in kwargs:
            return args, {**kwargs, "closure": with_own_values}
        return (args[0], with_own_values, *args[2:]), kwargs

    def _apply(
        self, optimizer: torch.optim.Optimizer, has_gain: bool, has_beta2: bool, ramp_step: int
    ) -> None:
        self._restore()  # A step may have raised, or may call its base class's.
        gain = (self._gain or 1.0) if has_gain else 1.0
        whole_gain = gain * self._outer_gain if has_gain else 1.0
        is_decoupled = decouples_decay(optimizer)
        has_limit = has_gain and is_adam(optimizer)
        self.limit = 1.0 if has_limit else self.limit
        for group in optimizer.param_groups:
            rate = group["lr"] if self._job is None else self._job.rate_for(group)
            limit = self._limit(group, rate) if has_limit and self._outer_gain > 1 else 1.0
            self.limit = min(self.limit, limit)
            values = {"lr": rate * (self._scale * gain * limit)}
            if group.get("weight_decay") and group.get("decoupled_weight_decay", is_decoupled):
                values["weight_decay"] = group["weight_decay"] * (1 / (whole_gain * limit))
            match group.get("betas"):
                case (beta1, float(beta2)) if has_beta2:
                    if self._fresh and has_gain and damping.can_damp(optimizer, group):
                        beta1 = damping.damped_beta1(beta1, self._fresh)
                        self._damped.append(group)
                    values["betas"] = beta1, beta2_for(beta2, whole_gain)
                    if ramp_step:
                        values["lr"] *= 1 - float(beta1) ** ramp_step
            for key, value in values.items():
                self._own.append((group, key, group[key], value))
                group[key] = value

    def _limit(self, group: dict[str, Any], rate: float | torch.Tensor) -> float:
        width = rate_limit.width_of(one.shape for one in group["params"])
        return rate_limit.factor(float(rate), width, self._outer_gain)

    def _count_ramp(self, optimizer: torch.optim.Optimizer) -> int:
        """Returns the number of this step in the optimizer's ramp, or 0 outside of one."""
        taken = self._ramped.pop(id(optimizer), _RAMP_STEPS)
        if taken == _RAMP_STEPS or (not taken and state_of(optimizer)):
            return 0
        self._ramped[id(optimizer)] = taken + 1
        return taken + 1

    def _after_inner_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        for group in self._damped:
            damping.restore_momentum(optimizer, group, self._fresh)
        self._restore()

    def _restore(self) -> None:
        self._damped.clear()
        while self._own:
            group, key, own, scaled = self._own.pop()
            group[key] = own if group[key] is scaled else _unscaled(group[key], own, scaled)


def _unscaled(new: Any, own: Any, scaled: Any) -> Any:
    """Returns the script's value after the optimizer's own `step` has replaced a scaled one. A
    value close to the scaled one was computed from it, and would be scaled again in every step."""
    if isinstance(new, tuple | list):
        return type(new)(map(_unscaled, new, own, scaled))
    is_derived = abs(new - scaled) < min(abs(new - own), _DERIVED * abs(scaled))
    return new * (own / scaled) if is_derived else new
