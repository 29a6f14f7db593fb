"""The notice about the batch names the islands that divide it, whenever they change."""

import re
import time
from functools import partial

import pytest
import torch

import atoll
from testbed.in_memory.host import Host


@pytest.mark.parametrize("lifetime_s", [2, 3])
def test_it_names_only_members_while_islands_replace_each_other(lifetime_s, monkeypatch):
    said, ended = [], []

    def train(island):
        with atoll.join(host.settings | {"island": island}) as session:
            monkeypatch.setattr(session, "notice", lambda kind, text: said.append((kind, text)))
            torch.manual_seed(0)
            model = torch.nn.Linear(1, 1)
            inner = torch.optim.SGD(model.parameters(), lr=0.01)
            outer = atoll.Auto(session, model, inner, sync_every=4, delay_steps=2, fragments=1)
            for batch in session.batches(range(480), global_batch_size=6, collate=list, epochs=1):
                time.sleep(0.5)
                model(torch.tensor(batch)[:, None] / 480).square().mean().backward()
                inner.step()
                inner.zero_grad()
                outer.step()
        ended.append(island)

    with Host(min_islands=3) as host:
        *_, newest = [host.start(island, partial(train, island)) for island in "abc"]
        for island in "defg":
            time.sleep(lifetime_s)
            host.kill(newest)
            newest = host.start(island, partial(train, island))
        while len(ended) < 3:
            time.sleep(1)
    named = [{*re.findall(r"[:,] (\S) \d", text)} for kind, text in said if kind == "batch"]
    assert named[-1] == {*"abg"}
    assert not any("?" in names for names in named)
