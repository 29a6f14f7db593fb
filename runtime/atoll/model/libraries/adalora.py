"""Lets the islands of a job prune PEFT's AdaLoRA adapter to one pattern of ranks.

Each island scores the ranks by its own gradients, and sets the singular values of the others to 0.
The average then has more ranks than the target, and those that most islands keep are the largest.
Once the allocation is final, every write to the model therefore keeps only the largest. That is a
function of the weights, so the shared ones give all islands the same pattern.

Thread: the user's.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch

from atoll.system.libraries.overrides import Overrides


class Pruning:
    """Follows the script's calls of `update_and_allocate`. A script without one prunes nothing."""

    def __init__(self, tuner: Any, overrides: Overrides) -> None:
        self._tuner, self._config = tuner, tuner.peft_config[tuner.trainable_adapter_name]
        self.is_final = False
        overrides.wrap(tuner, "update_and_allocate", self._update)

    def project(self) -> None:
        """Implements a method's `project`."""
        if not self.is_final:
            return
        name, target = self._tuner.trainable_adapter_name, self._tuner.rankallocator.target_bgt
        named = self._tuner.model.named_parameters()
        values = {key: parameter.detach() for key, parameter in named if f"lora_E.{name}" in key}
        sizes = torch.cat([tensor.reshape(-1).abs().float().cpu() for tensor in values.values()])
        is_kept = torch.zeros_like(sizes, dtype=torch.bool)
        is_kept[sizes.argsort(descending=True, stable=True)[:target]] = True
        masks = torch.split(is_kept, [tensor.numel() for tensor in values.values()])
        self._config.rank_pattern = dict(
            zip(values, (mask.tolist() for mask in masks), strict=True)
        )
        self._tuner.rankallocator.mask_using_rank_pattern(
            self._tuner.model, self._config.rank_pattern
        )

    def _update(self, update: Callable[[int], None], global_step: int) -> None:
        last = self._config.total_step - self._config.tfinal
        has_scores, was_final = bool(self._tuner.rankallocator.exp_avg_ipt), self.is_final
        self.is_final = global_step >= last
        if global_step < last or (has_scores if global_step == last else was_final):
            update(global_step)
        else:  # The island has been away.
            self.project()

    def load(self, values: dict[str, Any]) -> None:
        self.is_final = values["is_final"]
        self.project()


def pruning_of(model: torch.nn.Module, overrides: Overrides) -> Pruning | None:
    """Returns the pruning of the model's AdaLoRA adapter, if it has one that trains."""
    kind = getattr(sys.modules.get("peft"), "AdaLoraModel", ())
    tuners = (module for module in model.modules() if isinstance(module, kind))
    tuner = next((tuner for tuner in tuners if "rankallocator" in vars(tuner)), None)
    return None if tuner is None else Pruning(tuner, overrides)
