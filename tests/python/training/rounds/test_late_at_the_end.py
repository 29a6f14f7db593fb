"""An island that is late for a run's last exchange ends with the job's model all the same."""

import random
import time
from functools import partial

import pytest
import torch

import atoll
from testbed.in_memory.host import Host

METHODS = {
    "DiLoCo": partial(atoll.DiLoCo, sync_every=20, quorum=1),
    "Auto": partial(atoll.Auto, sync_every=20, quorum=1),
    "fragments": partial(atoll.Auto, sync_every=20, quorum=1, fragments=2),
    "NoLoCo": partial(atoll.NoLoCo, sync_every=20),
}


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("limit", [{"steps": 22}, {"steps": 40}, {"rounds": 2}], ids=str)
@pytest.mark.parametrize("seed", [0, 3])
def test_all_islands_end_with_one_model(method, limit, seed):
    rng, models = random.Random(seed), []

    def train(island, step_s):
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(1, 2), torch.nn.Linear(2, 1))
        inner = torch.optim.AdamW(model.parameters(), lr=0.01)
        with atoll.join(host.settings | {"island": island}) as session:
            outer = METHODS[method](session, model, inner)
            for batch in session.batches(range(400), batch_size=2, collate=list, **limit):
                time.sleep(step_s)
                (model(torch.tensor(batch)[:, None] / 400) - 1).square().mean().backward()
                inner.step()
                inner.zero_grad()
                outer.step()
            models.append([parameter.tolist() for parameter in model.parameters()])

    with Host(seed=seed, delay_s=[0.002, 0.01][seed % 2], min_islands=2) as host:
        for island in "ab":
            host.start(island, partial(train, island, rng.uniform(0.005, 0.012)))
        while len(models) < 2:
            time.sleep(0.5)
    assert models[0] == models[1]
