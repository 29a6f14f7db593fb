"""The check of a loss finds how far its batch can be cut, and leaves no trace."""

import contextlib
import random
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from atoll.data.generators import Saved
from atoll.trainers.loaders import TrainerData
from atoll.trainers.loop.body import Body
from atoll.trainers.loop.cutting import Trial, checked
from atoll.trainers.loop.records import Step
from atoll.trainers.loop.traceless import Reached, stop_at, traceless
from atoll.trainers.loop.weighing import Weighing
from in_memory.threads import Scheduler


def network(*layers, seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 16), *layers, nn.ReLU(), nn.Linear(16, 3))


def verdict_on(loss, size, model=None):
    model = model or network()
    rows = [(x, int(x[0] > 0) + int(x[1] > 0)) for x in torch.randn(8 * size, 4)]
    data = TrainerData(dataset=rows, content="", arguments={"batch_size": size})

    def run(batch, weight):
        stop_at(loss(model(batch[0]), batch[1]))

    return checked(model, data, Trial(prepare=lambda meanwhile, is_second_try: run))


@pytest.mark.parametrize(("reduction", "rule"), [("mean", "samples"), ("sum", "sum")])
def test_a_mean_and_a_sum_are_exact_also_with_dropout(reduction, rule):
    model = network(nn.Dropout(0.5))
    verdict = verdict_on(lambda *both: F.cross_entropy(*both, reduction=reduction), 8, model)
    assert (verdict.least, verdict.rule, verdict.change) == (1, rule, 0)


def test_a_loss_that_draws_noise_is_not_taken_for_one_that_differs():
    verdict = verdict_on(lambda out, y: (out - torch.randn_like(out)).square().mean(), 8)
    assert (verdict.least, verdict.rule, verdict.change) == (1, "samples", 0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(20))
def test_batch_normalization_takes_32_samples_for_64_but_never_one(seed):
    verdict = verdict_on(F.cross_entropy, 64, network(nn.BatchNorm1d(16), seed=seed))
    assert 2 <= verdict.least <= 32
    assert verdict.change > 0


@pytest.mark.parametrize(
    ("loss", "why"),
    [
        (lambda out, y: F.cross_entropy(out @ out.T, torch.arange(len(y))), "parts of 4 change"),
        (lambda out, y: (out + torch.zeros(8, 3)).mean(), "a batch of 4 raises RuntimeError"),
        (lambda out, y: out.mean() / (len(y) == 8), "a batch of 4 has the loss"),
        (lambda out, y: out.missing, "the whole raises AttributeError"),
    ],
)
def test_a_batch_stays_whole_with_a_reason(loss, why):
    verdict = verdict_on(loss, 8)
    assert not verdict.least
    assert why in verdict.why


def test_a_loss_that_compares_samples_only_once_the_model_has_moved_stays_whole():
    nn.init.zeros_((model := network())[-1].weight)
    nn.init.zeros_(model[-1].bias)
    assert verdict_on(lambda out, y: (-out.mean()).relu() * len(y) ** 2, 8, model).least == 0


def test_a_loss_that_needs_autograd_gets_it():
    def loss(out, y):
        return torch.autograd.grad(out.square().sum(), out, create_graph=True)[0].square().mean()

    assert verdict_on(loss, 4).least == 1


COUNTED, NOTES = 0, []


def test_the_check_leaves_no_trace(capsys):
    class Meter:
        calls = 0

    model, meter, closed = network(nn.BatchNorm1d(16)), Meter(), 0
    model.queue, model.seen = torch.zeros(1 << 17), deque([1], maxlen=2)
    model.teacher = nn.Parameter(torch.ones(2), requires_grad=False)
    model.more = SimpleNamespace(sums=np.zeros(2), draws=torch.Generator().manual_seed(1))

    def hook(module, inputs):
        global COUNTED
        nonlocal closed
        COUNTED, closed, meter.last = COUNTED + 1, closed + 1, inputs
        Meter.calls += 1
        NOTES.append(random.random() + np.random.rand() + torch.rand(()))
        module.queue[:3] = torch.rand(3, generator=module.more.draws)
        module.teacher.data = module.teacher.data + 1
        module[0].weight.data.mul_(2)
        module.seen.append(2)
        module.more.sums += 1
        module.eval()
        print("a line")

    def state():
        tensors = [*model.state_dict().values(), model.queue, model.more.draws.get_state()]
        plain = COUNTED, closed, Meter.calls, [*NOTES], [*vars(meter)], [*model.seen]
        return [tensor.tolist() for tensor in tensors], plain, [*model.more.sums], model.training

    model.register_forward_pre_hook(hook)
    inputs = torch.randn(4, 4)
    before, draws = state(), Saved()
    with traceless(model, ()):
        model[1](torch.ones(4, 16))
        model(inputs)
        assert state() != before
    assert state() == before
    assert not draws.have_drawn
    assert not capsys.readouterr().out


def test_a_model_may_keep_views_of_its_weights():
    model = nn.Linear(4, 4)
    model.halves, before = model.weight.chunk(2), model.weight.tolist()
    with traceless(model, ()), torch.no_grad():
        model.weight.add_(1)
    assert model.weight.tolist() == before


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:FSDP is switching", "ignore:When using ``NO_SHARD")
@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.usefixtures("group_of_one")
def test_what_fsdp_sets_up_in_its_first_pass_stays(version):
    from torch.distributed import fsdp

    def saved(is_checked):
        model = network()
        model.register_buffer("table", torch.linspace(0, 1, 7))
        if version == 1:
            mixed = fsdp.MixedPrecision(buffer_dtype=torch.bfloat16)
            cpu = torch.device("cpu")
            model = fsdp.FullyShardedDataParallel(model, mixed_precision=mixed, device_id=cpu)
        else:
            fsdp.fully_shard(model)
        with torch.no_grad():
            with traceless(model, ()) if is_checked else contextlib.nullcontext():
                model(torch.ones(2, 4))
            model(torch.ones(2, 4))
        table = model.table.dtype, model.table.tolist()
        return table, [*map(type, model.state_dict().values()), *map(type, model.parameters())]

    assert saved(is_checked=True) == saved(is_checked=False)


@pytest.mark.integration
@pytest.mark.parametrize("islands", [1, 2])
def test_torch_compiles_again_after_a_check(islands):
    def check():
        with traceless(torch.nn.Linear(1, 1), ()):
            time.sleep(islands - 1)  # On the simulated clock, it lets the other island run.

    if islands == 1:
        check()
    else:  # Their checks overlap, and the first to begin is the first to end.
        with Scheduler(0, unix_s=0, limit_s=9), ThreadPoolExecutor() as pool:
            for running in [pool.submit(check) for _ in range(islands)]:
                running.result()
    graphs = []
    torch.compile(lambda x: x + islands, backend=lambda graph, _: graphs.append(graph) or graph)(
        torch.ones(1)
    )
    assert graphs


def test_a_loops_body_runs_up_to_its_backward_pass_on_copies_of_the_variables():
    losses = []

    def loader():
        body = Body()
        for batch in (torch.ones(2), torch.ones(3)):
            try:
                body.run(batch)
            except Reached as reached:
                losses.append(reached.loss.item())
        yield torch.zeros(1)

    total, numbers = 10, []
    for number, batch in enumerate(loader()):
        total += len(batch)
        with contextlib.suppress(Exception):
            stop_at(batch.sum() + total) if batch.any() else None
        numbers.append(number)
    assert (losses, total, numbers) == ([14, 16], 11, [0])


def test_clipping_keeps_a_small_part_of_a_step_small_and_bounds_a_spike():
    weighing, weight = Weighing(None, 1.0), nn.Parameter(torch.zeros(1))

    def clipped(norm):
        weight.grad = torch.tensor([norm])
        weighing.clip(Step(share=0.25), [weight], 1.0, torch.tensor(norm))
        return weight.grad.item()

    assert [clipped(10.0) for _ in range(4)] == pytest.approx([1] * 4)
    assert clipped(2.0) == pytest.approx(2 / (1 + 75) ** 0.5)
    assert clipped(1e6) == pytest.approx(2)
    clipped(torch.inf)
    assert clipped(10.0) == pytest.approx(1)
