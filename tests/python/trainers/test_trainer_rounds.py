"""The loop that all trainers share, without their libraries, alone and on two islands in memory."""

import threading
import time
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import atoll
from atoll.data.ranks import WHOLE
from atoll.trainers.loaders import data_of
from atoll.trainers.rounds import TrainerRounds
from in_memory.host import Host

STEP_S = 0.05


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(65))


def trained(rows, length, *, divide=True, saves=lambda island, steps: False, **options):
    """Returns the samples of each of the job's steps, and the round at which each island ends."""
    sizes, ends = Counter(), {}

    def train(island):
        model, settings = torch.nn.Linear(1, 1), host.settings | {"island": island}
        rounds = TrainerRounds(
            atoll.DiLoCo, rounds=None, settings=settings, options=options, divide=divide
        )
        data = data_of(DataLoader(rows, 4), WHOLE, accumulate=1, seed=0)
        rounds.begin(model, torch.optim.SGD(model.parameters()), data=data, **length)
        while not rounds.over:
            for batch in rounds.batches():
                time.sleep(STEP_S)
                sizes[rounds.steps_done] += len(batch)
                rounds.step(None)
                if saves(island, rounds.method.steps_taken):
                    rounds.commit()
        rounds.end(model, loss=1.0)
        ends[island] = rounds.method.round

    with Host(min_islands=2, form_settle_s=0.0, limit_s=20.0) as host:
        threads = [threading.Thread(target=train, args=(one,), daemon=True) for one in "ab"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    return [sizes[step] for step in sorted(sizes)], ends


@pytest.mark.parametrize("saver", "ab")
def test_islands_end_a_stream_in_one_round_if_only_one_saves_at_its_end(saver):
    """One island gets nine batches, and the other eight."""
    sizes, ends = trained(
        Stream(),
        {"steps": 0, "epochs": 1},
        divide=False,
        saves=lambda island, steps: (island, steps) == (saver, 9),
        sync_every=4,
        delay_steps=2,
    )
    assert sum(sizes) == 65
    assert ends["a"] == ends["b"]


def test_the_last_step_lends_nothing_to_one_that_the_jobs_end_cuts_off():
    """A pass has six steps of four samples, and one of a sample, which two islands cannot share."""
    sizes, _ = trained([*range(25)], {"steps": 13}, sync_every=2)
    assert sizes == [4] * 5 + [3, 2] + [4] * 6


def test_a_schedule_that_keep_names_resumes_where_the_job_has_it(tmp_path):
    settings, rates = {"metrics_port": -1, "checkpoint_url": str(tmp_path)}, []
    for steps in (4, 8):
        inner = torch.optim.SGD((model := torch.nn.Linear(1, 1)).parameters(), 1.0)
        schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.5)
        options = {"sync_every": 2, "keep": {"schedule": schedule}}
        rounds = TrainerRounds(atoll.DiLoCo, rounds=None, settings=settings, options=options)
        rounds.begin(model, inner, steps=steps, schedules=[schedule])
        while not rounds.over:
            rates.append(inner.param_groups[0]["lr"])
            inner.step()
            schedule.step()
            rounds.step(None)
        rounds.end(model)
    assert rates == [0.5**step for step in range(8)]
