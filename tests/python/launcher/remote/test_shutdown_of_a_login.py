"""A host of `atoll up` gets what systemd does to an ssh login; test_systemd.py has the real one."""

import asyncio
import io
import os
import signal
import subprocess
import sys
from unittest.mock import Mock

import pytest

from atoll.storage.checkpoint import catalog
from atoll_launcher.machine.stop_signals import handle_stop_signals
from atoll_launcher.remote import remote_child
from testbed.processes import patience
from testbed.processes.launched import processes_with, until

SCRIPT = """
import pathlib, torch, atoll
model = torch.nn.Linear(1, 1)
inner = torch.optim.SGD(model.parameters(), lr=0.0)
with atoll.join() as session:
    outer = atoll.DiLoCo(session, model, inner, sync_every=2, outer_lr=0.7, outer_momentum=0.9)
    for x in session.batches(torch.ones(9, 1), batch_size=1, rounds=10**6):
        model(x).sum().backward()
        inner.step()
        inner.zero_grad()
        outer.step()
        if outer.round > 1:
            pathlib.Path("trains").touch()
pathlib.Path("has_ended").touch()
"""


@pytest.fixture
def hangup_handler():
    """Gives SIGHUP its former handler back."""
    former = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield lambda: signal.getsignal(signal.SIGHUP)
    signal.signal(signal.SIGHUP, former)


@pytest.mark.parametrize("is_ignored", [True, False])
def test_a_launcher_stops_at_a_hangup_unless_that_is_ignored(hangup_handler, is_ignored):
    async def start():
        handle_stop_signals(print)
        return hangup_handler()

    signal.signal(signal.SIGHUP, signal.SIG_IGN if is_ignored else signal.SIG_DFL)
    handler = asyncio.run(start())
    assert handler == signal.SIG_IGN if is_ignored else callable(handler)


@pytest.mark.parametrize(
    ("is_shutdown", "wanted"), [(True, [signal.SIGTERM]), (False, [signal.SIGINT, signal.SIGKILL])]
)
def test_only_the_sigterm_of_a_shutdown_reaches_the_command(monkeypatch, is_shutdown, wanted):
    handlers, inherited, sent, thread = {}, {}, [], Mock()

    def start(*_, **__):
        inherited.update(handlers)
        return Mock(wait=end_the_login)

    def end_the_login():
        if is_shutdown:
            handlers[signal.SIGTERM](signal.SIGTERM, None)
        watcher = thread.call_args.kwargs
        watcher["target"](*watcher["args"])
        return 0

    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdin", io.StringIO("{}\n"))
        patch.setattr(signal, "signal", handlers.__setitem__)
        patch.setattr(subprocess, "Popen", start)
        patch.setattr(remote_child.threading, "Thread", thread)
        patch.setattr(remote_child, "_signal", lambda child, number: sent.append(number))
        patch.setattr(remote_child, "SIGTERM_S", 0.0)
        patch.setattr(remote_child, "KILL_AFTER_S", 0.0)
        assert remote_child.main(["run"]) == 0
    assert (inherited, sent) == ({signal.SIGHUP: signal.SIG_IGN}, wanted)


@pytest.mark.full
@pytest.mark.processes
def test_the_islands_leave_and_store_their_last_round(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    words = [sys.executable, "-m", remote_child.__name__, "run", "--standalone", "train.py"]
    env = os.environ | {"ATOLL_CHECKPOINT_URL": (url := str(tmp_path / "saved"))}
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL, "cwd": tmp_path, "env": env}
    with patience.Popen(words, **options) as login:
        login.stdin.write(b"{}\n")
        login.stdin.flush()
        until((tmp_path / "trains").exists, "rounds")
        for pid in processes_with("ATOLL_CHECKPOINT_URL", url):
            os.kill(pid, signal.SIGTERM)
            os.kill(pid, signal.SIGHUP)
    assert login.returncode == 143
    assert not (tmp_path / "has_ended").exists()
    assert any(one.is_sound for one in catalog.survey(url))
