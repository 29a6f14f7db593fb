"""A script that is killed ends as it would have without the kill, or is told what differs.

The generator's seeds, and scripts in styles that it does not compose.
"""

from collections import Counter
from dataclasses import replace
from functools import cache

import pytest
import restart_seeds
from plain_idioms import HABITS, HABITS_FROM, IDIOMS, Idiom
from plain_loops import written
from public_styles import HEAD, LEFT_OVER, STYLES, in_style
from restart_seeds import Differs, judge, reference

from atoll.errors import LoopError, StateUnavailable
from atoll.script_state.objects.kept_sync import KeptSync
from atoll.script_state.variables.carried import CarriedVariables
from atoll.script_state.variables.found import FoundObjects
from atoll.script_state.variables.loop_numbers import LoopNumbers
from atoll.script_state.variables.loop_state import LoopState, _LargePart
from atoll.script_state.variables.restart_report import RestartReport
from atoll.script_state.variables.script_loops import ScriptLoops
from atoll.training.rounds.entry import JobEntry
from testbed.storage.restart_jobs import TRAINING, Fault, History, Job, Script

BY_NAME = {idiom.name: idiom for idiom in (*IDIOMS, *HABITS)}
REPLICAS = "atoll.FaultTolerantOptimizer(ddp, inner)"


@cache
def undisturbed(script, islands=1, is_exact=True):
    return reference(script, History(islands=islands, is_exact=is_exact and islands == 1))


def outcome(script, kind="kill", *, epoch, step, islands=1):
    """The fault strikes before that step of the epoch, or in the pauses after its last."""
    plain = undisturbed(script, islands, kind in ("kill", "sigterm"))
    fault = Fault(kind=kind, at=plain.probes.index(epoch) + step)
    job = Job(script, replace(plain.history, faults=(fault,))).run()
    assert job.struck
    return judge(job, plain)


def script_of(*names, named=True, **options):
    return written([BY_NAME[name] for name in names], {*names} if named else set(), **options)


@pytest.mark.parametrize("seed", range(4))
def test_a_seed_has_no_silent_difference(seed):
    restart_seeds.run(seed)


@pytest.mark.integration
@pytest.mark.sampled("1000000", "1000056")
@pytest.mark.parametrize("seed", range(HABITS_FROM, HABITS_FROM + 96, 8))
def test_a_seed_with_habits_has_no_silent_difference(seed):
    restart_seeds.run(seed)


@pytest.mark.full(share=5)
@pytest.mark.timeout(1200)
def test_four_runs_in_five_need_no_message():
    assert restart_seeds.are_mostly_silent(Counter(map(restart_seeds.run, range(4, 160))))


ONCE_FAILED = {
    "same": "139 342 2255 4056 4060 4281 4286 10000 10075 10161 10250 10254 10415 10420 10472 "
    "10830 11103 20107 30006 40021 50161 50171 51572 60239 61230 61587 70432 70433 71969 "
    "1000072",
    "warned": "4064 10104 70424",
}


@pytest.mark.parametrize(
    ("seed", "expected"), [(int(n), one) for one in ONCE_FAILED for n in ONCE_FAILED[one].split()]
)
def test_a_seed_that_has_failed(seed, expected):
    assert restart_seeds.run(seed) == expected


def test_an_island_fails_if_the_only_holder_of_the_best_checkpoint_is_killed_at_the_end():
    plain = restart_seeds.undisturbed(61243 // 8)
    # `a` is away during the best epoch, and `b` dies in the last validation.
    faults = Fault(kind="outage", at=22, delay_s=0.02), Fault(kind="kill", at=38, island="b")
    job = Job(plain.script, replace(restart_seeds.drawn(61243, plain), faults=faults)).run()
    assert not any(life.result for life in job.lives)
    assert job.lives[0].error.startswith("CheckpointError")


def test_a_script_that_resumes_by_itself_at_another_epoch_fails():
    script = script_of("its own resume")
    job = Job(script, History(faults=(Fault(kind="kill", at=19),))).run()
    assert "`epoch` counts other epochs than the job" in job.lives[1].error


def test_a_script_that_resumes_past_its_end_in_a_new_job_fails():
    script = script_of("its own resume")
    text = script.text.replace("first = 0", "first = EPOCHS")
    (life,) = Job(replace(script, text=text), History()).run().lives
    assert "without a step" in life.said[0][1]


@pytest.mark.integration
@pytest.mark.sampled("range-6", "epochs-8")
@pytest.mark.parametrize("step", [0, 3, 5, 6, 8, 9])
@pytest.mark.parametrize("loop", ["range", "epochs"])
def test_the_code_between_epochs_counts_once_wherever_the_kill_strikes(loop, step):
    names = "ReduceLROnPlateau", "a weight of the loss that is annealed", "dropout"
    script = script_of(*names, "the mean loss of an epoch", loop=loop, frame="main")
    assert outcome(script, epoch=2, step=step) == "same"


def test_early_stopping_that_leaves_in_a_finished_epoch_fails():
    assert outcome(script_of("early stopping", named=False), epoch=3, step=3) == "refused"


@pytest.mark.integration
@pytest.mark.parametrize("named", [True, False])
def test_an_epoch_that_a_notice_cuts_short_writes_no_file(named):
    script = script_of("the last model in a file", named=named, loop="epochs")
    assert outcome(script, "sigterm", epoch=2, step=3) == "same"


def test_a_method_that_always_has_an_exchange_in_flight_is_named():
    method = "atoll.DiLoCo(session, model, inner, sync_every=2, overlap='delayed'{keep})"
    assert outcome(script_of(method=method), epoch=2, step=5) == "warned"


@pytest.mark.integration
def test_an_island_that_gets_no_variables_after_an_outage_is_told(monkeypatch):
    script = script_of("a count of steps", loop="steps")
    monkeypatch.setattr(KeptSync, "_fetch", lambda *_: None)
    faults = (Fault(kind="outage", at=2, island="b"),)
    slow = replace(script, text=script.text.replace("5, 14, 4", "5, 40, 4"))
    _, back = Job(slow, History(islands=2, faults=faults)).run().lives
    assert any("no other island has supplied global_step" in text for _, text in back.said)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["early stopping", "a weight of the loss that is annealed"])
def test_a_number_needs_no_name(name):
    script = script_of(name, named=False, loop="epochs", frame="function")
    assert outcome(script, epoch=3, step=3) == "same"


@pytest.mark.integration
def test_a_rate_from_the_index_of_a_batch_is_reported():
    script = script_of("a rate from the batch's index", named=False, loop="epochs")
    assert outcome(script, epoch=3, step=3) == "warned"


AVERAGES = (
    "AveragedModel by step",
    "an EMA in a dictionary",
    "an EMA that loads its state without a copy",
    "the best model in memory",
    "an epoch's predictions",
)


@pytest.mark.integration
@pytest.mark.sampled("epochs-kill-3", "range-join-3")
@pytest.mark.parametrize(
    ("kind", "step"), [("kill", 3), ("kill", 7), ("join", 3), ("outage", 3), ("sigterm", 2)]
)
@pytest.mark.parametrize("loop", ["range", "epochs"])
def test_what_the_loop_changes_needs_no_name(loop, kind, step):
    names = (*AVERAGES[: 5 if loop == "epochs" else 4], *(habit.name for habit in HABITS))
    script = script_of(*names, named=False, loop=loop, frame="main")
    assert outcome(script, kind, epoch=3, step=step) == "same"


LARGE = Idiom(
    name="a large tensor",
    setup="marks = torch.zeros(300_000)",
    before_step="marks[job.controller.position.steps] = 1",
    by_epoch={"has the first mark": "float(marks[0])"},
)


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["kill", "join"])
@pytest.mark.parametrize(
    "method",
    [
        "atoll.DiLoCo(session, model, inner, sync_every=2, outer_lr=0.7, outer_momentum=0.9)",
        REPLICAS,
    ],
)
def test_a_large_variable_reaches_a_joiner(method, kind):
    plain = undisturbed(written([LARGE], set(), loop="epochs", method=method), is_exact=False)
    job = Job(plain.script, replace(plain.history, faults=(Fault(kind=kind, at=3),))).run()
    assert judge(job, plain) == "same"
    assert job.lives[1].steps


@pytest.mark.integration
@pytest.mark.parametrize("named", [set(), {LARGE.name}], ids=["found", "named"])
def test_an_island_does_not_train_without_the_jobs_large_variable(named, monkeypatch):
    script = written([replace(LARGE, variables=("marks",))], named, loop="epochs")
    monkeypatch.setattr(_LargePart, "load", lambda *_: None)
    absent = []

    def end_for_good(state, require=LoopState._require_large):
        try:
            require(state)
        except StateUnavailable as error:
            absent.append(error)
            raise LoopError("It would restart for ever.") from None

    monkeypatch.setattr(LoopState, "_require_large", end_for_good)
    _, restarted = Job(script, History(faults=(Fault(kind="kill", at=9),))).run().lives
    assert restarted.steps == []
    assert "`marks`" in str(*absent)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["unfreezing with add_param_group", "a new optimizer in mid-run"])
def test_a_script_whose_optimizer_stays_behind_the_jobs_fails(name):
    assert outcome(script_of(name, loop="epochs"), epoch=4, step=3) == "refused"


@pytest.mark.integration
@pytest.mark.parametrize(
    "method", ["atoll.Auto(session, model, inner, sync_every=3{keep})", REPLICAS]
)
def test_a_kill_during_validation_gives_the_epoch_a_batch_that_has_no_effect(method):
    names = "an epoch's predictions", "AveragedModel by step", "OneCycleLR by step", "dropout"
    plain = undisturbed(script_of(*names, loop="epochs", method=method))
    kill = Fault(kind="kill", at=plain.probes.index(2) + 7)
    job = Job(plain.script, replace(plain.history, faults=(kill,))).run()
    assert (judge(job, plain), job.lives[1].repeated) == ("same", 1)


@pytest.mark.parametrize("step", [4, 5])
def test_a_replica_that_joins_while_the_script_first_sets_the_rate_takes_the_jobs_steps(step):
    script = script_of("a rate that decays in place", method=REPLICAS)
    assert outcome(script, "join", epoch=0, step=step) == "same"


def test_a_variable_that_holds_a_parameter_of_a_kept_module_is_not_reported():
    frozen = "ema = copy.deepcopy(model)\nfor p in ema.parameters():\n    p.requires_grad_(False)"
    update = "for own, p in zip(ema.parameters(), model.parameters()):\n    own.lerp_(p.data, 0.1)"
    idiom = Idiom(name="an EMA", setup=frozen, after_update=update, objects=("ema",))
    assert outcome(written([idiom], {idiom.name}, loop="steps"), epoch=0, step=7) == "same"


@pytest.mark.integration
def test_an_island_that_has_left_first_resumes_with_its_optimizer():
    script = script_of(loop="steps")
    slow = replace(script, text=script.text.replace("5, 14, 4", "5, 60, 4"))
    faults = (Fault(kind="leave", at=8, island="b"), Fault(kind="stop", at=17))
    job = Job(slow, History(islands=2, faults=faults)).run()
    said = [text for life in job.lives if life.island == "b" for _, text in life.said]
    assert any("it goes on with the moments of round" in text for text in said), said


def test_a_job_ends_whose_last_island_has_finished_in_an_outage():
    plain = undisturbed(script_of(loop="steps"))
    outage = Fault(kind="outage", at=len(plain.probes) - 1)
    job = Job(plain.script, replace(plain.history, faults=(outage,))).run()
    assert job.struck
    assert job.is_complete


def forgets_to_load_again(patch):
    patch.setattr(ScriptLoops, "load_again", lambda *_: None)


def saves_before_the_body_ends(patch):
    patch.setattr(ScriptLoops, "is_before_tail", False)


def leaves_the_model_as_the_epochs_did(patch):
    patch.setattr(JobEntry, "_restore_model", lambda _: None)


def keeps_quiet(patch):
    patch.setattr(RestartReport, "say", lambda *_, **__: None)


def restores_only_what_is_named(patch):
    patch.setattr(CarriedVariables, "restore", lambda *_, **__: {})


def forgets_the_numbers(patch):
    patch.setattr(LoopNumbers, "restore", lambda *_: None)


def finds_no_object(patch):
    patch.setattr(FoundObjects, "search", lambda *_, **__: None)


MUTATIONS = {
    forgets_to_load_again: script_of("ExponentialLR by epoch"),
    saves_before_the_body_ends: script_of("ExponentialLR by step", named=False, is_late=True),
    leaves_the_model_as_the_epochs_did: script_of("weights that shrink after each epoch"),
    keeps_quiet: script_of("a rate from the batch's index"),
    restores_only_what_is_named: script_of("an EMA in a dictionary", named=False),
    forgets_the_numbers: script_of("a count of steps", "an EMA in a dictionary", named=False),
    finds_no_object: script_of("a critic with an optimizer of its own"),
}


@pytest.mark.integration
@pytest.mark.sampled(1)
@pytest.mark.parametrize("mutate", MUTATIONS)
def test_the_comparison_finds_this_fault(mutate, monkeypatch):
    assert outcome(MUTATIONS[mutate], epoch=2, step=3) != "refused"
    mutate(monkeypatch)
    with pytest.raises(Differs):
        outcome(MUTATIONS[mutate], epoch=2, step=3)


# --- scripts in other styles ----------------------------------------------------------------------


LOOPS = [(one, "range") for one in STYLES if "EPOCHS" in STYLES[one]]
LOOPS += [(one, "epochs") for one in STYLES]


@pytest.mark.integration
@pytest.mark.sampled("a class-range-kill-3", "meters and functions-epochs-kill-6")
@pytest.mark.parametrize(("kind", "step"), [("kill", 3), ("kill", 6), ("sigterm", 2), ("join", 0)])
@pytest.mark.parametrize(("style", "loop"), LOOPS)
def test_a_script_of_another_style_ends_the_same(style, loop, kind, step):
    got = outcome(in_style(style, is_kept=True, loop=loop), kind, epoch=3, step=step)
    assert got in (("same", "warned") if (style, loop) in LEFT_OVER else ("same",))


@pytest.mark.integration
@pytest.mark.sampled(1)
@pytest.mark.parametrize("style", STYLES)
def test_without_names_it_ends_the_same(style):
    found = outcome(in_style(style, is_kept=False, loop="epochs"), epoch=3, step=3)
    assert found == "same"


@pytest.mark.full
def test_an_optimizer_that_is_made_in_mid_run_and_stored_gives_no_warning():
    (life,) = undisturbed(in_style("head then all", is_kept=True, loop="epochs")).lives
    assert life.said == []


OWN_LOADER = """
model = make_model()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with join() as session:
    outer = atoll.DiLoCo(session, model, optimizer, sync_every=2, outer_lr=0.7, outer_momentum=0.9)
    for epoch in EPOCHS(3):
        for x, y in torch.utils.data.DataLoader(data, 4):
            log.step(outer, epoch)
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            outer.step()
    log.end()
"""


def test_a_loop_with_its_own_loader_is_told_that_it_begins_anew():
    text = HEAD + OWN_LOADER.replace("EPOCHS", "range")
    script = Script(text=text, excuses={"`epoch`": (TRAINING,)})
    assert outcome(script, epoch=1, step=3) == "warned"


@pytest.mark.parametrize("before", ["with join()", "    for epoch"])
def test_a_loop_with_its_own_loader_gets_its_average(before):
    indent = " " * 4 * before.startswith(" ")
    made = "sums = [0 * weight.data for weight in model.parameters()]"
    text = OWN_LOADER.replace(before, f"{indent}{made}\n{before}")
    text = text.replace("outer.step()", "sums[0] += 1\n            outer.step()")
    text = text.replace("log.end()", "log.end(exact={'sum': float(sums[0][0, 0])})")
    script = Script(text=HEAD + text.replace("EPOCHS", "range"))
    _, restarted = Job(script, History(faults=(Fault(kind="kill", at=9),))).run().lives
    assert restarted.result["exact"]["sum"] >= len(restarted.steps) + 5


def test_the_jobs_epochs_need_its_batches():
    script = Script(text=HEAD + OWN_LOADER.replace("EPOCHS", "session.epochs"))
    assert "this epoch has had none" in Job(script, History()).run().lives[0].error


def test_a_name_that_the_script_does_not_have_is_refused():
    text = OWN_LOADER.replace("    for epoch", "    session.keep('bets')\n    for epoch")
    assert "'bets' is none" in Job(Script(text=HEAD + text), History()).run().lives[0].error


def test_a_schedule_whose_function_adds_the_jobs_steps_does_not_get_them_twice():
    made = """
first = outer.progress.steps
inner.param_groups[0]['initial_lr'] = 0.01
schedule = lrs.LambdaLR(inner, lambda step: 1 / (1 + first + step))"""
    idiom = replace(BY_NAME["LambdaLR by step"], setup="", after_method=made)
    assert outcome(written([idiom], set(), loop="steps"), epoch=0, step=7) == "same"
