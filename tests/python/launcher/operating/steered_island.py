"""An island of DDP processes: steered_island.py FOLDER [more]

It trains until it is stopped or, with `more`, for 50 further rounds on added data. Island-2 soon
takes a wrong rate, and all learn nonsense while FOLDER/diverge exists, from the next round on.
"""

import contextlib
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import TensorDataset

import atoll


def learns_nonsense(round_):
    """All begin in the same round, because an island that began alone would be an outlier."""
    if not (folder / "diverge").exists():
        return False
    with contextlib.suppress(FileExistsError):
        (folder / "first round").symlink_to(str(round_ + 1))
    return round_ >= int((folder / "first round").readlink().name)


folder, has_more = Path(sys.argv[1]), "more" in sys.argv
dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(400_000, 8)
y = x @ torch.randn(8, 2) / 3 + 0.3 * torch.randn(len(x), 2)
y[300_000:] += 0.3
data = TensorDataset(x[:290_000], y[:290_000])
if has_more:
    data = atoll.Mixture([data, TensorDataset(x[310_000:], y[310_000:])], [1, 1])
model = torch.nn.Linear(8, 2)
wrapped = torch.nn.parallel.DistributedDataParallel(model)
inner = torch.optim.AdamW(model.parameters(), lr=0.03, weight_decay=0)
with atoll.join() as session:
    outer = atoll.DesLoc(session, model, inner, sync_every=4)
    last = outer.round + (50 if has_more else 10_000)
    for inputs, targets in session.batches(data, batch_size=16, rounds=last):
        is_bad = session.island == "island-2" and outer.round >= 5
        inner.param_groups[0]["lr"] = 10 if is_bad else 0.03 * min(1, (last - outer.round) / 25)
        loss = (wrapped(inputs) - targets - 30 * learns_nonsense(outer.round)).square().mean()
        loss.backward()
        inner.step()
        inner.zero_grad()
        time.sleep(0 if has_more else 0.01)
        outer.step(loss)
    if (session.island, session.shard) == ("island-0", 0):
        loss = (model(x[290_000:310_000]) - y[290_000:310_000]).square().mean()
        (folder / "loss").write_text(str(loss.item()))
