"""Keeps a global batch of 8 micro-batches with any number of replicas, as hivemind's Optimizer."""

import torch

import atoll

torch.manual_seed(0)
model = torch.nn.Linear(16, 4)
with atoll.join() as session:
    ddp = atoll.FaultTolerantDDP(session, model, batch="fixed", micro_batches=8)
    optimizer = atoll.FaultTolerantOptimizer(ddp, torch.optim.AdamW(model.parameters()))
    while ddp.step < 10:
        optimizer.zero_grad()
        for index in ddp.micro_batches():
            data = torch.Generator().manual_seed(ddp.step * 8 + index)
            ddp(torch.randn(4, 16, generator=data)).square().mean().backward()
        optimizer.step()  # False: a replica was lost; nothing has changed, do it again
print(model.weight.sum().item())
