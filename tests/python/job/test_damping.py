"""Adam's steps along the newest gradient and a longer momentum."""

import pytest
import torch

from atoll.job.rate_scale import RateScale

GRADIENTS = torch.randn(300, 5, generator=torch.Generator().manual_seed(0)) + 0.3


def trained(make, changed, step=lambda inner, set_gradient: (set_gradient(), inner.step())):
    """Returns each step's move, and the optimizer."""
    weight, unused = torch.nn.Parameter(torch.zeros(5)), torch.nn.Parameter(torch.zeros(1))
    inner, moves = make([weight, unused]), []
    RateScale(inner, acts=True).adjust(changed)
    for gradient in GRADIENTS:
        weight.data.zero_()
        step(inner, lambda gradient=gradient: setattr(weight, "grad", gradient.clone()))
        moves.append(-weight.detach())
    return torch.stack(moves), inner


@pytest.mark.parametrize("has_closure", [False, True])
@pytest.mark.parametrize("options", [{}, {"foreach": True}, {"fused": True}])
def test_a_step_follows_the_equations_and_the_state_is_a_plain_momentum(options, has_closure):
    step = [lambda inner, set_gradient: inner.step(set_gradient)] * has_closure
    moves, inner = trained(
        lambda weights: torch.optim.AdamW(weights, 1.0, (0.9, 0.9), **options),
        {"fresh": 0.25},
        *step,
    )
    momentum = square = torch.zeros(5)
    for gradient in GRADIENTS:
        momentum, square = momentum.lerp(gradient, 0.05), square.lerp(gradient**2, 0.1)
    direction = 0.75 * momentum + 0.25 * GRADIENTS[-1]
    torch.testing.assert_close(moves[-1], direction / square.sqrt())
    torch.testing.assert_close(next(iter(inner.state.values()))["exp_avg"], momentum)
    assert inner.param_groups[0]["betas"] == (0.9, 0.9)


class Derived(torch.optim.AdamW):
    pass


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (torch.optim.AdamW, {"betas": (0.5, 0.999)}),
        (torch.optim.AdamW, {"maximize": True}),
        (torch.optim.Adam, {"weight_decay": 0.1}),
        (torch.optim.NAdam, {}),
        (Derived, {}),
    ],
)
def test_other_optimizers_step_as_they_would(kind, options):
    plain, asked = (trained(lambda x: kind(x, **options), one)[0] for one in ({}, {"fresh": 0.25}))
    assert torch.equal(plain, asked)


def test_a_step_that_a_scaler_skips_leaves_the_momentum_finite():
    scaler = torch.amp.GradScaler("cpu")

    def step(inner, set_gradient):
        set_gradient()
        scaler.scale(torch.ones(()))
        inner.param_groups[0]["params"][0].grad[0] = torch.inf if inner.state else 1.0
        scaler.step(inner)
        scaler.update()

    _, inner = trained(lambda x: torch.optim.AdamW(x, fused=True), {"fresh": 0.25}, step)
    assert next(iter(inner.state.values()))["exp_avg"].isfinite().all()
