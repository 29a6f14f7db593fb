"""Each process of a DDP island fits its own target, with tensors that DDP does not average.

Each island sees one of two features, so only exchanges can teach a process both.
"""

import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import atoll

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = nn.ModuleDict(
    {"shared": nn.Linear(2, 2, bias=False), "expert": nn.Linear(2, 1, bias=False)}
)
model.forward = lambda x: (model["shared"](x), model["expert"](x))
head = nn.Linear(2, 1, bias=False)
DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["expert.weight"])
wrapped = DistributedDataParallel(model)
inner = torch.optim.AdamW([*model.parameters(), *head.parameters()], 0.05, weight_decay=0)
with atoll.join() as session:
    outer = atoll.DiLoCo(session, model, inner, sync_every=5, outer_lr=1.0, outer_momentum=0.0)
    seen, sign = torch.eye(2)[int(session.island[-1])], 1 - 2 * session.shard
    for batch in session.batches(torch.randn(512, 2), batch_size=8, steps=200):
        same, expert = wrapped(x := batch * seen)
        own = torch.cat([expert, head(x)], 1) - sign * x.sum(1, keepdim=True)
        (loss := (same - x).square().mean() + own.square().mean()).backward()
        inner.step()
        inner.zero_grad()
        outer.step(loss)
    ends = torch.cat([model["expert"].weight, head.weight]).detach()
    torch.save(ends, Path(sys.argv[1], f"{session.island}-{session.shard}.pt"))
