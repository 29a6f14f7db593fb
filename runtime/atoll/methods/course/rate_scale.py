"""The setting `lr_scale`, a factor on the inner learning rate.

The rate is scaled only while the optimizer steps. Schedules, scripts and checkpoints see their own
value, so the factor applies exactly once however the rate is computed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from atoll.methods.course.settings import Adjustable, Settings
from atoll.model.optimizers import unwrapped

if TYPE_CHECKING:
    import torch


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
        self._scale = 1.0
        self._own: list[tuple[dict[str, Any], Any]] = []

    @property
    def settings(self) -> Settings:
        return {"lr_scale": self._scale} if self._is_possible else {}

    def adjust(self, changed: Settings) -> None:
        self._scale = changed.get("lr_scale", self._scale)
        while self._scale != 1 and self._unhooked:
            optimizer = self._unhooked.pop()
            optimizer.register_step_pre_hook(self._apply)
            optimizer.register_step_post_hook(self._restore)

    def _apply(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._restore()  # A step may have raised, or may call its base class's.
        self._own = [(group, group["lr"]) for group in optimizer.param_groups]
        for group, rate in self._own:
            group["lr"] = rate * self._scale

    def _restore(self, *_: object) -> None:
        while self._own:
            group, rate = self._own.pop()
            group["lr"] = rate
