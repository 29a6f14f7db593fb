"""Lets the schedules of DeepSpeed's configuration follow the job."""

from __future__ import annotations

from functools import cache
from typing import Any

from torch.optim.lr_scheduler import LRScheduler


def count_like_torch(schedule: Any) -> None:
    """Makes such a schedule one of torch's, with the same rates. Any other stays as it is."""
    if type(schedule).__module__ == "deepspeed.runtime.lr_schedules":
        peaks = getattr(schedule, "max_lrs", None) or getattr(schedule, "org_lrs", ())
        for number, group in enumerate(schedule.optimizer.param_groups):
            group.setdefault("initial_lr", peaks[number] if peaks else group["lr"])
        schedule.__class__ = _as_torch(type(schedule))  # type: ignore[arg-type]


@cache
def _as_torch(kind: Any) -> type:
    fields = {
        "__module__": __name__,
        "last_epoch": property(
            lambda self: self.last_batch_iteration + 1,
            lambda self, count: setattr(self, "last_batch_iteration", count - 1),
        ),
        "T_max": property(lambda self: getattr(self, "total_num_steps", 0)),
        "_get_closed_form_lr": kind.get_lr,
    }
    return type(kind.__name__, (kind, LRScheduler), fields)
