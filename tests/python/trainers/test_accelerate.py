"""The example with Accelerate, as a user runs it: two islands, and one that dies."""

from trainer_job import EXAMPLES, needs

from atoll.data.journal import audit, read

SCRIPT = EXAMPLES / "train_accelerate.py"

pytestmark = needs("accelerate")


def test_two_islands_end_with_equal_parameters(start):
    job = start(SCRIPT, "--rounds", "10", "--sync-every", "4")
    losses = job.check_equal_ends(rounds=10)
    assert losses[-1] < losses[0]


def test_one_island_is_killed_and_the_other_trains_to_the_end(start):
    """Every sample is used once a pass."""
    job = start(SCRIPT, "--rounds", "100", options="--max-restarts 0")
    job.check_survives_a_kill(rounds=100)
    assert audit(read(job.folder), samples=4096, passes=1).problems == ()
