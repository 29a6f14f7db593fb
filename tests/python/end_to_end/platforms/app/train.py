"""Trains until a file `finish` appears on any island, and says what it does."""

import os
import time

import torch

import atoll

width = int(os.environ.get("WIDTH", "4"))
model = torch.nn.Linear(4, width)
torch.nn.init.zeros_(model.bias)
inner = torch.optim.SGD(model.parameters(), lr=0.01)
with atoll.join() as session:
    outer = atoll.DiLoCo(session, model, inner, sync_every=1)
    print(f"begins at round {outer.round}", flush=True)
    for x in session.batches(torch.ones(1000, 4), batch_size=2, rounds=10**6):
        loss = (x @ model.weight.T - 1).square().mean()
        # Only the file moves the bias, so all islands learn of it in the same round.
        (loss + model.bias.sum() * os.path.exists("finish")).backward()
        inner.step()
        inner.zero_grad()
        outer.step()
        print(f"round {outer.round} of {session.size} islands", flush=True)
        if model.bias.any():
            break
        time.sleep(0.5)
    outer.finish()
    print(f"ends at round {outer.round}", flush=True)
