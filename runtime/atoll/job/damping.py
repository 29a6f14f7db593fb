"""Lets Adam step along its newest gradient and a longer momentum (arXiv 1810.06801).

An island's batch is small, so between exchanges its model jitters along the sharp directions of the
loss, and its gradients say less about the shared model. A plain momentum leaves that jitter as it
is. Here only the newest gradient's part causes it, and a steady gradient moves the model as before.

    momentum' = beta * momentum + (1 - beta) * gradient
    direction = (1 - fresh) * momentum' + fresh * gradient

The direction is what torch's Adam computes with a beta1 of (1 - fresh) * beta. One pass after its
step turns that into momentum', so the optimizer's state stays a plain Adam's.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from atoll.model import remote
from atoll.model.tensors import shard_of

if TYPE_CHECKING:
    import torch

_BETA = 0.95
_LEAST_BETA1 = 0.8
"""A script that wants less momentum than this keeps its own, as adversarial training must."""


def can_damp(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> bool:
    """Returns whether the coming step is known to add exactly the gradients to `exp_avg`."""
    import torch

    if type(optimizer) not in (torch.optim.Adam, torch.optim.AdamW) or remote.is_remote(optimizer):
        return False
    may_skip = getattr(optimizer, "found_inf", None) is not None  # fused, under a GradScaler
    is_decoupled = isinstance(optimizer, torch.optim.AdamW) or group.get("decoupled_weight_decay")
    adds_decay = group["weight_decay"] and not is_decoupled
    beta1 = group["betas"][0]
    is_usual = isinstance(beta1, float) and beta1 >= _LEAST_BETA1
    return is_usual and not (may_skip or adds_decay or group["maximize"] or group["differentiable"])


def damped_beta1(beta1: float, fresh: float) -> float:
    return (1 - fresh) * max(beta1, _BETA)


def restore_momentum(optimizer: torch.optim.Optimizer, group: dict[str, Any], fresh: float) -> None:
    """Takes the newest gradient's part out of `exp_avg`, after a step with `damped_beta1`."""
    import torch

    alike: defaultdict[object, list[tuple[torch.Tensor, torch.Tensor]]] = defaultdict(list)
    with torch.no_grad():
        for parameter in (one for one in group["params"] if one.grad is not None):
            pair = optimizer.state[parameter]["exp_avg"], parameter.grad
            if len({getattr(one, "placements", None) for one in pair}) == 1:
                pair = shard_of(pair[0]), shard_of(pair[1])
            alike[type(pair[0]), pair[0].device, pair[0].dtype].append(pair)
        for pairs in alike.values():
            momenta, gradients = zip(*pairs, strict=True)
            torch._foreach_lerp_(momenta, gradients, -fresh / (1 - fresh))
