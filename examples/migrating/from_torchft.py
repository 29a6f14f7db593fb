"""Trains replicas that commit every step together, as TorchFT's Manager does."""

import torch

import atoll

torch.manual_seed(0)
model = torch.nn.Linear(16, 4)
with atoll.join() as session:
    ddp = atoll.FaultTolerantDDP(session, model)
    optimizer = atoll.FaultTolerantOptimizer(ddp, torch.optim.AdamW(model.parameters()))
    while ddp.step < 10:
        x = torch.randn(8, 16, generator=torch.Generator().manual_seed(ddp.step * 100 + ddp.slot))
        optimizer.zero_grad()
        ddp(x).square().mean().backward()
        optimizer.step()  # True: committed on all replicas
print(model.weight.sum().item())
