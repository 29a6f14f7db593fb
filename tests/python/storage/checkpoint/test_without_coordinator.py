"""A coordinator that is late, gone for a while or gone for good, and sites that end apart."""

from __future__ import annotations

import contextlib
import json
import os
import re

import pytest
from ending_jobs import FOREVER, SCRIPT, Run

from testbed.network.ports import free_port
from testbed.processes import forked
from testbed.processes.launched import DEADLINE_S, atoll, cut_power, stored_in

pytestmark = pytest.mark.processes

SLOW = "time.sleep(0.01)"
IMPATIENT = "import atoll.session.stranded as stranded; stranded.LOST_S = 1"


@pytest.fixture
def started():
    """Starts processes, and kills them at the end."""
    with contextlib.ExitStack() as stack:

        def keep(process):
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        yield keep


def coordinator(folder, port, *flags):
    words = ["coordinator", "--job=reef", f"--listen=127.0.0.1:{port}", *flags]
    return forked.start(["-m", "atoll_launcher", *words], log=folder / "coordinator", cwd=folder)


def printed(run, label):
    return re.search(rf"^to {label}: (.+)$", run.log(), re.M)[1]


def stored(run):
    return {"CHECKPOINT_URL": stored_in(run.log(), is_last_line=False)[1]}


@pytest.mark.full
def test_joiners_wait_for_a_late_coordinator_and_survivors_move_to_a_new_one(tmp_path, started):
    assert atoll("certs", "init", "--job=reef", cwd=tmp_path).returncode == 0
    port, certs, sites = free_port(), tmp_path / "certs", {}
    address = f"127.0.0.1:{port}"
    for name in ("palm", "kelp", "dune"):
        token = atoll("token", f"--dir={certs}", f"--enroll={address}", f"--island={name}").stdout
        options = {"TOKEN": token.strip(), "REJOIN_TIMEOUT_S": 600 if name == "palm" else 4}
        options |= {"CONNECT_TIMEOUT_S": DEADLINE_S, "start": IMPATIENT}
        flags = f"--join={address}"
        sites[name] = run = Run(tmp_path / name, "DiLoCo", FOREVER, flags, step=SLOW, **options)
        started(run.process)
    palm, kelp, dune = sites.values()
    palm.until(lambda: "no coordinator answers" in palm.log())
    trust = [f"--tls={certs}/coordinator", f"--authority={certs}", "--min-islands=3"]
    first = started(coordinator(tmp_path, port, *trust))
    palm.until(lambda: palm.round > 3)
    assert (palm.log().count("no coordinator answers"), len(palm.events("started"))) == (1, 1)

    first.kill()
    dune.process.kill()
    palm.until(lambda: "waiting for the coordinator" in palm.log())
    round_, _ = kelp.ends(3)
    palm.process.terminate()
    assert palm.ends(143)[0] >= palm.round >= round_ - 1
    for run in (palm, kelp):
        assert "the job may have gone on without" in run.log()
        assert not re.search("to export|to resume", run.log())
        assert len(run.events("started")) == 1
    assert "gave up after 4 s (ATOLL_REJOIN_TIMEOUT_S)" in kelp.log().splitlines()[-1]

    assert atoll("certs", "init", "--job=reef", cwd=palm.folder).returncode == 0
    token = atoll("token", f"--enroll={address}", "--island=kelp", cwd=palm.folder).stdout.strip()
    commands = {
        palm: (f"--job=reef --listen={address} --authority=certs --min-islands=2", {}),
        kelp: (f"--join={address}", {"TOKEN": token}),
    }
    again = [
        Run(old.folder, "DiLoCo", FOREVER, flags, name="again", step=SLOW, **more, **stored(old))
        for old, (flags, more) in commands.items()
    ]
    for run in again:
        started(run.process)
    again[0].until(lambda: "for dune, which may have a newer state" in again[0].log())
    assert atoll("resume", "--anyway", address, cwd=palm.folder).returncode == 0
    again[0].until(lambda: all(run.round > round_ for run in again))
    assert atoll("stop", address, cwd=palm.folder).returncode == 0
    for run in again:
        run.assert_exit(5)
        assert run.notes("began")[-1]["round"] >= round_
        assert run.notes("began")[-1]["has_moments"]


@pytest.mark.full
def test_an_op_outlasts_its_timeout_and_goes_on_with_the_coordinator(tmp_path, started):
    port = free_port()
    options = {"start": "import atoll.session.stranded as stranded; stranded.LOST_S = 4"}
    options |= {"step": SLOW, "OP_TIMEOUT_S": 3, "CHECKPOINT_EVERY": FOREVER}
    first = started(coordinator(tmp_path, port, "--store=job.db", "--min-islands=2"))
    flags = f"--join=127.0.0.1:{port} --islands=2 --max-restarts=0 --nproc-per-node=2"
    with Run(tmp_path, "DiLoCo", FOREVER, flags, **options) as run:
        run.until(lambda: run.round > 3)
        first.kill()
        first.wait()
        lost, survivor = sorted(run.alive())
        run.kill_island(lost)
        run.until(lambda: f"no exchange can end without {lost}" in run.log())
        run.until(lambda: any((tmp_path / "checkpoints").rglob("round-*")))
        stuck_at = run.round
        started(coordinator(tmp_path, port, "--store=job.db"))
        run.until(lambda: run.round > stuck_at + 2)
        assert list(run.alive()) == [survivor]


def test_a_site_that_leaves_does_not_offer_its_round_and_a_lone_host_stops_the_job(tmp_path):
    flags = "--min-islands=3 --no-deputy"
    with Run(tmp_path / "host", "DiLoCo", FOREVER, flags, step=SLOW) as host:
        first, last = (
            Run(tmp_path / name, "DiLoCo", FOREVER, f"--join={host.address}", step=SLOW)
            for name in ("first", "last")
        )
        with first, last:
            first.until(lambda: first.round)
            first.process.terminate()
            first.ends(143)
            host.process.terminate()
            host.ends(143)
            last.ends(5)
    assert "(the job goes on without" in first.log()
    assert "(the job went on " in host.log().splitlines()[-1]
    assert "--min-islands=2 " in printed(host, "resume together with the other sites")
    assert ["to export" in run.log() for run in (first, host, last)] == [False, False, True]


def test_a_job_goes_on_after_a_notice_at_its_host_and_after_a_takeover(tmp_path):
    def goes_on(run):
        before = run.round
        run.until(lambda: run.round > before + 3)

    def deputies():
        return json.loads(atoll("status", "--json", cwd=last.folder).stdout or "{}").get("deputies")

    with Run(tmp_path / "host", "DiLoCo", FOREVER, "--min-islands=3", step=SLOW) as host:
        join = f"--join={host.address}"
        heir = Run(tmp_path / "heir", "DiLoCo", FOREVER, join, step=SLOW)
        heir.until(lambda: heir.events("started"))
        heir.until(lambda: "deputies" in atoll("status", cwd=heir.folder).stdout)
        last = Run(tmp_path / "last", "DiLoCo", FOREVER, join, step=SLOW)
        with heir, last:
            last.until(lambda: last.round and len(deputies()) == 2)
            host.process.terminate()
            host.ends(143)
            goes_on(last)
            assert "leads, and answers" in atoll("takeover", cwd=last.folder).stderr
            cut_power(heir)
            assert atoll("takeover", cwd=last.folder).returncode == 0
            goes_on(last)
            assert len(last.events("started")) == 1
            assert atoll("stop", cwd=last.folder).returncode == 0
            last.ends(5)
    assert "(the job goes on without" in host.log()


@pytest.mark.sampled("loop-0")
@pytest.mark.parametrize(("when", "code"), [("step", 143), ("loop", 0)])
def test_a_script_that_sigterm_cuts_short_does_not_look_finished(tmp_path, when, code):
    once = "if not session.leaving: import signal; os.kill(os.getpid(), signal.SIGTERM)"
    saves = "closed=open('saved', 'w').close()"
    env = os.environ | {"ATOLL_ISLAND": "palm", "RANK": "0", "WORLD_SIZE": "1"}
    done = forked.run([SCRIPT, "DiLoCo", 5, f"{when}={once}", saves], cwd=tmp_path, env=env)
    assert done.returncode == code, done.stderr
    assert ("after round 1; it is NOT finished" in done.stderr) == bool(code)
    assert (tmp_path / "saved").exists() == (not code)
