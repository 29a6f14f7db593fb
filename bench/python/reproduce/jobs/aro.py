"""ARO: steepest descent in coordinates that rotate with the momentum (arXiv 2602.09006).

The runtime does not offer it, because it has shown no gain so far (docs/measurements.md).
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import torch

from atoll.errors import MisuseError

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch.optim.optimizer import ParamsT

_RMS = 0.2
"""AdamW's updates have about this root mean square, so its learning rates carry over."""
_SINKHORN_STEPS = 5
_TINY = 1e-20


class ARO(torch.optim.Optimizer):
    """Adaptively Rotated Optimization, with Sinkhorn normalization as its base rule f.

        M = beta M + (1 - beta) G
        R = QR(M f(R^T M)^T)
        W = W - lr R f(R^T M)

    Every parameter counts as a matrix whose shorter side is rotated; a vector is a single row. The
    update is scaled to the size of AdamW's. Parameters must not be sharded.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        *,
        momentum: float = 0.95,
        weight_decay: float = 0.1,
    ) -> None:
        """`momentum` is beta. Raises MisuseError for invalid settings and for DTensors."""
        if not (lr >= 0 and weight_decay >= 0):
            raise MisuseError(f"lr and weight_decay must be at least 0, not {lr}, {weight_decay}")
        if not 0 <= momentum < 1:
            raise MisuseError(f"momentum must be in [0, 1), not {momentum}")
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay})
        if any(hasattr(one, "to_local") for group in self.param_groups for one in group["params"]):
            raise MisuseError("ARO rotates whole matrices; use DistributedDataParallel, not FSDP")

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Steps every parameter that has a gradient, and returns the closure's loss."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None and parameter.numel():
                    update = _update(
                        self.state[parameter], parameter.grad.to_dense(), group["momentum"]
                    )
                    parameter.mul_(1 - group["lr"] * group["weight_decay"])
                    parameter.sub_(update * group["lr"])
        return loss


def _update(state: dict[str, Any], gradient: torch.Tensor, beta: float) -> torch.Tensor:
    """Advances M and R. They keep the parameter's dtype, to which `load_state_dict` casts them."""
    rows = len(gradient) if gradient.dim() else 1
    is_tall = rows * rows > gradient.numel()
    if not state:
        side = min(rows, gradient.numel() // rows)
        state["momentum_buffer"] = torch.zeros_like(gradient)
        state["rotation"] = torch.eye(side, dtype=gradient.dtype, device=gradient.device)
    m = state["momentum_buffer"].lerp_(gradient, 1 - beta).float().reshape(rows, -1)
    m = m.T if is_tall else m
    r = torch.linalg.qr(m @ _sinkhorn(state["rotation"].float().T @ m).T).Q
    state["rotation"].copy_(r)
    update: torch.Tensor = r @ _sinkhorn(r.T @ m)
    update *= _RMS * math.sqrt(m.numel()) / torch.linalg.vector_norm(update).clamp_min(_TINY)
    return (update.T if is_tall else update).reshape(gradient.shape)


def _sinkhorn(x: torch.Tensor) -> torch.Tensor:
    """Normalizes rows and columns in turn."""
    for _ in range(_SINKHORN_STEPS):
        for dim in (1, 0):
            x = x / x.square().sum(dim, keepdim=True).sqrt().clamp_min(_TINY)
    return x
