"""Keeps the horizon of norm layers' running statistics while islands take turns.

An island sees every Nth batch, so its statistics would reach N times as far back as the recipe's.
After a short fine-tune they would still be partly those of the pretraining.

Thread: any, between two forward passes.
"""

from __future__ import annotations

import torch
from torch.nn.modules.batchnorm import _NormBase


class NormMomentum:
    """Lets one batch count like N in torch's BatchNorm, SyncBatchNorm and InstanceNorm."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._layers = [layer for layer in model.modules() if isinstance(layer, _NormBase)]
        self._own: dict[tuple[_NormBase, float], float] = {}  # by the momentum that replaces it

    def take_turns(self, turns: int) -> None:
        """0 puts the script's momentum back. The script may have set another in the meantime."""
        for layer in self._layers:
            if layer.momentum is not None:  # Otherwise all batches count alike.
                own = self._own.pop((layer, layer.momentum), layer.momentum)
                layer.momentum = 1 - (1 - own) ** turns if turns else own
                self._own[layer, layer.momentum] = own
