"""An outer momentum does not multiply a rate that is high for the model's width."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from atoll.job.rate_limit import factor, width_of
from atoll.job.rate_scale import RateScale


@pytest.mark.parametrize(
    ("shapes", "width"),
    [
        ([(50_000, 768), (3072, 768), (768, 3072), (768,)], 768),
        ([(256, 128, 3, 3), (128, 64, 3, 3), (256,)], 128),
        ([(8, 4096), (4096, 8)], 8),
        ([(64, 512, 2048)], 512),
        ([(4096,), (), (2, 2)], 1),
        ([], 1),
    ],
    ids=["transformer", "convolutions", "adapter", "experts", "vectors", "nothing"],
)
def test_the_width_is_that_of_most_numbers(shapes, width):
    assert width_of(shapes) == width


@given(st.floats(0, 1), st.integers(1, 20_000), st.floats(1, 10))
def test_at_most_the_outer_gain_is_taken_back_and_a_higher_rate_stays_higher(rate, width, gain):
    assert 1 / gain <= factor(rate, width, gain) <= 1
    assert 1.1 * rate * factor(1.1 * rate, width, gain) >= rate * factor(rate, width, gain) - 1e-12


def stepped(kind, rate, width, *, gradient=1.0, **options):
    """Returns a weight of 1 after a step with an outer gain of 4, and the limit that is shown."""
    weight = torch.nn.Parameter(torch.ones(width, width))
    inner = kind([weight], lr=rate, **options)
    scale = RateScale(inner, acts=True)
    scale.adjust({"outer_gain": 4.0})
    weight.grad = torch.full_like(weight, gradient)
    inner.step()
    assert inner.param_groups[0]["lr"] == rate
    return weight[0, 0].item(), scale.limit


@pytest.mark.parametrize(("width", "limit"), [(50, 1.0), (100, 0.5), (400, 0.25)])
def test_adam_steps_shorter_in_a_wider_model(width, limit):
    assert stepped(torch.optim.Adam, 0.01, width) == pytest.approx((1 - 0.01 * limit, limit))


def test_the_weights_decay_as_much_as_without_the_limit():
    narrow, wide = (
        stepped(torch.optim.AdamW, 0.01, width, gradient=0.0, weight_decay=1.0)[0]
        for width in (50, 100)
    )
    assert narrow == wide == pytest.approx(1 - 0.01 / 4)


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Muon])
def test_optimizers_whose_steps_do_not_add_up_over_the_width_have_no_limit(kind):
    assert stepped(kind, 0.01, 100)[1] == 1
