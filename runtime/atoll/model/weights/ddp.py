"""The weights under DistributedDataParallel, which leaves some parameters to each process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from atoll.model.weights.plain import Weights

if TYPE_CHECKING:
    import torch

_IGNORED = "_ddp_params_and_buffers_to_ignore"


def ignored_in(model: torch.nn.Module) -> set[int]:
    """Returns the ids of the parameters that DDP is told to ignore. A trainer passes the model
    without its wrapper, so this reads what the wrapper has read."""
    return {
        id(parameter)
        for module in model.modules()
        if _IGNORED in vars(module)
        for name, parameter in module.named_parameters(remove_duplicate=False)
        if name in vars(module)[_IGNORED]
    }


class Ddp(Weights):
    """Parameters that DDP ignores, such as a process's own experts, are no replicas even if they
    begin equal."""

    def unaveraged(self) -> set[int]:
        return super().unaveraged() | ignored_in(self.model)
