"""The example with Accelerate, as a user runs it: two islands, and one that dies."""

import pytest
import torch
from torch.utils.data import DataLoader
from trainer_job import EXAMPLES, needs

from atoll.data.journal import audit, read
from atoll.errors import MisuseError

SCRIPT = EXAMPLES / "train_accelerate.py"

pytestmark = needs("accelerate")


@pytest.mark.full
def test_two_islands_end_with_equal_parameters(start):
    job = start(SCRIPT, "--rounds", "10", "--sync-every", "30")
    losses = job.check_equal_ends(rounds=10)
    assert losses[-1] < losses[0]


@pytest.mark.full
def test_one_island_is_killed_and_the_other_trains_to_the_end(start):
    """Every sample is used once a pass."""
    job = start(SCRIPT, "--rounds", "100", options="--max-restarts 0")
    job.check_survives_a_kill(rounds=100)
    assert audit(read(job.folder), samples=4096, passes=1).problems == ()


def test_a_stop_among_the_epochs_that_the_job_has_done_is_refused(tmp_path):
    """A restarted script sees no progress in them, and its early stopping would end the job."""
    from accelerate import Accelerator

    from atoll.trainers.accelerate import on_island

    def train(epochs, *, stops_after):
        accelerator, model = Accelerator(cpu=True), torch.nn.Linear(1, 1)
        optimizer, loader = torch.optim.SGD(model.parameters(), 0.1), DataLoader(torch.ones(4, 1))
        parts = accelerator.prepare(model, optimizer, loader)
        settings = {"checkpoint_url": str(tmp_path)}
        loader = on_island(accelerator, *parts, epochs=epochs, settings=settings)
        for _ in range(stops_after):
            for batch in loader:
                accelerator.backward(parts[0](batch).sum())
                parts[1].step()
        accelerator.end_training()
        return loader.rounds.steps_done

    assert train(3, stops_after=3) == 12
    with pytest.raises(MisuseError, match="in epoch 2, and the job is in epoch 4"):
        train(6, stops_after=2)
    assert train(6, stops_after=4) == 16


@pytest.mark.full
def test_a_kept_schedule_that_the_script_steps_resumes_where_it_was(tmp_path):
    from accelerate import Accelerator

    from atoll.trainers.accelerate import on_island

    rates = []
    for steps in (4, 8):
        accelerator = Accelerator(cpu=True, step_scheduler_with_optimizer=False)
        optimizer = torch.optim.SGD((model := torch.nn.Linear(1, 1)).parameters(), 1.0)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        *parts, _ = accelerator.prepare(model, optimizer, DataLoader(torch.ones(9, 1)), schedule)
        options = {"keep": {"schedule": schedule}, "settings": {"checkpoint_url": str(tmp_path)}}
        for batch in on_island(accelerator, *parts, steps=steps, sync_every=2, **options):
            rates.append(optimizer.param_groups[0]["lr"])
            accelerator.backward(model(batch).sum())
            schedule.step()
            parts[1].step()
    assert rates == [0.5**step for step in range(8)]


def test_a_plateau_is_kept_beside_the_scripts_own_objects(tmp_path):
    from accelerate import Accelerator

    from atoll.trainers.accelerate import on_island

    for steps in (4, 8):
        accelerator = Accelerator(cpu=True, step_scheduler_with_optimizer=False)
        optimizer = torch.optim.SGD((model := torch.nn.Linear(1, 1)).parameters(), 1.0)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=100)
        *parts, _ = accelerator.prepare(model, optimizer, DataLoader(torch.ones(9, 1)), plateau)
        options = {
            "keep": {"rng": torch.Generator()},
            "settings": {"checkpoint_url": str(tmp_path)},
        }
        for batch in on_island(accelerator, *parts, steps=steps, sync_every=2, **options):
            accelerator.backward(model(batch).sum())
            plateau.step(1.0)
            parts[1].step()
    assert plateau.num_bad_epochs == 7


@pytest.mark.parametrize("processes", [1, 2])
def test_processes_that_accelerate_has_not_connected_are_named(processes, monkeypatch, caplog):
    from accelerate import Accelerator

    from atoll.trainers.accelerate import check_accelerator

    accelerator = Accelerator(cpu=True)
    monkeypatch.setenv("WORLD_SIZE", str(processes))
    check_accelerator(accelerator)
    assert ("ACCELERATE_USE_CPU=1" in caplog.text) == (processes > 1)
