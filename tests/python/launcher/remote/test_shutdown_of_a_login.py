"""A host of `atoll up` gets what systemd does to an ssh login; test_systemd.py has the real one."""

import os
import signal
import subprocess
import sys

import pytest

import patience
from atoll.storage.checkpoint import catalog
from launched import processes_with, until

SCRIPT = """
import pathlib, torch, atoll
model = torch.nn.Linear(1, 1)
inner = torch.optim.SGD(model.parameters(), lr=0.0)
with atoll.join() as session:
    outer = atoll.DiLoCo(session, model, inner, sync_every=2)
    for x in session.batches(torch.ones(9, 1), batch_size=1, rounds=10**6):
        model(x).sum().backward()
        inner.step()
        inner.zero_grad()
        outer.step()
        if outer.round > 1:
            pathlib.Path("trains").touch()
pathlib.Path("has_left").touch()
"""


@pytest.mark.full
@pytest.mark.processes
def test_the_islands_leave_and_store_their_last_round(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    words = [sys.executable, "-m", "atoll_launcher.remote.tied", "run", "--standalone", "train.py"]
    env = os.environ | {"ATOLL_CHECKPOINT_URL": (url := str(tmp_path / "saved"))}
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "cwd": tmp_path, "env": env}
    with patience.Popen(words, **options) as login:
        login.stdin.write(b"{}\n")
        login.stdin.flush()
        until((tmp_path / "trains").exists, "rounds")
        for pid in processes_with("ATOLL_CHECKPOINT_URL", url):
            os.kill(pid, signal.SIGTERM)
            os.kill(pid, signal.SIGHUP)
    assert login.returncode == 0
    assert (tmp_path / "has_left").exists()
    assert any(one.is_sound for one in catalog.survey(url))
