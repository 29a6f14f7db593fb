"""One job of real processes meets a bad island, a pause, a change and a kill."""

import os
import signal
from pathlib import Path

import pytest

from atoll.data import journal
from launched import Job, atoll

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = Path(__file__).with_name("steered_island.py")


@pytest.mark.timeout(240)
def test_a_job_removes_a_bad_island_and_follows_its_operator(tmp_path):
    with Job(tmp_path, "--standalone", "--islands=3", "--nproc-per-node=2", SCRIPT) as job:
        address = job.until(lambda: job.events("listening"))[0]["address"]

        def order(*words):
            done = atoll(*words, address)
            assert (done.returncode, done.stderr) == (0, "")
            return done.stdout

        def round_of(kind):
            events = lambda: [e for e in job.events("steered") if e["message"].startswith(kind)]  # noqa: E731
            return job.until(events)[0]["round"]

        job.until(lambda: "island-2 was removed" in job.log())
        order("pause", "--why", "repairs")
        paused_after = round_of("pause") - 1
        job.until(lambda: "Paused" in order("status"))
        job.until(lambda: list(tmp_path.glob(f"checkpoints/shard-1*/round-{paused_after:010}-*")))
        refused = atoll("set", address, "lr_scale=0.1", "sync_every=0")
        assert (refused.returncode, refused.stderr.count("\n")) == (2, 1)
        order("set", "outer_lr=0.8", "lr_scale=0.01")
        os.kill(job.alive()["island-0"][1], signal.SIGKILL)
        job.until(lambda: [e["island"] for e in job.events("joined")].count("island-0") == 2)
        assert job.events("round")[-1]["round"] == paused_after
        order("resume")
        changed = round_of("set")
        job.until(lambda: any(e["round"] > changed + 1 for e in job.events("report")))
        order("checkpoint")
        saved = round_of("checkpoint") - 1
        job.until(lambda: list(tmp_path.glob(f"checkpoints/shard-1*/round-{saved:010}-*")))
        assert f"set outer_lr=0.8 lr_scale=0.01 from round {changed}, by " in order("set")
    assert {event["island"] for event in job.events("outlier")} == {"island-2"}
    assert [event["island"] for event in job.events("started")].count("island-2") == 1
    assert not job.events("parity", "healed")
    losses = [event["loss"] for event in job.events("round")]
    assert losses[-1] < losses[0]
    assert max(losses) < 1.5 * losses[0]
    norms = {
        (e["island"], e["round"] > paused_after): e["delta_norm"] for e in job.events("report")
    }
    assert norms["island-0", True] < 0.05 * norms["island-1", False]
    assert not journal.audit(journal.read(tmp_path), samples=100_000, passes=0).problems
