"""Corrects the moments of torch's and DeepSpeed's Adam, before and after its own step.

`inner_rules` has the equations. The moments always mean what they mean in a plain Adam, so a
checkpoint suits a run without atoll. No gradient is changed. Only moments of 16 bits need a
temporary tensor, one at a time.

Thread: the user's.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import torch

from atoll.model.tensors import shard_of
from atoll.training.job.inner_rules import Quieting

Group = dict[str, Any]

_TRUSTED_STEPS = 64
"""A count on an accelerator is read again after so many steps, since a load may change it."""


class StepCounts:
    """Tells how many steps the moments of a group hold, and seldom waits for an accelerator."""

    def __init__(self) -> None:
        self._read: dict[int, tuple[torch.Tensor, int, int]] = {}  # the value, and the steps since

    def of(self, optimizer: torch.optim.Optimizer, group: Group) -> int:
        """Returns the count of the tensor that has taken the most steps, among its last and its
        first. DeepSpeed's fused Adam counts only in the last."""
        states = _states_of(optimizer, group)
        return max((self._value(state["step"]) for state in states[:1] + states[-1:]), default=0)

    def _value(self, count: torch.Tensor | float) -> int:
        if not isinstance(count, torch.Tensor) or count.is_cpu:
            return int(count)
        if id(count) not in self._read:
            self._read[id(count)] = count, int(count), 0
        return sum(self._read[id(count)][1:])

    def begin_step(self) -> None:
        self._read = {
            key: (count, value, since + 1)
            for key, (count, value, since) in self._read.items()
            if since < _TRUSTED_STEPS
        }


@torch.no_grad()
def mix_squares(optimizer: torch.optim.Optimizer, group: Group, mix: Quieting) -> None:
    """Lets the next step advance kept * exp_avg_sq + added * exp_avg^2 in place of exp_avg_sq.

    In 16 bits, Adam's addition is about half of the last bit, so only large squares count. Two
    parts of it would each be rounded away, and their sum varies too little. So there this adds the
    square of one blend, which rounds as that of the whole batch's gradient does.
    """
    alike: defaultdict[object, list[tuple[torch.Tensor, torch.Tensor]]] = defaultdict(list)
    for square, exp_avg, gradient in _moments_of(optimizer, group):
        if gradient is None:
            alike[type(square), square.device, square.dtype].append((square, exp_avg))
            continue
        (p, q), kept = mix.blend, mix.kept * float(group["betas"][1])
        _add_square(square, gradient.add(exp_avg, alpha=q / p), group, kept=kept, added=p * p)
        _take_off_next_square(square, gradient, group)
    for pairs in alike.values():
        squares, momenta = zip(*pairs, strict=True)
        torch._foreach_mul_(squares, mix.kept)
        torch._foreach_addcmul_(squares, momenta, momenta, mix.added)


@torch.no_grad()
def round_as_single_steps(optimizer: torch.optim.Optimizer, group: Group, turns: int) -> None:
    """Lets a second moment of 16 bits advance by `turns` of the script's additions, each rounded.

    It rounds most of those away, and stays small. One large addition would count, and so shorten
    the steps by a quarter.
    """
    together = float(group["betas"][1])
    beta2 = together ** (1 / turns)
    for square, _, gradient in _moments_of(optimizer, group):
        if gradient is not None and beta2 > 0:
            _add_square(single := square.clone(), gradient, group, kept=beta2, added=1 - beta2)
            square.lerp_(single, (1 - together) / (1 - beta2))
            _take_off_next_square(square, gradient, group)


def _moments_of(
    optimizer: torch.optim.Optimizer, group: Group
) -> Iterator[tuple[torch.Tensor, torch.Tensor, torch.Tensor | None]]:
    """Yields the second and the first moments that the next step will advance. Those of 16 bits
    come with their gradient."""
    scale = getattr(optimizer, "grad_scale", None)  # A fused step unscales by itself.
    for tensor in group["params"]:
        if tensor.grad is None or not (state := optimizer.state.get(tensor)):
            continue
        square, exp_avg = _real(state["exp_avg_sq"]), _real(state["exp_avg"])
        if square.dtype.itemsize == 2 and (gradient := _real(tensor.grad)).shape == square.shape:
            gradient = gradient if scale is None else gradient / scale.to(gradient.device)
            yield square, exp_avg, gradient.to(square.dtype)
        else:
            yield square, exp_avg, None


def _add_square(
    square: torch.Tensor, gradient: torch.Tensor, group: Group, *, kept: float, added: float
) -> None:
    """Rounds as the group's Adam does: a fused one once, and the others twice."""
    if group.get("fused"):
        square.lerp_(gradient.square().mul_(added / (1 - kept)), 1 - kept)
    else:
        square.mul_(_as_factor(kept, square, group)).addcmul_(gradient, gradient, value=added)


def _take_off_next_square(square: torch.Tensor, gradient: torch.Tensor, group: Group) -> None:
    """Takes off what the step is about to add."""
    beta2 = float(group["betas"][1])
    if group.get("fused"):
        square.lerp_(gradient.square(), 1 - 1 / beta2)
    else:
        square.addcmul_(gradient, gradient, value=beta2 - 1)
        square.div_(_as_factor(beta2, square, group))
    square.clamp_min_(0)


def _as_factor(factor: float, square: torch.Tensor, group: Group) -> float:
    """On a CPU, `foreach` rounds its factor to the tensor's type."""
    is_rounded = group.get("foreach") and square.is_cpu
    return float(square.new_tensor(factor)) if is_rounded else factor


def correct_momentum(
    optimizer: torch.optim.Optimizer, group: Group, weight: float, scale: float
) -> None:
    """Moves exp_avg by `weight` toward the gradient times `scale`."""
    alike: defaultdict[object, list[tuple[torch.Tensor, torch.Tensor]]] = defaultdict(list)
    with torch.no_grad():
        for parameter in (tensor for tensor in group["params"] if tensor.grad is not None):
            pair = optimizer.state[parameter]["exp_avg"], parameter.grad
            if len({getattr(tensor, "placements", None) for tensor in pair}) == 1:
                pair = shard_of(pair[0]), shard_of(pair[1])
            if scale != 1:
                pair[0].mul_(1 - weight).add_(pair[1], alpha=weight * scale)
            elif pair[0].dtype == pair[1].dtype:
                alike[type(pair[0]), pair[0].device, pair[0].dtype].append(pair)
            else:  # One by one, because all casts together would be a copy of the gradients.
                pair[0].lerp_(pair[1].to(pair[0].dtype), weight)
        for pairs in alike.values():
            momenta, gradients = zip(*pairs, strict=True)
            torch._foreach_lerp_(momenta, gradients, weight)


def scale_counts(optimizer: torch.optim.Optimizer, group: Group, factor: float) -> None:
    """Multiplies the counts of steps from which Adam corrects its bias.

    A step with the betas to the power N stands for N. So the counts are divided by N before it and
    multiplied afterwards, and stay those of a plain Adam however N changes.
    """
    states = filter(None, map(optimizer.state.get, group["params"]))
    if counts := [state["step"] for state in states if torch.is_tensor(state.get("step"))]:
        torch._foreach_mul_(counts, factor)
        if factor > 1:
            torch._foreach_round_(counts)


def _states_of(optimizer: torch.optim.Optimizer, group: Group) -> list[dict[str, Any]]:
    """Returns the states that the next step will advance."""
    states = (optimizer.state.get(tensor) for tensor in group["params"] if tensor.grad is not None)
    return [*filter(None, states)]


def _real(moment: torch.Tensor) -> torch.Tensor:
    return torch.view_as_real(own) if (own := shard_of(moment)).is_complex() else own
