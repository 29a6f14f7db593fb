"""A script that is killed ends as it would have without the kill, or is told which line to change.

The generator's seeds, and scripts in styles that it does not compose.
"""

from dataclasses import replace
from functools import cache

import pytest
import restart_seeds
from plain_idioms import IDIOMS
from plain_loops import written
from public_styles import HEAD, STYLES, in_style
from restart_jobs import Fault, History, Job, Script
from restart_seeds import Differs, judge, reference

from atoll.session.script_loops import ScriptLoops
from atoll.training.job.extra_state.kept_sync import KeptSync
from atoll.training.job.extra_state.loop_state import LoopState
from atoll.training.rounds.entry import Entry

BY_NAME = {idiom.name: idiom for idiom in IDIOMS}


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


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.full) for n in range(4, 160))]
)
def test_a_seed_has_no_silent_difference(seed):
    restart_seeds.run(seed)


ONCE_FAILED = {
    "same": "342 2255 4056 4060 4064 4281 4286 10000 10075 10250 10254 10420 10472 10830 11103 "
    "20107 30006 51572 61230 61243 61587 70432 70433 71969",
    "warned": "10161 10415 40021 50161 50171 70424",
    "refused": "10104 60239",
}


@pytest.mark.full
@pytest.mark.parametrize(
    ("seed", "expected"), [(int(n), one) for one in ONCE_FAILED for n in ONCE_FAILED[one].split()]
)
def test_a_seed_that_has_failed(seed, expected):
    assert restart_seeds.run(seed) == expected


def test_a_script_that_resumes_past_its_end_in_a_new_job_fails():
    script = script_of("its own resume")
    text = script.text.replace("first = 0", "first = EPOCHS")
    (life,) = Job(replace(script, text=text), History()).run().lives
    assert life.error.startswith("LoopError")
    assert life.named_lines() == script.lost_lines() != set()


@pytest.mark.sampled("range-6", "epochs-8")
@pytest.mark.parametrize("step", [0, 3, 5, 6, 8, 9])
@pytest.mark.parametrize("loop", ["range", "epochs"])
def test_the_code_between_epochs_counts_once_wherever_the_kill_strikes(loop, step):
    names = "ReduceLROnPlateau", "a weight of the loss that is annealed", "dropout"
    script = script_of(*names, "the mean loss of an epoch", loop=loop, frame="main")
    assert outcome(script, epoch=2, step=step) == "same"


def test_early_stopping_that_leaves_in_a_finished_epoch_fails_and_names_its_line():
    assert outcome(script_of("early stopping", named=False), epoch=3, step=3) == "refused"


@pytest.mark.parametrize(("named", "expected"), [(True, "same"), (False, "warned")])
def test_a_file_of_an_epoch_that_a_notice_cuts_short_is_guarded_or_named(named, expected):
    script = script_of("the last model in a file", named=named, loop="epochs")
    assert outcome(script, "sigterm", epoch=2, step=3) == expected


def test_a_guard_after_the_save_does_not_count():
    text = script_of("the last model in a file", named=False, loop="epochs").text
    text = text.replace("FOLDER / 'last.pt')\n", "FOLDER / 'last.pt')\n        session.leaving\n")
    assert "session.leaving" in text
    left, _ = Job(Script(text=text), History(faults=(Fault(kind="sigterm", at=10),))).run().lives
    assert any("unfinished epoch" in said for _, said in left.said)


def test_a_method_that_always_has_an_exchange_in_flight_is_named():
    method = "atoll.DiLoCo(session, model, inner, sync_every=2, overlap='delayed'{keep})  # lost"
    assert outcome(script_of(method=method), epoch=2, step=5) == "warned"


def test_an_island_that_gets_no_variables_after_an_outage_is_told(monkeypatch):
    script = script_of("a count of steps", loop="steps")
    monkeypatch.setattr(KeptSync, "_fetch", lambda *_: None)
    faults = (Fault(kind="outage", at=2, island="b"),)
    slow = replace(script, text=script.text.replace("5, 14, 4", "5, 40, 4"))
    _, back = Job(slow, History(islands=2, faults=faults)).run().lives
    assert any("no other island has supplied global_step" in text for _, text in back.said)


def test_a_variable_that_is_not_kept_is_reported():
    script = script_of("early stopping", named=False, loop="epochs")
    assert outcome(script, epoch=3, step=3) == "warned"


def test_so_is_one_that_only_the_function_with_the_batches_reads():
    name = "a weight of the loss that is annealed"
    script = script_of(name, named=False, loop="epochs", frame="function")
    assert outcome(script, epoch=3, step=3) == "warned"


def forgets_to_load_again(patch):
    patch.setattr(ScriptLoops, "load_again", lambda *_: None)


def saves_before_the_body_ends(patch):
    patch.setattr(ScriptLoops, "is_before_tail", False)


def leaves_the_model_as_the_epochs_did(patch):
    patch.setattr(Entry, "_restore_model", lambda _: None)


def keeps_quiet(patch):
    patch.setattr(LoopState, "_report", lambda *_: None)


MUTATIONS = {
    forgets_to_load_again: script_of("ExponentialLR by epoch"),
    saves_before_the_body_ends: script_of("ExponentialLR by step", named=False, is_late=True),
    leaves_the_model_as_the_epochs_did: script_of("weights that shrink after each epoch"),
    keeps_quiet: script_of("a count of steps", named=False),
}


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


@pytest.mark.sampled("a class-range-kill-3", "meters and functions-epochs-kill-6")
@pytest.mark.parametrize(("kind", "step"), [("kill", 3), ("kill", 6), ("sigterm", 2), ("join", 0)])
@pytest.mark.parametrize(("style", "loop"), LOOPS)
def test_a_script_of_another_style_ends_the_same(style, loop, kind, step):
    assert outcome(in_style(style, is_kept=True, loop=loop), kind, epoch=3, step=step) == "same"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("style", STYLES)
def test_it_is_told_which_variables_to_keep(style):
    assert outcome(in_style(style, is_kept=False, loop="epochs"), epoch=3, step=3) == "warned"


@pytest.mark.full
def test_so_is_a_variable_that_only_a_nested_function_changes():
    script = in_style("closures", is_kept=False, loop="epochs")
    text = script.text.replace('print("state", "seen")', 'session.keep("state")')
    assert outcome(Script(text=text), epoch=3, step=3) == "warned"


@pytest.mark.full
def test_an_optimizer_that_is_made_in_mid_run_and_stored_gives_no_warning():
    (life,) = undisturbed(in_style("head then all", is_kept=True, loop="epochs")).lives
    assert life.said == []


OWN_LOADER = """
model = make_model()
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with join() as session:
    outer = atoll.DiLoCo(session, model, optimizer, sync_every=2)
    for epoch in EPOCHS(3):  # lost
        for x, y in torch.utils.data.DataLoader(data, 4):
            log.step(outer, epoch)
            nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            outer.step()
    log.end()
"""


def test_a_loop_with_its_own_loader_is_told_that_it_begins_anew():
    script = Script(text=HEAD + OWN_LOADER.replace("EPOCHS", "range"))
    assert outcome(script, epoch=1, step=3) == "warned"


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
