"""A trainer in a job does what it does alone. `loop_seeds.py SEED --library L` explains a seed."""

from dataclasses import replace
from functools import cache

import loop_seeds
import pytest
from habits_programs import HABITS
from loop_comparison import differences
from loop_programs import Setting
from loop_traces import END

ONCE_FAILED = {
    "BackboneFinetuning": ("lightning", 2),
    "batch_idx with accumulation, and a hidden folder": ("lightning", 3),
    "an earlier checkpoint with a schedule by epochs": ("lightning", 16),
    "SWA with BatchNorm": ("lightning", 21),
    "early stopping on the training loss": ("lightning", 89),
    "state.epoch after an earlier checkpoint": ("transformers", 5),
    "a best checkpoint in the resumed run's folder, after a crash": ("trl", 26),
    "a lone island's short last step, with divide=mean": ("transformers", 59),
}
SEEDS = 60
DIVIDES = ("-", "mean")
SAMPLED = ("counter", "library's state", "target network")


def outcome_of(library, seed, **choices):
    for name in ("lightning", "transformers", "accelerate") if library == "habits" else [library]:
        pytest.importorskip(name)
    return loop_seeds.run(library, seed, {name: str(value) for name, value in choices.items()})


@pytest.mark.integration
@pytest.mark.parametrize("name", ONCE_FAILED)
def test_a_seed_that_once_failed(name):
    outcome = outcome_of(*ONCE_FAILED[name])
    assert not outcome.differences, str(outcome)


@pytest.mark.integration
@pytest.mark.sampled("3-given0")
@pytest.mark.parametrize(
    "given", [{}, {"divide": "-"}, {"made": "-"}, {"resume": "epoch"}, {"fault": "kill"}]
)
@pytest.mark.parametrize("islands", [1, 3])
def test_lightning_resumes_with_max_steps_from_between_two_epochs(islands, given):
    outcome = outcome_of("lightning", 7, islands=islands, accumulate=3, **given)
    assert not outcome.differences, str(outcome)
    assert not any("start fresh" in text for trace in outcome.job for text in trace.warnings)


@pytest.mark.integration
@pytest.mark.parametrize("at", [0.5, 0.625])
def test_a_restart_ends_the_epoch_that_a_callback_has_cut(at):
    choices = {"callback_sets": "epoch_stop", "eval_strategy": "steps", "sync_every": 2}
    outcome = outcome_of("transformers", None, fault="kill", fault_at=at, **choices)
    assert not outcome.differences, str(outcome)


@pytest.mark.integration
def test_a_restart_shows_the_fraction_of_an_epoch_that_was_cut_at_its_first_step():
    choices = {"callback_sets": "epoch_stop", "islands": 1, "fault": "kill", "second_fault": "-"}
    outcome = outcome_of("transformers", 217, **choices)
    assert not outcome.differences, str(outcome)


@pytest.mark.integration
def test_a_validation_stops_the_training_within_a_step():
    outcome = outcome_of("lightning", 13, islands=3, accumulate=3)
    assert not outcome.differences, str(outcome)


@pytest.mark.integration
@pytest.mark.parametrize("islands", [1, 2])
def test_only_one_island_runs_a_trainer_that_keeps_its_loader_unasked(islands):
    outcome = outcome_of("lightning", None, islands=islands, reload=1, answer="none")
    assert not outcome.differences, str(outcome)
    assert sum(bool(trace.batches) for trace in outcome.job) <= 1
    assert any(trace.error for trace in outcome.job) == (islands > 1)


@pytest.mark.integration
@pytest.mark.parametrize("islands", [1, 2, 3])
def test_a_batch_sampler_gives_the_batches_and_the_last_step_that_it_gives_alone(islands):
    """It has more batches than its length says, and two islands cannot have equally many."""
    outcome = outcome_of("transformers", None, islands=islands, batch_sampler="longer")
    batches = sorted(batch.rows for trace in outcome.job for batch in trace.batches)
    assert batches == sorted(batch.rows for batch in outcome.alone.batches)
    assert {trace.events[-1].key for trace in outcome.job} == {outcome.alone.events[-1].key}


@pytest.mark.full
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("library", loop_seeds.LIBRARIES)
def test_a_job_is_like_the_run_alone(library, seed):
    outcome = outcome_of(library, seed)
    assert not outcome.differences, str(outcome)


@pytest.mark.integration
@pytest.mark.parametrize("library", ["lightning", "transformers", "accelerate"])
def test_a_slow_island_passes_steps_of_a_job_that_is_like_the_run_alone(library):
    outcome = outcome_of(library, None, islands=3, accumulate=3, epochs=5, slow=True)
    assert not outcome.differences, str(outcome)
    fast, _, slow = ({batch.step for batch in trace.batches} for trace in outcome.job)
    assert slow < fast


@pytest.mark.full
@pytest.mark.parametrize("seed", range(SEEDS // 3))
@pytest.mark.parametrize("library", ["lightning", "transformers", "trl", "accelerate"])
def test_a_job_with_a_slow_island_is_like_the_run_alone(library, seed):
    """A trainer that reloads its data keeps its loader, and so divides no step."""
    choices = {"islands": 2 + seed % 2, "divide": "-", "reload": "-"}
    outcome = outcome_of(library, seed, slow=True, **choices)
    assert not outcome.differences, str(outcome)


@pytest.mark.integration
@pytest.mark.sampled(*(f"lightning-{divide}-a {habit}" for habit in SAMPLED for divide in DIVIDES))
@pytest.mark.parametrize("habit", HABITS)
@pytest.mark.parametrize("divide", DIVIDES)
@pytest.mark.parametrize("trainer", ["lightning", "transformers", "accelerate"])
def test_a_habit_ends_as_it_does_alone_or_the_job_is_refused(trainer, divide, habit):
    """A script that has answered is not asked again."""
    choices = {"trainer": trainer, "habit": habit, "divide": divide, "answer": "none"}
    outcome = outcome_of("habits", None, islands=3, **choices)
    assert not outcome.differences, str(outcome)
    assert any(trace.error for trace in outcome.job) == (divide == "-")
    assert not [text for trace in outcome.job for text in trace.warnings if "outer.step" in text]


@pytest.mark.integration
@pytest.mark.sampled("lightning-mean")
@pytest.mark.parametrize("divide", DIVIDES)
@pytest.mark.parametrize("trainer", ["lightning", "transformers"])
def test_a_counter_of_accumulated_batches_is_refused_and_the_advice_mends_it(trainer, divide):
    choices = {"trainer": trainer, "habit": "a counter", "accumulate": 3, "divide": divide}
    outcome = outcome_of("habits", None, islands=3, answer="none", **choices)
    assert not outcome.differences, str(outcome)
    assert any(trace.error for trace in outcome.job) == (divide == "-")


@pytest.mark.integration
def test_batch_norm_ends_with_its_own_momentum_after_turns_and_swa():
    outcome = outcome_of("lightning", None, islands=3, weights="SWA with BatchNorm", divide="-")
    assert not outcome.differences, str(outcome)


# --- the comparison notices what is put into a job's traces ---------------------------------------


@cache
def sound(islands):
    outcome = outcome_of("accelerate", None, islands=islands, schedule="step", save_state="epoch")
    assert not outcome.differences, str(outcome)
    return outcome


def in_event(hook, group, **values):
    def change(trace):
        at = max(at for at, event in enumerate(trace.events) if event.hook == hook)
        event = trace.events[at]
        changed = replace(event, **{group: getattr(event, group) | values})
        return replace(trace, events=[*trace.events[:at], changed, *trace.events[at + 1 :]])

    return change


def without(hook):
    def change(trace):
        at = next(at for at, event in enumerate(trace.events) if event.hook == hook)
        return replace(trace, events=trace.events[:at] + trace.events[at + 1 :])

    return change


def untrained(trace):
    last = replace(trace.events[-1], weights=trace.first_weights)
    return replace(trace, events=[*trace.events[:-1], last])


BUGS = {
    "one island: hooks": (1, without("backward")),
    "one island: weights": (1, in_event("backward", "bits", weights=[0.0])),
    "one island: sync_gradients": (1, in_event("backward", "own", sync_gradients=False)),
    "events": (2, without("epoch")),
    "learning rate": (2, in_event("step", "job", **{"learning rate": 0.004})),
    "hidden files": (2, in_event(END, "job", files=(".atoll",))),
    "files": (2, in_event(END, "job", files=())),
    "islands disagree: weights": (2, in_event(END, "agreed", weights="other")),
    "far weights": (2, untrained),
    "unused samples": (2, lambda trace: replace(trace, batches=trace.batches[1:])),
    "samples used twice": (2, lambda trace: replace(trace, batches=trace.batches * 2)),
}


@pytest.mark.integration
@pytest.mark.parametrize("kind", BUGS)
def test_the_comparison_notices(kind):
    islands, change = BUGS[kind]
    outcome, setting = sound(islands), Setting(islands=islands, faults=(), method="")
    job = [change(outcome.job[0]), *outcome.job[1:]]
    found = differences(outcome.program, setting, outcome.alone, job)
    assert kind in [difference.kind for difference in found]


@pytest.mark.integration
def test_the_comparison_notices_a_counter_that_turns_have_changed():
    outcome = outcome_of("habits", None, islands=3, habit="a counter")
    program = replace(outcome.program, keeps_its_state=True)
    setting = Setting(islands=3, faults=(), method="")
    found = differences(program, setting, outcome.alone, outcome.job)
    assert [difference.kind for difference in found] == ["own state"]
