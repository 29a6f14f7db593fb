"""Factors on the inner learning rate: `lr_scale`, and `inner_gain`, which spares weight decay.

The rate is scaled only while the optimizer steps. Schedules, scripts and checkpoints see their own
value, so the factor applies exactly once however the rate is computed. The same holds for the beta2
that goes with a gain.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from atoll.model.optimizers import averages_squares, unwrapped
from atoll.rounds.course.settings import Adjustable, Settings

if TYPE_CHECKING:
    import torch

_MOST_BETA2 = 0.99
"""A longer average gained nothing more, and would follow a rising gradient too slowly."""


def beta2_for(beta2: float, gain: float) -> float:
    """Returns the decay with which an island's Adam averages as many samples as one on all batches.

    The gain is the root of the factor by which an island's squared gradient is noisier. Dividing by
    a noisy average damps rare gradients, and the mean of the islands' steps does not undo that.
    """
    return max(beta2, min(1 - (1 - beta2) / gain**2, _MOST_BETA2)) if gain > 1 else beta2


class RateScale(Adjustable):
    """Adds hooks to the optimizer once the factor differs from 1."""

    def __init__(self, inner: torch.optim.Optimizer, *, acts: bool) -> None:
        """`acts` is false if another peer of this process scales the same optimizer."""
        optimizers = getattr(inner := unwrapped(inner), "optimizers", [inner])  # as in torchtitan
        self._is_possible = all(
            hasattr(one, "_optimizer_step_pre_hooks")
            and all(group.get("lr") is not None for group in one.param_groups)
            for one in optimizers
        )
        self._unhooked = list(optimizers) if acts and self._is_possible else []
        self._averages_squares = averages_squares(inner)
        self._scale = 1.0
        self._gain: float | None = None
        self._own: list[tuple[dict[str, Any], str, Any]] = []

    @property
    def settings(self) -> Settings:
        gain = {} if self._gain is None else {"inner_gain": self._gain}
        return {"lr_scale": self._scale, **gain} if self._is_possible else {}

    def adjust(self, changed: Settings) -> None:
        self._scale = changed.get("lr_scale", self._scale)
        self._gain = changed.get("inner_gain")
        while (self._scale, self._gain or 1) != (1, 1) and self._unhooked:
            optimizer = self._unhooked.pop()
            optimizer.register_step_pre_hook(self._apply)
            optimizer.register_step_post_hook(self._restore)

    def _apply(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._restore()  # A step may have raised, or may call its base class's.
        gain = self._gain or 1.0
        for group in optimizer.param_groups:
            values = {"lr": group["lr"] * (self._scale * gain)}
            if group.get("weight_decay") and group.get("decoupled_weight_decay", True):
                values["weight_decay"] = group["weight_decay"] * (1 / gain)
            match group.get("betas"):
                case (beta1, float(beta2)) if self._averages_squares:
                    values["betas"] = beta1, beta2_for(beta2, gain)
            for key, value in values.items():
                self._own.append((group, key, group[key]))
                group[key] = value

    def _restore(self, *_: object) -> None:
        while self._own:
            group, key, value = self._own.pop()
            group[key] = value
