"""An island of DDP processes that trains until it is stopped. Island-2 soon takes a wrong rate."""

import time

import torch
import torch.distributed as dist

import atoll

dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(100_000, 16)
data = torch.utils.data.TensorDataset(x, torch.tanh(x @ torch.randn(16, 4)))
model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 4))
wrapped = torch.nn.parallel.DistributedDataParallel(model)
inner = torch.optim.AdamW(model.parameters(), lr=3e-3)
with atoll.join() as session:
    outer = atoll.DesLoc(session, model, inner, sync_every=4)
    for inputs, targets in session.batches(data, batch_size=8, rounds=10_000):
        if session.island == "island-2" and outer.round >= 5:
            inner.param_groups[0]["lr"] = 0.3
        loss = (wrapped(inputs) - targets).square().mean()
        loss.backward()
        inner.step()
        inner.zero_grad()
        time.sleep(0.01)
        outer.step(loss)
