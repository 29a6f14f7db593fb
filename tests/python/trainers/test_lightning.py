"""The example with Lightning's own Trainer, as a user runs it: two islands, and one that dies."""

import torch
from trainer_job import EXAMPLES, load, needs

SCRIPT = EXAMPLES / "train_lightning.py"

pytestmark = needs("lightning")


def test_two_islands_end_with_equal_parameters(start):
    """43 steps are 10 rounds of 4, and the trainer stops at the end of the last one."""
    job = start(SCRIPT, "--steps", "43", "--sync-every", "4", "--accumulate", "4")
    losses = job.check_equal_ends(rounds=10)
    # The labels' mean square is 0.79. A wrong scaling of the micro-batches would be off by 4.
    assert 0.35 < losses[0] < 1.4
    assert losses[-1] < losses[0]


def test_one_island_is_killed_and_the_other_trains_to_the_end(start):
    """The 2,000 steps are several passes over the data, too."""
    job = start(SCRIPT, "--steps", "2000", "--sync-every", "20", options="--max-restarts 0")
    job.check_survives_a_kill(rounds=100)


def test_islands_shuffle_with_different_seeds():
    from lightning.pytorch import Trainer, seed_everything
    from torch.utils.data import DataLoader, TensorDataset

    from atoll.trainers.lightning import AtollCallback

    example = load(SCRIPT)
    seeds = []
    for island in ("a", "b", "a"):
        seed_everything(0, verbose=False)
        loader = DataLoader(TensorDataset(torch.rand(8, 2), torch.rand(8, 1)), shuffle=True)
        callback = AtollCallback(sync_every=2, settings={"island": island})
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = Trainer(accelerator="cpu", max_steps=2, callbacks=[callback], **quiet)
        trainer.fit(example.Regression(), loader)
        assert callback.rounds.method.round == 1
        seeds.append(loader.sampler.generator.initial_seed())
    assert seeds[0] == seeds[2] != seeds[1]
