"""peft. `atoll.trainers.huggingface` exports its models."""

from __future__ import annotations

from collections.abc import Iterable

import torch


def active_adapters(model: torch.nn.Module, known: Iterable[str]) -> list[str]:
    """Asks the layers, because a script may activate adapters beneath the `PeftModel`."""
    layers = (vars(module).get("_active_adapter") for module in model.modules())
    active = next(filter(None, layers), list(known))
    return [active] if isinstance(active, str) else list(active)
