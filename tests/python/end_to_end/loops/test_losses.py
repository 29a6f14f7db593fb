"""A job's update is the recipe's, or its first line says what differs. See `loss_seeds.py`."""

import loss_seeds
import pytest
from loss_programs import LIBRARIES

EXACT = {
    "a sum, on shares that take turns": ("lightning", {"loss": "sum", "islands": 3}),
    "a mean over targets": ("lightning", {"loss": "token mean"}),
    "a sum in a script's loop": ("accelerate", {"loss": "sum", "accumulate": 3}),
    "negatives in a script's loop": (
        "accelerate",
        {"loss": "negatives", "accumulate": 4, "islands": 3},
    ),
    "a short last step": ("accelerate", {"accumulate": 3, "more_rows": 4}),
    "the step's count beside a mean": (
        "transformers",
        {"loss": "count and mean", "accumulate": 2, "islands": 3},
    ),
}
SEEDS = 10


@pytest.mark.integration
@pytest.mark.parametrize("name", EXACT)
def test_the_update_is_that_of_the_run_alone(name):
    library, choices = EXACT[name]
    pytest.importorskip(library)
    outcome = loss_seeds.run(library, None, {key: str(value) for key, value in choices.items()})
    assert outcome.error < loss_seeds.ROUNDING, str(outcome)
    assert not outcome.faults, str(outcome)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_job_has_the_recipes_loss_or_says_what_differs(library, seed):
    pytest.importorskip("transformers" if library == "models" else library)
    outcome = loss_seeds.run(library, seed)
    assert not outcome.faults, str(outcome)


@pytest.mark.processes
@pytest.mark.full(share=3)
@pytest.mark.timeout(900)
def test_so_it_is_on_islands_of_two_processes_with_zero_3(tmp_path):
    """`loss_seeds.py --backend` runs the other backends."""
    pytest.importorskip("deepspeed")
    for outcome in loss_seeds.run_on("zero3", "transformers", 3, tmp_path):
        assert not outcome.faults, str(outcome)
