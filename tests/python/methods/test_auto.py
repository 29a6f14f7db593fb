"""`Auto`: its rules on simulated lines, and real jobs that follow them."""

import copy
import itertools
import json
import re
import statistics
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest
import torch
from auto_rehearsal import rehearse
from churn import Model, churn_at, run_job
from hypothesis import given, settings
from hypothesis import strategies as st

import atoll
from atoll.control.progress.report import RoundReport, Timing
from atoll.control.progress.settings import check
from atoll.control.progress.stability import largest_stable_lr
from atoll.control.progress.state import ProgressState, RoundPlan
from atoll.control.progress.work import Work
from atoll.errors import MisuseError
from atoll.methods.auto import decisions, forecast, recipe
from atoll.methods.auto.fragments import EvenFragments, StripFragments
from atoll.methods.auto.policy import AutoPolicy
from atoll.methods.auto.token_factor import token_factor
from atoll.methods.traffic import codec_bits
from atoll.model.export.trained import load_newest
from atoll.model.flat import encoded, lossless
from atoll.storage.checkpoint.strips import Rows, rows_in
from atoll.training.job.inner_step import InnerStep
from atoll.training.rounds.schedule import offsets, ops_at_once
from variants import full

LATE = {"sync_every": 4, "delay_steps": 2}


def rounds_of(steps, cost, *, speeds=(1, 1, 1, 1), served=lambda round_: 0, **options):
    policy = AutoPolicy(numel=1 << 20, **options)
    return [*rehearse(policy, steps, speeds, lambda c: cost * codec_bits(c) / 2.125, served)]


@settings(derandomize=True, max_examples=30, deadline=None)
@given(st.integers(200, 1500), st.floats(1e-3, 300), st.floats(0.005, 0.3), st.integers(2, 9))
def test_choices_are_valid_stable_and_within_the_budget(steps, cost, budget, islands):
    rounds = rounds_of(steps, cost, speeds=[1] * islands, budget=budget)
    assert sum(codec_bits(one["codec"]) for one in rounds) <= budget * 16 * steps
    for one in rounds:
        check({name: one[name] for name in decisions.NAMES}, decisions.NAMES)
        assert one["outer_lr"] < largest_stable_lr(one["outer_momentum"], is_late=False)


def test_a_budget_is_used_up_and_spent_early():
    lengths = [one["sync_every"] for one in rounds_of(1500, 0.1, budget=1 / 30)]
    assert 365 <= len(lengths) <= 376
    assert lengths[3] < lengths[100] < lengths[300]
    assert len(rounds_of(1500, 0.1, budget=100 * 1.5 * 2.125 / 8 * 2**20)) in range(97, 101)


def test_joiners_and_slow_islands_count_against_a_budget():
    each = int(1.5 * 2.125 / 8 * 2**20)
    joined = rounds_of(1500, 0.1, budget=300 * each, served=lambda n: 20 * each * (n in (9, 99)))
    assert len(joined) in range(256, 261)
    slowed = rounds_of(1500, 0.1, budget=1 / 30, speeds=(1, 1, 1, 2))
    assert len(slowed) == pytest.approx(375 * 7 / 8, rel=0.04)


def test_joiners_that_use_up_the_budget_do_not_end_the_exchanges():
    calm = rounds_of(1500, 0.1, budget=1 / 30)
    joined = rounds_of(1500, 0.1, budget=1 / 30, served=lambda n: 1 << 30 if n == 200 else 0)
    longest = [max(one["sync_every"] for one in rounds[:-9]) for rounds in (calm, joined)]
    assert longest[0] < longest[1] <= 2.2 * longest[0]


@pytest.mark.parametrize("fragments", [1, 4, 16])
@pytest.mark.parametrize("cost", [0.1, 0.5, 3, 10, 30])
def test_a_slow_line_is_hidden_after_the_start_as_the_forecast_says(cost, fragments):
    rounds = [(one, 1) for one in rounds_of(3000, cost, largest=1 / fragments)]
    waited = forecast.waited_steps(rounds, cost, fragments)
    assert waited < 0.06 * 3000
    assert forecast.waited_steps(rounds[len(rounds) // 4 :], cost, fragments) <= 2 * cost
    run = recipe.Situation(
        islands=4, step=0, total_steps=3000, exchange_steps=cost, largest=1 / fragments
    )
    foreseen = forecast.waited_steps([*forecast.stretches(run, {})], cost, fragments)
    assert foreseen == pytest.approx(waited, abs=0.005 * 3000)


@pytest.mark.parametrize(
    ("cost", "fragments", "chosen"), [(30, 1, (70, 35)), (30, 16, (34, 3)), (10, 16, (12, 2))]
)
def test_fragments_fill_the_line_and_arrive_soon(cost, fragments, chosen):
    rounds = rounds_of(20_000, cost, largest=1 / fragments)
    middle = rounds[len(rounds) // 2]
    assert (middle["sync_every"], middle["delay_steps"]) == chosen
    assert 0 == rounds[0]["outer_momentum"] < middle["outer_momentum"] <= 0.8


@pytest.mark.parametrize(("cost", "fragments"), [(8, 32), (12, 32), (16, 32), (8, 16), (30, 16)])
def test_the_delay_covers_all_fragments_that_leave_after_one_step(cost, fragments):
    now = recipe.Situation(
        islands=4, step=10**4, total_steps=10**5, exchange_steps=cost, largest=1 / fragments
    )
    chosen = recipe.choose(now, {})
    together = max(Counter(offsets(fragments, chosen["sync_every"])).values())
    assert chosen["delay_steps"] >= 1.15 * together * cost / fragments + 0.25


@settings(derandomize=True, max_examples=300, deadline=None)
@given(st.floats(0.1, 100), st.sampled_from([1, 4, 8, 16, 32]))
def test_on_a_steady_line_the_loop_hardly_waits(cost, fragments):
    now = recipe.Situation(
        islands=4, step=10**4, total_steps=10**5, exchange_steps=cost, largest=1 / fragments
    )
    chosen, free_at, waited, due = recipe.choose(now, {}), 0.0, 0.0, {}
    steps = chosen["sync_every"]
    leaving = Counter(offsets(fragments, steps))
    for step in range(10 * steps):
        waited = max(waited, due.pop(step, 0) - step)
        if leaving[step % steps]:
            free_at = max(free_at, step + waited) + leaving[step % steps] * cost / fragments
            due[step + chosen["delay_steps"]] = free_at
    assert waited <= 0.01 * 10 * steps or steps >= 50 * cost
    for step in (3, 9, 30, 100, 10**4):
        early = recipe.choose(replace(now, step=step), {})
        live = ops_at_once(fragments, early["sync_every"], early["delay_steps"])
        assert live <= max(2, fragments / 2)


@pytest.mark.parametrize("cost", [1, 30])
def test_an_assumed_line_gets_the_choices_of_a_measured_one(cost):
    assumed = rounds_of(2400, 0.001, largest=1 / 16, assumed_steps=cost)
    assert assumed == rounds_of(2400, cost, largest=1 / 16)


def with_own_cost(steps, own_s, **options):
    """Returns the steps of a round after the start, on a link that allows rounds of two."""
    rounds = rehearse(AutoPolicy(**options), steps, [1.0, 1.0], lambda _: 0.1, own_s=own_s)
    return next(itertools.islice(rounds, 15, None))["sync_every"]


@pytest.mark.parametrize("own_s", [0.05, 0.13, 0.55])
def test_a_long_run_spends_a_fiftieth_on_its_own_work_for_rounds(own_s):
    steps = with_own_cost(100_000, own_s)
    assert own_s / steps <= 0.02 < own_s / (steps - 1)
    assert with_own_cost(100_000, own_s, assumed_steps=0.1) == with_own_cost(100_000, 0) == 2


@pytest.mark.parametrize("length", [300, 1000, 5000])
def test_a_short_run_saves_no_time_that_would_cost_more_in_tokens(length):
    def hours(steps):
        return (1 + 0.55 / steps) * token_factor(length / steps, 2)

    steps = with_own_cost(length, 0.55)
    assert steps == min(range(1, 29), key=hours) < 20
    run = recipe.Situation(
        islands=2, step=0, total_steps=length, exchange_steps=0.1, own_steps=0.55
    )
    assert [*forecast.stretches(run, {})][-1][0]["sync_every"] == steps


def test_the_lead_comes_with_the_momentum():
    rounds = rounds_of(2400, 30, largest=1 / 16)[:-2]
    assert {(bool(one["outer_momentum"]), one.get("lead")) for one in rounds} == {
        (False, None),
        (True, 1.25),
    }


@pytest.mark.parametrize(
    ("cost", "options", "is_damped"),
    [
        (30, {}, True),
        (1, {}, True),
        (0.01, {}, True),
        (0.01, {"warms_up": False}, False),
        (30, {"warms_up": False}, True),
        (30, {"given": {"inner_gain": 1}}, False),
        (30, {"is_known": False}, False),
        (30, {"speeds": [1]}, False),
    ],
)
def test_adam_is_damped_on_any_link_but_a_stored_job_keeps_its_steps(cost, options, is_damped):
    rounds = rounds_of(2400, cost, largest=1 / 16, **options)
    assert ("fresh" in rounds[len(rounds) // 2]) == is_damped


@pytest.mark.parametrize(
    ("fragments", "given", "plain"), [(16, {}, 2), (1, {}, 1), (16, {"outer_lr": 0.7}, 0)]
)
def test_each_fragments_last_exchange_takes_the_plain_mean(fragments, given, plain):
    rounds = rounds_of(2400, 30, largest=1 / fragments, given=given)[-5:]
    is_plain = [(one["outer_lr"], one["outer_momentum"]) == (1, 0) for one in rounds]
    assert is_plain == [False] * (5 - plain) + [True] * plain


def test_a_loop_for_each_pass_loses_its_momentum_only_once():
    policy, memory, momenta = AutoPolicy(given={"sync_every": 30}), {}, []
    for round_ in range(1, 100):
        goal = Work(steps=(round_ // 25 + 1) * 750)
        progress_state = ProgressState(done=Work(steps=30 * round_ - 1), goal=goal, memory=memory)
        chosen, memory = policy.choose(progress_state, [], round_=round_, islands=4)
        momenta.append(chosen["outer_momentum"])
    assert [round_ for round_, one in enumerate(momenta, 1) if not one] == [24]


def test_results_may_arrive_later_beside_a_joiner():
    now = recipe.Situation(islands=2, step=500, total_steps=1000, exchange_steps=10)
    chosen = [recipe.choose(replace(now, replay_steps=steps), {}) for steps in (0, 10)]
    assert [(one["sync_every"], one["delay_steps"]) for one in chosen] == [(24, 12), (40, 16)]


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.lists(st.integers(0, 1000), min_size=1, max_size=30).filter(any), st.integers(1, 8))
def test_fragments_are_even_and_never_empty(numbers, count):
    sizes, count = {f"p{n}": x for n, x in enumerate(numbers)}, min(count, sum(map(bool, numbers)))
    parts = EvenFragments(count, "sequential", sizes).of(list(sizes))
    assert [name for part in parts for name in part] == list(sizes)
    totals = [sum(sizes[name] for name in part) for part in parts]
    assert len(totals) == count
    assert min(totals) > 0
    assert max(totals) <= sum(numbers) / count + 2 * max(numbers)


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.lists(st.integers(200, 3000), min_size=1, max_size=9), st.integers(5, 32))
def test_fragments_cut_through_tensors_and_have_every_row_once(lengths, count):
    shapes = {f"p{n}": (rows, 3) for n, rows in enumerate(lengths)}
    parts = StripFragments.of_shapes(count, shapes).of([*shapes])
    rows = [[rows_in(name) or Rows(name, 0, shapes[name][0], 0) for name in part] for part in parts]
    listed = [(one.name, row) for part in rows for one in part for row in range(one.begin, one.end)]
    assert listed == [(name, row) for name, shape in shapes.items() for row in range(shape[0])]
    totals = [sum(one.end - one.begin for one in part) for part in rows]
    assert len(totals) == count
    assert 0 < min(totals) <= max(totals) <= 1.2 * sum(lengths) / count + 1


@pytest.mark.parametrize(
    ("options", "least", "count"),
    [
        ({}, 25, 12),
        ({}, 10**6, 1),
        ({"quorum": 1}, 25, 8),
        ({"project": bool}, 25, 4),
        ({"exchange_steps": 30}, 10**6, 16),
    ],
)
def test_a_large_model_is_exchanged_in_fragments(monkeypatch, options, least, count):
    monkeypatch.setattr(recipe, "_FRAGMENTS", {least: 12})
    model = Model()
    with atoll.join({"metrics_port": -1}) as session:
        outer = atoll.Auto(session, model, torch.optim.SGD(model.parameters()), **options)
        assert outer.rounds.fragments == count
        assert (f"in {count} fragments" in outer.choice) == (count > 1)
        outer.change(sync_every=1)  # They may share a step.


@pytest.mark.processes
def test_a_job_keeps_its_fragments_for_a_resume_and_a_joiner(monkeypatch, tmp_path):
    """The joiner has no checkpoint, and learns them from the members."""
    stored = {"checkpoint_url": str(tmp_path)}
    monkeypatch.setattr(recipe, "OF_WHOLE_TENSORS", 16)
    run_job(partial(atoll.Auto, fragments=6), rounds=3, founders=1, settings=stored)
    monkeypatch.undo()
    monkeypatch.setattr(recipe, "_FRAGMENTS", {25: 12})
    resumed = run_job(atoll.Auto, rounds=6, founders=1, settings=stored)
    made = iter([{"fragments": 3}, {}])
    joined = run_job(
        lambda *parts: atoll.Auto(*parts, **next(made)),
        rounds=12,
        founders=1,
        on_step=churn_at(death=(0, 0), joins=[(2, 1)]),
    )
    layouts = [one.method.rounds.shared.layout for one in (*resumed.islands, *joined.islands)]
    assert [(len(one.fragments), one.strips) for one in layouts] == [(6, {}), (3, {}), (3, {})]


@pytest.mark.full
@pytest.mark.processes
def test_an_assumed_line_repeats_to_the_bit_and_its_strips_export_whole(tmp_path):
    def run(folder):
        more = {"limits": {"steps": 80}, "settings": {"checkpoint_url": str(tmp_path / folder)}}
        job = run_job(partial(atoll.Auto, exchange_steps=3), rounds=None, founders=2, **more)
        return job.islands[0].method

    first = run("first")
    assert first.rounds.shared.layout.strips
    assert "is assumed to take 3 steps" in first.choice
    for named in (
        run("again").named_outer_parameters(),
        load_newest(str(tmp_path / "first"), None, print).tensors,
        dict(first.rounds.script.model.named_parameters()),
    ):
        torch.testing.assert_close(named, first.named_outer_parameters(), rtol=0, atol=0)


def test_a_fast_line_gets_a_finer_codec_and_a_slow_island_fewer_steps():
    assert rounds_of(100, 0.004)[-1]["codec"] == "int8"
    assert rounds_of(2000, 4, speeds=(1, 1.1, 2))[-9]["slow"] == {"island-2": 5}


@pytest.mark.parametrize(("steps_s", "rounds"), [((1, 3), 4), ((1, 1.6), 8), ((0.01, 0.03), 8)])
def test_an_island_that_is_far_slower_is_known_sooner(steps_s, rounds):
    plans = rounds_of(2000, 4, speeds=steps_s)
    assert ["slow" in plan for plan in plans].index(True) == rounds


def test_the_steady_gain_is_what_averaging_takes_from_a_step():
    cases = [(0.7, 4, 1), (0.7, 4, 30), (-0.2, 4, 1), (1, 4, 30), (0.1, 1, 30), (0.1, 2, 30)]
    assert [recipe.steady_gain(*case) for case in cases] == [1.4, 2, 2, 1, 1, 1.4]
    assert [recipe.steady_gain(0.77, 4, 1, before) for before in (1.2, 1.4, 2)] == [1.2, 1.4, 1.2]


def test_a_divided_batch_is_damped_once_the_momentum_has_built_up():
    now = recipe.Situation(islands=4, step=0, total_steps=100, exchange_steps=0.4, divides=True)
    damped = [step for step in range(100) if "fresh" in recipe.choose(replace(now, step=step), {})]
    assert damped == [*range(40, 100)]


@pytest.mark.parametrize(
    ("memory", "facts", "is_quiet"),
    [
        ({}, {}, True),
        ({"sent": 9, "gain": 2.0}, {}, False),  # Release 0.7 has begun it.
        ({}, {"given": {"inner_gain": 2}}, False),
        ({}, {"is_known": False}, False),
    ],
)
def test_only_a_new_job_that_divides_its_batch_is_quieted(memory, facts, is_quiet):
    policy, state = AutoPolicy(**facts), ProgressState(memory=memory)
    for load in (0.0, 1.0):
        reports = [RoundReport(work=Work(1, 4), timing=Timing("a", 1.0, 1.0, 0.5, load=load))]
        plan, _ = policy.choose(state, reports, round_=2, islands=4)
        assert ("quiet" in plan) == bool(is_quiet and load)
    assert ("quiet" in policy.first) == (is_quiet or bool(memory))
    assert "quiet" not in replace(policy, replayed={2: {"inner_gain": 2.0}}).first


@pytest.mark.parametrize(
    ("parameters", "memory", "load", "warms_up"),
    [
        (599, {}, 1.0, True),
        (601, {}, 1.0, False),
        (601, {}, 0.0, True),
        (601, {"sent": 9}, 1, True),
    ],
)
def test_a_divided_job_with_fewer_tokens_than_parameters_keeps_its_recipes_schedule(
    parameters, memory, load, warms_up
):
    memory = memory | {"warms_up": True, "exchanges": [[10, 2.125]]}
    state = ProgressState(done=Work(20, 20, 20), goal=Work(steps=600), memory=memory)
    reports = [RoundReport(work=Work(1, 1, 1), timing=Timing("a", 1.0, 10.0, 0.5, load=load))]
    policy = AutoPolicy(parameters=parameters, numel=parameters)
    assert ("warm_up" in policy.choose(state, reports, round_=7, islands=4)[0]) == warms_up


@settings(derandomize=True, max_examples=300, deadline=None)
@given(st.floats(0.05, 300), st.integers(100, 10**5), st.integers(2, 16))
def test_a_fine_tune_of_few_rounds_takes_its_recipes_steps_without_a_lag(cost, steps, islands):
    plan = in_mid_run(cost, steps, islands=islands, fine_tunes=True)
    assert plan["inner_gain"] * outer_gain(plan) == pytest.approx(plan["steady_gain"], rel=0.01)
    assert plan["outer_lr"] <= 0.8 * largest_stable_lr(plan["outer_momentum"], is_late=False)
    if steps / plan["sync_every"] < 50:
        assert not plan["outer_momentum"]
        assert plan["outer_lr"] == 1.6 or plan["sync_every"] < 8
    end = recipe.Situation(islands=islands, step=steps - 1, total_steps=steps, exchange_steps=cost)
    assert outer_gain(plan | recipe.for_last_exchange(end, plan, {})) == 1


@pytest.mark.parametrize("common", [0.0, 0.05, 0.2, 0.6])
def test_the_steady_gain_sees_through_the_agreement_that_a_momentum_adds(common):
    """Four islands' gradients have this part of their square in common."""
    draws, momenta = torch.Generator().manual_seed(0), torch.zeros(4, 4000)
    signal = torch.randn(4000, generator=draws) * common**0.5
    for _ in range(60):
        momenta.lerp_(signal + torch.randn(4, 4000, generator=draws) * (1 - common) ** 0.5, 0.1)
    agreement = float(torch.cosine_similarity(momenta, momenta.mean(0)[None]).median())
    gain = recipe.steady_gain(agreement, 4, 1 + recipe.MOMENTUM_STEPS)
    assert gain == pytest.approx((4 / (1 + 3 * common)) ** 0.5, rel=0.12)


def outer_gain(plan):
    return plan["outer_lr"] / (1 - plan["outer_momentum"])


def in_mid_run(cost, steps=2400, given=None, **facts):
    now = {"islands": 4, "largest": 1 / 16, "exchange_steps": cost, **facts}
    return recipe.choose(recipe.Situation(step=steps // 2, total_steps=steps, **now), given or {})


@settings(derandomize=True, max_examples=300, deadline=None)
@given(st.floats(0.05, 300), st.integers(300, 10**6), st.integers(2, 16))
def test_a_slower_line_leaves_the_steady_step_as_it_is(cost, steps, islands):
    facts = {"islands": islands, "warms_up": False}
    one, slower = (in_mid_run(cost * factor, steps, **facts) for factor in (1, 1.2))
    steady = [plan["inner_gain"] * outer_gain(plan) for plan in (one, slower)]
    assert steady == pytest.approx([one["steady_gain"]] * 2, rel=0.01)
    assert slower["inner_gain"] == pytest.approx(one["inner_gain"], rel=0.3)


@pytest.mark.parametrize(
    ("steps", "cost"), [(600, 30), (2400, 30), (2400, 10), (2400, 3), (40_000, 100)]
)
def test_the_gain_warms_up_and_the_run_keeps_the_length_of_its_steps(steps, cost):
    rounds = rounds_of(steps, cost, largest=1 / 16)[5:-2]
    parts = [one["inner_gain"] * outer_gain(one) / one["steady_gain"] for one in rounds]
    assert parts[0] < 0.5 < 1 < parts[-1] < 1.67
    assert all(later > earlier - 0.01 for earlier, later in itertools.pairwise(parts))
    assert statistics.fmean(parts) == pytest.approx(1, abs=0.05)


def warm_up_of(steps, goal=None, sync_every=12, **options):
    """Returns the factor of each step."""
    policy = AutoPolicy(given={"sync_every": sync_every}, **options)
    rounds = rehearse(policy, steps, [1] * 4, lambda _: 5, goal=goal)
    return [one.get("warm_up", 1) for one in rounds for _ in range(one["sync_every"])]


@pytest.mark.parametrize("epoch", [60, 100, 1000, 4000])
def test_epochs_get_the_same_warm_up_whether_or_not_the_loop_has_announced_them(epoch):
    one_by_one, announced = (
        warm_up_of(6 * epoch, goal, samples=lambda: 4 * epoch)
        for goal in (lambda done: (done // epoch + 1) * epoch, None)
    )
    assert one_by_one == announced
    assert max(announced) < 1.12
    assert min(announced) < 0.5 or epoch < 1000
    assert statistics.fmean(announced) == pytest.approx(1, abs=0.01)


@settings(derandomize=True, max_examples=30, deadline=None)
@given(st.lists(st.integers(1, 2000), min_size=1, max_size=6), st.integers(4, 40))
def test_a_warm_up_makes_up_only_for_what_it_has_shortened(ends, steps):
    """The script moves the end of its run whenever that is reached."""
    factors = warm_up_of(
        max(ends), lambda done: min((at for at in ends if at > done), default=done), steps
    )
    assert all(total < 1.001 * at for at, total in enumerate(itertools.accumulate(factors), 1))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "options", "decay", "beta2"),
    [
        ("SOAP", {}, 0.05, 0.9875),
        ("SPlus", {}, 0.05, 0.999),
        ("SPlus", {"weight_decouple": False}, 0.1, 0.999),
    ],
)
def test_soap_and_splus_step_as_they_would_with_the_rules_values(name, options, decay, beta2):
    make = partial(getattr(pytest.importorskip("pytorch_optimizer"), name), **options)
    plain = copy.deepcopy(model := Model())
    inner = make(model.parameters(), 0.01, weight_decay=0.1)
    twin = make(plain.parameters(), 0.02, (inner.defaults["betas"][0], beta2), weight_decay=decay)
    (hooks := InnerStep(inner, acts=True)).adjust({"inner_gain": 2.0, "steady_gain": 2.0})
    for _, (one, optimizer) in itertools.product(range(12), ((model, inner), (plain, twin))):
        optimizer.zero_grad()
        sum((p - 9).pow(4).sum() for p in one.parameters()).backward()
        optimizer.step()
    assert hooks.last_values()["applied_beta2"] == pytest.approx(beta2)
    torch.testing.assert_close([*model.parameters()], [*plain.parameters()])


def test_only_the_sparse_one_of_two_optimizers_gets_no_warm_up():
    dense, table = (torch.nn.Parameter(torch.zeros(4, 4)) for _ in range(2))
    optimizers = torch.optim.AdamW([dense], 0.1), torch.optim.SparseAdam([table], 0.1)
    hooks = InnerStep(optimizers[0], acts=True)
    hooks.include(optimizers[1])
    now = recipe.Situation(islands=4, step=0, total_steps=2400, exchange_steps=10)
    hooks.adjust(plan := recipe.choose(now, {"sync_every": 12}))
    dense.grad, table.grad = torch.ones(4, 4), torch.ones(4, 4).to_sparse()
    for one in optimizers:
        one.step()
    assert plan["warm_up"] < 0.3
    assert -dense[0, 0].item() == pytest.approx(0.1 * plan["inner_gain"])
    assert -table[0, 0].item() == pytest.approx(0.1 * 2 / outer_gain(plan), rel=0.01)


@pytest.mark.parametrize(
    ("steps", "facts"), [(3, {}), (30, {"islands": 1}), (30, {"normalizes": False})]
)
def test_short_rounds_a_lone_island_and_sgd_have_no_warm_up(steps, facts):
    now = recipe.Situation(**{"islands": 4, **facts}, step=9, total_steps=600, exchange_steps=1)
    assert recipe.warm_up(now, steps) == 1


@pytest.mark.parametrize("step", [10, 100, 900, 5000])
def test_a_run_of_unknown_length_may_end_soon_and_gets_no_warm_up(step):
    now = recipe.Situation(islands=4, step=step, total_steps=None, exchange_steps=10)
    plan = recipe.choose(now, {})
    assert plan["inner_gain"] * outer_gain(plan) == pytest.approx(2, rel=0.01)


def test_a_job_that_began_without_a_warm_up_gets_none():
    stored = {"sent": 9, "gain": 2.0, "agreement": [0.5], "exchanges": [[30, 2.125]]}
    state = ProgressState(done=Work(steps=60), goal=Work(steps=600), memory=stored)
    plan, _ = AutoPolicy(largest=1 / 16, assumed_steps=30).choose(state, [], round_=7, islands=4)
    assert plan["inner_gain"] * outer_gain(plan) == pytest.approx(2, rel=0.01)


def warning_of(steps, exchange_s, step_s=4.0, islands=4, **options):
    memory = {"exchanges": [[exchange_s, 2.125]] * 3, "steps": {"a": [step_s]}}
    state = ProgressState(done=Work(steps=9), goal=Work(steps=steps), memory=memory)
    return AutoPolicy(numel=8 * 10**9, largest=1 / 32, **options).too_few_rounds(state, islands)


def hours_of(steps, cost):
    """Counts tokens and waiting in the rounds that the policy really chooses."""
    rounds = rounds_of(steps, cost, largest=1 / 32)
    waited = forecast.waited_steps([(one, 1) for one in rounds], cost, 32)
    return token_factor(len(rounds), 4) * (1 + waited / steps)


@pytest.mark.parametrize(("steps", "cost"), [(200, 32), (600, 32), (600, 128), (2400, 300)])
def test_a_run_with_too_few_rounds_is_told_its_factor_and_a_link_that_helps(steps, cost):
    said = warning_of(steps, 4 * cost)
    assert f"{token_factor(int(re.search(r'about ([0-9]+) rounds', said)[1]), 4):.1f} times" in said
    better, now = (
        float(rate) * {"M": 1, "G": 1000}[unit]
        for rate, unit in re.findall(r"(\S+) (.)bit/s", said)
    )
    assert now == pytest.approx(200 * 32 / cost, rel=0.05)
    least = token_factor(steps, 4)
    left = (hours_of(steps, cost * now / better) - least) / (hours_of(steps, cost) - least)
    assert 0.4 < left < 0.55
    assert ("no faster than one of them" in said) == (hours_of(steps, cost) > 4 / 1.1)


@pytest.mark.parametrize("islands", [2, 8, 64])
def test_the_link_is_not_blamed_for_what_many_islands_cost(islands):
    assert warning_of(150_000, 128, islands=islands) is None


def test_a_long_run_a_brief_one_and_chosen_rounds_get_no_such_warning():
    assert warning_of(150_000, 128) is None
    assert warning_of(600, 3.2, step_s=0.1) is None
    assert warning_of(600, 128, given={"sync_every": 30}) is None
    assert warning_of(600, 128, budget=0.01) is None


@pytest.mark.processes
def test_one_island_of_a_job_warns_once_of_too_few_rounds(monkeypatch, caplog):
    monkeypatch.setattr(AutoPolicy, "too_few_rounds", lambda *_: "too few rounds")
    run_job(atoll.Auto, rounds=12, founders=2)
    assert caplog.messages.count("too few rounds") == 1


def test_weight_decay_and_betas_change_rarely():
    costs = itertools.cycle([9, 30, 12, 3, 60, 61, 62, 63, 8, 7, 6])
    rounds = rehearse(AutoPolicy(largest=1 / 16), 20_000, [1] * 4, lambda codec: next(costs))
    assert len({(one.get("steady_gain"), one.get("fresh")) for one in rounds}) <= 4


@pytest.mark.parametrize("facts", [{"is_known": False}, {"given": {"inner_gain": 1}}])
def test_an_unaided_optimizer_gets_back_only_what_averaging_takes(facts):
    plan = in_mid_run(30, **facts)
    assert (plan["unaided"], plan["inner_gain"], outer_gain(plan)) == (True, 1, 2)
    assert outer_gain(in_mid_run(30, steady_gain=1.0, **facts)) == 1


@pytest.mark.parametrize("gain", [0.3, 0.6, 0.9, 1, 1.1, 2])
def test_the_momentum_suits_a_given_inner_gain(gain):
    now = recipe.Situation(islands=4, step=10**4, total_steps=10**5, exchange_steps=30)
    chosen = recipe.choose(now, {"inner_gain": gain})
    steady = gain * chosen["outer_lr"] / (1 - chosen["outer_momentum"])
    assert min(3.5 * gain, 1.6) <= steady <= 2.02


def test_sgd_keeps_its_steady_step_and_a_lower_outer_rate_is_not_made_up_for():
    plan = in_mid_run(30, normalizes=False)
    assert plan["inner_gain"] * outer_gain(plan) == pytest.approx(1, rel=0.01)
    assert in_mid_run(30, given={"outer_lr": 0.3})["inner_gain"] == in_mid_run(30)["inner_gain"]


@pytest.mark.parametrize(
    ("parameters", "islands", "whole_batch_lr", "inner_lr", "gain"),
    [  # The fitted laws of arXiv 2503.09799, for rounds of 30 steps.
        (35e6, 4, 1.1e-2, 7.3e-3, 6),
        (180e6, 4, 2.8e-3, 1.7e-3, 6),
        (550e6, 4, 1.1e-3, 6.4e-4, 6),
        (1.3e9, 4, 5.6e-4, 3.0e-4, 6),
        (2.4e9, 4, 3.4e-4, 1.8e-4, 6),
        (10e9, 4, 1.1e-4, 5.0e-5, 6),
    ],
)
def test_the_choices_are_near_those_that_others_have_tuned(
    parameters, islands, whole_batch_lr, inner_lr, gain
):
    facts = {"islands": islands, "largest": 1 / recipe.fragments_for(parameters)}
    plan = in_mid_run(3, round(20 * parameters / 2**18), {"sync_every": 30}, **facts)
    assert 1 / 2 < plan["inner_gain"] * whole_batch_lr / inner_lr < 2
    assert 1 / 2 < outer_gain(plan) / gain < 2


@pytest.mark.parametrize(
    ("rules", "stored", "cut"),
    [
        (1, {"outer_lr": 0.96, "outer_momentum": 0.63}, 1),
        (2, {"outer_lr": 0.71, "outer_momentum": 0.8, "outer_gain": 3.55, "fresh": 0.25}, 1 / 3.55),
    ],
)
def test_a_stored_job_of_an_earlier_release_goes_on_without_a_jump(rules, stored, cut):
    """With a constant gradient, each of Adam's steps is as long as the applied learning rate."""
    weight = torch.nn.Parameter(torch.zeros(64, 64))
    inner, weight.grad = torch.optim.AdamW([weight], 0.1), torch.ones(64, 64)
    hooks, policy = InnerStep(inner, acts=True), AutoPolicy(largest=1 / 16, assumed_steps=30)
    plan, lengths = {"sync_every": 34, "delay_steps": 3, "inner_gain": 1.0, **stored}, []
    memory = {"sent": 9, "agreement": [0.5], "exchanges": [[30, 2.125]]}
    for round_ in range(20, 60):
        hooks.adjust(plan)
        inner.state[weight] = {"step": torch.tensor(1e6)}
        inner.state[weight] |= {name: torch.ones(64, 64) for name in ("exp_avg", "exp_avg_sq")}
        weight.data.zero_()
        inner.step()
        lengths.append((-weight[0, 0].item() / 0.1, outer_gain(plan)))
        assert ("fresh" in plan) == (rules > 1)
        progress_state = ProgressState(
            done=Work(steps=34 * round_),
            goal=Work(steps=4000),
            plans=(RoundPlan(round=0, changed=plan),),
            memory=memory,
            rules=rules,
        )
        plan, memory = policy.choose(progress_state, [], round_=round_ + 1, islands=4)
    assert lengths[0][0] == pytest.approx(cut)
    assert lengths[-1][0] == pytest.approx(in_mid_run(30, 4000, warms_up=False)["inner_gain"])
    for before, after in itertools.pairwise(lengths):
        assert after == pytest.approx(before, rel=0.05)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "gain", "beta2", "used"),
    [
        (torch.optim.AdamW, None, 0.9, 0.9),
        (torch.optim.AdamW, 0.5, 0.9, 0.9),
        (torch.optim.AdamW, 2, 0.8, 0.95),
        (torch.optim.AdamW, 4, 0.95, 0.99),
        (torch.optim.AdamW, 2, 0.999, 0.999),
    ],
)
def test_alone_it_trains_like_a_plain_loop(kind, gain, beta2, used):
    plain, factor = copy.deepcopy(model := Model()), gain or 1
    inner = kind(model.parameters(), 0.01, (0.9, beta2), weight_decay=1)
    twin = kind(plain.parameters(), 0.01 * factor, (0.9, used), weight_decay=1 / factor)
    with atoll.join({"metrics_port": -1}) as session:
        outer = atoll.Auto(session, model, inner, inner_gain=gain)
        for _ in session.batches(range(999), batch_size=1, steps=45):
            for one, optimizer in ((model, inner), (plain, twin)):
                optimizer.zero_grad()
                sum((p - 9).square().sum() for p in one.parameters()).backward()
                optimizer.step()
            outer.step()
    torch.testing.assert_close(outer.named_outer_parameters(), dict(plain.named_parameters()))
    assert (inner.param_groups[0]["lr"], inner.param_groups[0]["betas"]) == (0.01, (0.9, beta2))


@pytest.mark.parametrize(
    ("gain", "decay", "beta2"), [(None, 1, 0.8), (1, 1, 0.8), (2, 0.25, 0.9875)]
)
def test_an_outer_momentum_multiplies_no_weight_decay(gain, decay, beta2):
    seen = []

    class WatchedAdamW(torch.optim.AdamW):
        def step(self):
            seen.append({**self.param_groups[0]})

    model = Model()
    inner = WatchedAdamW(model.parameters(), 0.01, (0.9, 0.8), weight_decay=1)
    with atoll.join({"metrics_port": -1}) as session:
        outer = atoll.Auto(session, model, inner, outer_momentum=0.5, inner_gain=gain)
        for _ in session.batches(range(999), batch_size=1, steps=5):
            inner.step()
            outer.step()
    assert [seen[-1]["lr"], seen[-1]["weight_decay"]] == [0.01 * (gain or 0.5), decay]
    assert seen[-1]["betas"] == pytest.approx((0.9, beta2))


@pytest.mark.parametrize(
    ("kind", "has_gain"),
    [
        *((kind, True) for kind in ("AdamW", "Adadelta", "Adafactor", "Adagrad", "RMSprop")),
        ("SGD", False),
    ],
)
def test_every_optimizer_that_normalizes_its_steps_gets_the_gain(kind, has_gain):
    inner = getattr(torch.optim, kind)((model := Model()).parameters())
    with atoll.join({"metrics_port": -1}) as session:
        controller = atoll.Auto(session, model, inner).rounds.controller
        progress_state = replace(controller.progress_state, memory={"agreement": [0.5]})
        chosen, _ = controller._policy.choose(progress_state, [], round_=3, islands=4)
    assert (chosen["inner_gain"] > 1) == has_gain


def test_a_gain_leaves_a_decay_alone_that_is_part_of_the_gradient():
    plain = copy.deepcopy(model := Model())
    inner = torch.optim.RMSprop(model.parameters(), 0.01, weight_decay=5)
    twin = torch.optim.RMSprop(plain.parameters(), 0.02, weight_decay=5)
    with atoll.join({"metrics_port": -1}) as session:
        outer = atoll.Auto(session, model, inner, inner_gain=2)
        for _ in session.batches(range(99), batch_size=1, steps=20):
            for one, optimizer in ((model, inner), (plain, twin)):
                optimizer.zero_grad()
                sum((p - 1).square().sum() for p in one.parameters()).backward()
                optimizer.step()
            outer.step()
    torch.testing.assert_close(outer.named_outer_parameters(), dict(plain.named_parameters()))


@pytest.mark.sampled("options0", "options2")
@pytest.mark.processes
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"quorum": 2},
        LATE,
        {"fragments": 4},
        {"fragments": 9, **LATE},
        {"fragments": 6, "quorum": 2},
    ],
)
def test_islands_stay_equal_through_a_death_and_a_join(options):
    on_step, make = churn_at(death=(5, 1), joins=[(8, 1)]), partial(atoll.Auto, **options)
    job = run_job(make, rounds=None, samples=2000, founders=3, on_step=on_step)
    assert not job.unequal()
    assert job.islands[0].method.progress.samples == 2000


@pytest.mark.processes
@pytest.mark.parametrize(("options", "steps"), [({}, 10), ({"delay_steps": 5}, 0.8 * 5)])
def test_a_quorum_gives_late_islands_a_third_of_a_round(options, steps):
    model = torch.nn.Linear(2, 2)
    with atoll.join() as session:
        inner = torch.optim.AdamW(model.parameters())
        outer = atoll.Auto(session, model, inner, quorum=1, sync_every=30, **options)
        model(torch.ones(2)).sum().backward()
        for _ in range(2):
            inner.step()
            outer.step()
        island = copy.deepcopy(outer.rounds.schedule._attendance)
    island.record_begun(island.op, b"other", 1.0, epoch=1, members=2, now_s=100.0)
    assert island.late_s(own_step_s=1.0) == pytest.approx(100 + steps)


@pytest.mark.sampled("1")
@pytest.mark.processes
@pytest.mark.parametrize("fragments", [1, 6])
def test_a_record_repeats_a_run_to_the_bit(tmp_path, fragments):
    def run(folder, **options):
        options["fragments"] = fragments
        more = {"limits": {"steps": 90}, "settings": {"log_dir": tmp_path / folder}}
        job = run_job(partial(atoll.Auto, **options), rounds=None, founders=2, **more)
        return job.islands[0].method.outer_parameters()

    first = run("first", budget=0.02)
    assert torch.equal(first, run("again", replay=tmp_path / "first"))
    assert not torch.equal(first, run("other"))


@pytest.mark.sampled(3)
@pytest.mark.processes
@pytest.mark.parametrize("fragments", [1, full(2), 4])
@pytest.mark.parametrize("longest", [5, 13])
def test_no_step_is_lost_while_the_delay_comes_and_goes(tmp_path, fragments, longest):
    plans = [
        {"round": n, "sync_every": 1 + n * 7 % longest, "delay_steps": n % 3} for n in range(40)
    ]
    lines = (json.dumps({**AutoPolicy().first, **plan}) for plan in plans)
    (tmp_path / "record").write_text("\n".join(lines))
    model = torch.nn.ParameterList(torch.zeros(1) for _ in range(4))
    with atoll.join({"metrics_port": -1}) as session:
        inner = torch.optim.SGD(model.parameters())
        outer = atoll.Auto(session, model, inner, replay=tmp_path / "record", fragments=fragments)
        for _ in session.batches(range(999), batch_size=1, steps=77):
            for parameter in model:
                parameter.data += 1
            outer.step()
    assert outer.outer_parameters().tolist() == [one.item() for one in model] == [77] * 4


@pytest.mark.processes
@pytest.mark.parametrize(
    ("end", "rounds"),
    [
        ({"limits": {"steps": 30}}, 3),
        ({"limits": {"samples": 200}}, 3),
        ({"rounds": 3}, 3),
        ({"rounds": 1}, 2),
        ({"limits": {"steps": 12}}, 2),
        ({"limits": {"steps": 20}}, 3),  # The second round is planned before the limit is known.
        ({"epochs": 1}, 4),
    ],
)
def test_a_run_ends_with_the_last_steps_of_every_fragment(end, rounds):
    def move(job, island, round_, step):
        for parameter in island.model.parameters():
            parameter.data += 1

    plain = {"codec": "fp32", "outer_lr": 1, "outer_momentum": 0}
    make = partial(atoll.Auto, sync_every=12, delay_steps=2, fragments=4, **plain)
    job = run_job(make, **{"rounds": None, **end}, founders=2, data=[0.0] * 240, on_step=move)
    for island in job.islands:
        moved = {name: one.data + len(island.sums) for name, one in Model().named_parameters()}
        torch.testing.assert_close(island.method.named_outer_parameters(), moved)
        torch.testing.assert_close(dict(island.model.named_parameters()), moved)
        assert island.method.round == rounds


@pytest.mark.processes
def test_a_quorum_ends_with_the_last_steps_of_every_fragment():
    model = torch.nn.ParameterList([torch.zeros(40)])
    with atoll.join({"metrics_port": -1}) as session:
        inner = torch.optim.SGD(model.parameters())
        outer = atoll.Auto(session, model, inner, quorum=1, fragments=6, sync_every=12)
        for _ in session.batches(range(999), batch_size=1, steps=77):
            model[0].data += 1
            outer.step()
    assert outer.outer_parameters().tolist() == model[0].tolist() == [77] * 40


@pytest.mark.processes
@pytest.mark.parametrize("delay_steps", [0, 1])
def test_only_overlapped_fragments_take_turns(delay_steps):
    launched = {}

    def note(job, island, round_, step):
        launched.setdefault(round_, set()).add(island.method.rounds.launched)

    make = partial(atoll.Auto, sync_every=8, delay_steps=delay_steps, fragments=4)
    run_job(make, rounds=4, founders=2, on_step=note)
    assert [len(launched[round_]) for round_ in (1, 2, 3)] == [1 + 3 * delay_steps] * 2 + [1]


def ops_by_round(make, read, **end):
    """Returns what `read` says of an engine before each step of each round."""
    seen = {}

    def note(job, island, round_, step):
        if island.name == "a":
            seen.setdefault(round_, []).append(read(island.method.rounds))

    run_job(make, founders=2, on_step=note, **{"rounds": None, **end})
    return seen


@pytest.mark.in_memory
def test_a_blocking_round_waits_for_its_exchange_only_if_the_next_one_blocks():
    make = partial(atoll.Auto, exchange_steps=1, fragments=1)
    in_flight = ops_by_round(make, lambda rounds: len(rounds.in_flight), limits={"steps": 80})
    assert [in_flight[round_] for round_ in range(4)] == [[0], [0], [0], [1, 1, 0, 0]]


@pytest.mark.in_memory
def test_fragments_overlap_before_an_exchange_has_been_timed():
    make = partial(atoll.Auto, fragments=4)
    in_flight = ops_by_round(make, lambda rounds: len(rounds.in_flight), limits={"steps": 100})
    assert all(len(in_flight[round_]) > 1 and any(in_flight[round_]) for round_ in (1, 2, 3))


@pytest.mark.in_memory
def test_fragments_leave_only_once_in_the_last_round_of_a_run_in_epochs():
    make = partial(atoll.Auto, sync_every=8, delay_steps=1, fragments=4)
    launched = ops_by_round(make, lambda rounds: rounds.launched, epochs=1, data=[0.0] * 256)
    assert [len({*launched[round_]}) for round_ in (2, 3)] == [4, 1]


def test_a_missed_mean_in_two_bits_is_replayed_in_two_bits():
    mean, wire = torch.randn(1 << 16), torch.empty(68 << 8, dtype=torch.uint8)
    encoded.encode("two_bit", mean, wire)
    encoded.decode("two_bit", wire, mean)
    data = lossless.packed(mean, "two_bit")
    assert torch.equal(lossless.unpacked(data, "two_bit"), mean)
    assert len(data) < 1.2 * len(wire)


@pytest.mark.parametrize(
    "options",
    [
        {"budget": 0},
        {"budget": "9GB"},
        {"budget": 1, "sync_every": 2},
        {"replay": "absent"},
        {"fragments": 0},
        {"fragments": 2.5},
        {"exchange_steps": -1},
    ],
)
def test_bad_arguments_are_named(options):
    model = Model()
    with pytest.raises(MisuseError, match=next(iter(options))):
        atoll.Auto(None, model, torch.optim.SGD(model.parameters()), **options)


def test_the_first_short_rounds_give_no_estimate_of_all_rounds():
    model, due = Model(), {}
    with atoll.join({"metrics_port": -1}) as session:
        outer = atoll.Auto(session, model, torch.optim.SGD(model.parameters(), 0.01))
        for _ in session.batches(range(999), batch_size=1, steps=900):
            outer.step()
            due[outer.round] = outer.rounds_due
    assert due[1] == due[4] == 0 < due[12] < 200
