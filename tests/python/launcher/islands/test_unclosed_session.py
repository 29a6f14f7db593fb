"""A script that never closes its session is shown as it has ended."""

import pytest

pytestmark = pytest.mark.processes

TRAINS = """
import sys, torch, atoll
model = torch.nn.Linear(1, 1)
inner = torch.optim.SGD(model.parameters(), lr=0.01)
session = atoll.join()
outer = atoll.DiLoCo(session, model, inner, sync_every=2)
for x in session.batches(torch.ones(64, 1), batch_size=2, steps=8):
    model(x).sum().backward()
    inner.step()
    outer.step()
    if outer.round == 2:
        {midway}
{then}
"""
ONLY_SUMS = "import torch, atoll\nsession = atoll.join()\nsession.all_reduce(torch.ones(1))\n"


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (TRAINS.format(midway="pass", then="sys.exit(0)"), "finished"),
        (TRAINS.format(midway="break", then=""), "finished"),
        (ONLY_SUMS, "finished"),
        (TRAINS.format(midway="sys.exit(1)", then=""), "crashed"),
        (TRAINS.format(midway="pass", then="1 / 0"), "crashed"),
    ],
    ids=["exits at its limit", "breaks", "has no state", "exits midway", "raises"],
)
def test_its_departure(launch, script, text, reason):
    launcher = launch("run", "--standalone", "--plain", "--max-restarts=0", script(text))
    assert launcher.wait_for("left")["reason"] == reason
    out, _ = launcher.process.communicate(timeout=60)
    assert (launcher.process.returncode == 0) == (reason == "finished")
    assert reason == "crashed" or "crashed" not in out
