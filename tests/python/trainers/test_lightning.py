"""Lightning's own Trainer: the example as a user runs it, and one island beside a plain run."""

import pytest
import torch
from trainer_job import EXAMPLES, load, needs

import atoll

SCRIPT = EXAMPLES / "train_lightning.py"

pytestmark = needs("lightning")


def test_two_islands_end_with_equal_parameters(start):
    """43 steps are 10 rounds of 4 and one of 3."""
    job = start(SCRIPT, "--steps", "43", "--sync-every", "4", "--accumulate", "4")
    losses = job.check_equal_ends(rounds=11)
    # The labels' mean square is 0.79. A wrong scaling of the micro-batches would be off by 4.
    assert 0.35 < losses[0] < 1.4
    assert losses[-1] < losses[0]


@pytest.mark.parametrize(
    "arguments",
    [
        {"max_epochs": 3, "accumulate_grad_batches": 2, "check_val_every_n_epoch": 2},
        {"max_epochs": 2, "val_check_interval": 0.5},
        {"max_epochs": 2, "limit_train_batches": 3},
        {"max_steps": 23, "val_check_interval": 12, "check_val_every_n_epoch": None},
    ],
)
def test_one_island_trains_and_validates_as_plain_lightning_does(arguments):
    from lightning.pytorch import Trainer
    from torch.utils.data import DataLoader, TensorDataset

    from atoll.trainers.lightning import AtollCallback

    class Module(load(SCRIPT).Regression):
        def validation_step(self, batch):
            loss = self.training_step(batch, 0).item()
            logs[-1] += [self.current_epoch, self.global_step, loss]

        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    logs, data = [], TensorDataset(torch.rand(40, 2), torch.rand(40, 1))
    for callbacks in ([], [AtollCallback(atoll.LocalSGD, sync_every=4)]):
        torch.manual_seed(0)
        logs.append([])
        trainer = Trainer(accelerator="cpu", barebones=True, callbacks=callbacks, **arguments)
        trainer.fit(module := Module(), DataLoader(data, 4), DataLoader(data, 40))
        module.validation_step(data[:])
    assert logs[1] == pytest.approx(logs[0], rel=1e-4)
