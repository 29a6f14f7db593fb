"""However a job ends, its last committed round is stored, or the exit code says that it is not."""

from __future__ import annotations

import json
import re
import shlex
import signal
from functools import partial
from pathlib import Path

import pytest
import safetensors.torch
from ending_jobs import FOREVER, SCRIPT, Run

from atoll.storage.checkpoint import catalog
from testbed.network.ports import free_port
from testbed.processes.launched import DEADLINE_S, atoll, start_atoll, stored_in
from testbed.suite.variants import full

pytestmark = pytest.mark.processes

STAYS_AWAY = "if os.environ['ATOLL_RESTART'] != '0': time.sleep(1000)"


def rounds_in(url):
    return [one.key[0] for one in catalog.survey(str(url)) if one.is_whole]


def assert_holds_the_last_round(run, code):
    """Compares the checkpoint that the launcher names with what the script has seen."""
    round_, url = run.ends(code)
    assert "NOT stored" not in run.log()
    assert round_ >= run.round > 0
    seen = [note["bias"] for note in run.notes() if note["round"] == round_ and note.get("bias")]
    for file in Path(url).glob(f"round-{round_:010d}-*/parameters-*") if seen else ():
        assert safetensors.torch.load_file(file)["1.bias"].tolist() in seen
    return round_, url


@pytest.mark.full
def test_a_run_leaves_its_model_in_a_folder_of_its_own(tmp_path):
    with Run(
        tmp_path, "DiLoCo", 23, loop="while not os.path.exists('go'): time.sleep(0.01)"
    ) as run:
        run.until(lambda: 23 in rounds_in(tmp_path / "checkpoints"))  # before close()
        (tmp_path / "go").touch()
        assert assert_holds_the_last_round(run, 0) == (23, str(tmp_path / "checkpoints"))
    assert set(rounds_in(tmp_path / "checkpoints")) == {10, 20, 23}  # The run doubled at 20.
    export, resume = (shlex.split(line)[2:] for line in run.log().splitlines()[-3:-1])
    assert atoll(*export[1:], cwd=tmp_path).returncode == 0
    assert (tmp_path / "model" / "model.safetensors").exists()
    assert resume[:3] == [f"ATOLL_CHECKPOINT_URL={tmp_path}/checkpoints", "atoll", "run"]

    again = Run(tmp_path, "DiLoCo", 2, "", name="again", loop="sys.exit()")  # without close()
    assert again.ends(0) == (2, str(tmp_path / "checkpoints-2"))
    assert Run(tmp_path, "DiLoCo", 2, "--no-local-checkpoints", name="none").ends(0) is None
    assert not (tmp_path / "checkpoints-3").exists()


@pytest.mark.sampled("DiLoCo---islands=2 --nproc-per-node=2")
@pytest.mark.parametrize(
    ("kind", "flags"),
    [
        ("DiLoCo", "--islands=2 --nproc-per-node=2"),
        full("replicas", "--nproc-per-node=2"),
        ("elastic", "--islands=2"),
    ],
)
def test_a_stopped_job_resumes_from_its_last_round(tmp_path, kind, flags):
    with Run(tmp_path, kind, FOREVER, flags, step="time.sleep(0.003)") as run:
        run.until(lambda: run.round > 11)
        assert atoll("stop", run.address).returncode == 0
        round_, url = assert_holds_the_last_round(run, 5)
    resumed = Run(tmp_path, kind, round_ + 2, flags, name="resumed", CHECKPOINT_URL=url)
    assert resumed.ends(0) == (round_ + 2, url)
    assert {note["round"] for note in resumed.notes("began")} == {round_}


@pytest.mark.sampled("stop-5")
@pytest.mark.parametrize(
    ("how", "code"),
    [("stop", 5), ("os.getppid(), 15", 143), ("os.getpid(), 15", 4), ("os.getppid(), 2", 130)],
)
def test_a_long_round_ends_at_once_and_goes_on_with_the_same_bits(tmp_path, how, code):
    """The request reaches one of the island's two processes, or all. After a short step they
    read their vote one step late."""
    stop = "os.system(sys.executable + ' -m atoll stop $ATOLL_COORDINATOR')"
    ask = stop if how == "stop" else f"os.kill({how})"
    step = f"if outer.steps_taken == 9 and rank:\n {ask}\n"
    step += " while not session.leaving: time.sleep(0.01)"
    loop = "note('end', step=outer.position.steps, weights=model[0].weight.tolist())"
    run = partial(Run, tmp_path, "DiLoCo", 4, "--nproc-per-node=2", loop=loop)
    cut = run(step=step)
    round_, url = cut.ends(code)
    assert round_ == 2
    assert not cut.notes("end")
    for name, more in {"resumed": {"CHECKPOINT_URL": url}, "plain": {}}.items():
        run(name=name, **more).ends(0)
    assert [note["step"] for note in cut.notes("began")][2:4] in ([10, 10], [11, 11])
    ends = cut.notes("end")
    assert ends == 4 * ends[:1]


@pytest.mark.full
@pytest.mark.parametrize(
    ("how", "hook", "code", "said"),
    [
        ("SIGTERM", "step", 143, "ended by force"),
        ("stop", "loop", 0, "waiting for the script of island-0"),
        ("stop", "closed", 0, "waiting for the script of island-0"),
        ("stop", "step", 143, "ended by force: its script showed no sign of work"),
    ],
)
def test_only_a_deadline_or_a_hang_ends_a_script_by_force(tmp_path, how, hook, code, said):
    waits = "while done > 1 and not os.path.exists('go'): note('waits'); time.sleep(0.5)"
    with Run(tmp_path, "DiLoCo", 3, "", LEAVE_S=2, **{hook: waits}) as run:
        run.until(lambda: run.notes("waits"))
        atoll("stop", run.address) if how == "stop" else run.process.terminate()
        run.until(lambda: said in run.log() or run.process.poll())
        (tmp_path / "go").touch()
        assert_holds_the_last_round(run, code)
    assert said in run.log()
    assert "gracefully" not in run.log()


@pytest.mark.full
@pytest.mark.parametrize("kind", ["StreamingDiLoCo", "replicas"])
def test_ctrl_c_waits_for_the_slow_checkpoint_of_a_script_that_hangs(tmp_path, kind):
    slow = "before_each_file(lambda: time.sleep(0.9))"  # In all, longer than any deadline.
    when = "done == 3" if kind == "replicas" else "outer.steps_taken == 15"
    with Run(
        tmp_path, kind, FOREVER, "", start=slow, step=f"if {when}: hang()", CHECKPOINT_CLOSE_S=2
    ) as run:
        run.until(lambda: run.notes("hangs"))
        run.process.send_signal(signal.SIGINT)
        assert assert_holds_the_last_round(run, 130)[0] == 3


def test_another_holder_writes_if_the_writer_dies(tmp_path):
    dies = "if island == 'island-0': before_each_file(die)"
    run = Run(tmp_path, "DiLoCo", 3, "--islands=2 --max-restarts=0", start=dies)
    assert assert_holds_the_last_round(run, 0)[0] == 3
    assert [event["signal"] for event in run.events("exited")].count(signal.SIGKILL) == 1


@pytest.mark.full
def test_sigterm_does_not_cut_a_checkpoint_that_outlasts_the_time_to_leave(tmp_path):
    slow = "before_each_file(lambda: time.sleep(0.01 if os.path.exists('go') else 2))"
    options = {"start": slow, "step": "time.sleep(0.01)", "CHECKPOINT_EVERY": FOREVER}
    with Run(tmp_path, "DiLoCo", FOREVER, "", LEAVE_S=3, **options) as run:
        run.until(lambda: run.round)
        run.process.send_signal(signal.SIGTERM)
        run.until(lambda: " saving round " in run.log())
        (tmp_path / "go").touch()
        assert_holds_the_last_round(run, 143)


@pytest.mark.full
def test_a_job_with_too_few_islands_saves(tmp_path):
    dies = "if island == 'island-0' and done == 3: die()"
    run = Run(
        tmp_path, "DiLoCo", FOREVER, "--islands=2 --min-islands=2 --max-restarts=0", step=dies
    )
    assert_holds_the_last_round(run, 4)


@pytest.mark.full
def test_the_only_island_saves_before_each_restart(tmp_path):
    fails = "assert rank == 0 or outer.steps_taken < 13"
    run = Run(tmp_path, "DiLoCo", FOREVER, "--nproc-per-node=2 --max-restarts=1", step=fails)
    assert assert_holds_the_last_round(run, 5)[0] == 6


@pytest.mark.sampled("fail")
@pytest.mark.parametrize("fault", ["fail", "hang"])
def test_the_local_disk_takes_all_parts_if_the_store_fails_one(tmp_path, fault):
    broken = f"if rank: before_each_file({fault}, '/bucket/')"
    settings = {"CHECKPOINT_URL": tmp_path / "bucket", "CHECKPOINT_CLOSE_S": 2}
    run = Run(tmp_path, "DiLoCo", 3, "--nproc-per-node=2", start=broken, **settings)
    assert run.ends(0) == (3, str(tmp_path / "checkpoints"))
    assert f"on the local disk, because {tmp_path}/bucket" in run.log().splitlines()[-1]


@pytest.mark.full
def test_the_printed_command_resumes_from_the_local_disk_if_the_script_names_the_store(tmp_path):
    names = "settings['checkpoint_url'] = os.path.abspath('bucket')"
    run = Run(tmp_path, "DiLoCo", 3, "", start=f"{names}; before_each_file(fail, '/bucket')")
    assert run.ends(0) == (3, str(tmp_path / "checkpoints"))
    variables = re.findall(r" ATOLL_(\w+)=(\S+)", run.log().partition("to resume:")[2])
    resumed = Run(tmp_path, "DiLoCo", 4, "", name="resumed", start=names, **dict(variables))
    assert resumed.ends(0) == (4, str(tmp_path / "bucket"))
    assert [note["round"] for note in resumed.notes("began")] == [3]


def test_a_full_disk_is_announced_and_fails_the_run_only_after_the_script(tmp_path):
    full = "import shutil; usage = shutil.disk_usage('.')._replace(free=9)\n"
    full += "shutil.disk_usage = lambda _: usage; before_each_file(fail)"
    run = Run(tmp_path, "DiLoCo", 12, "", start=full, closed="note('closed')")
    assert run.ends(8) is None
    assert "only the last one will be tried" in run.events("checkpoint_warning")[0]["message"]
    assert run.notes("closed")
    assert "round 12 was committed but is NOT stored" in run.log().splitlines()[-1]


def test_processes_without_a_process_group_take_no_step(tmp_path):
    with Run(tmp_path, "DiLoCo", 2, "--nproc-per-node=2", start="has_group = False") as run:
        assert run.process.wait(DEADLINE_S) == 5
    assert not run.notes("round")
    assert "init_process_group" in run.log()


def test_a_refused_site_fails_the_run(tmp_path):
    run = Run(tmp_path, "DiLoCo", 3, start="samples += island == 'island-1'")
    assert run.ends(5)[0] == 3
    assert "samples = 4097" in run.log().splitlines()[-1]


def test_a_site_that_missed_the_end_stores_it_when_the_job_runs_again(tmp_path):
    kind, flags = "DiLoCo", "--nproc-per-node=2"
    for site, rounds in (("behind", 2), ("ahead", 5)):
        first = Run(tmp_path / site, kind, rounds, flags, name="first", CHECKPOINT_URL="saved")
        first.ends(0)
    waits = f"--min-islands=2 {flags}"
    with Run(tmp_path / "behind", kind, 5, waits, CHECKPOINT_URL="saved") as behind:
        joins = f"--join={behind.address} {flags}"
        assert Run(tmp_path / "ahead", kind, 5, joins, CHECKPOINT_URL="saved").ends(0)[0] == 5
        assert behind.ends(0) == (5, f"{tmp_path}/behind/saved")
    ours, theirs = (
        [path.read_bytes() for path in sorted(site.glob("saved/**/round-*05-*/parameters-*"))]
        for site in (tmp_path / "behind", tmp_path / "ahead")
    )
    assert ours == theirs != []


def test_a_site_that_is_down_at_the_end_does_not_offer_its_old_model(tmp_path):
    told = "getattr(session._ending._sent, 'stored_round', 0)"  # what the launcher knows
    dies = f"while done == 3 and {told} < 2: time.sleep(0.01)\nif done == 3: die()"
    options = {"start": STAYS_AWAY, "step": dies, "CHECKPOINT_EVERY": 2}
    with Run(tmp_path / "down", "DiLoCo", 7, "--min-islands=2", **options) as down:
        assert Run(tmp_path / "other", "DiLoCo", 7, f"--join={down.address}").ends(0)[0] == 7
        assert down.ends(4)[0] == 2
    assert "(the job went on to round 7 without" in down.log()
    assert "other launchers have completed the job" in down.log().splitlines()[-1]
    assert not re.search("to export|NOT stored", down.log())


@pytest.mark.full
def test_a_site_that_left_before_a_stop_does_not_offer_its_old_model(tmp_path):
    step = "time.sleep(0.01)"
    hosting = "--min-islands=2 --no-deputy"  # With a deputy, its launcher would end at the drain.
    with Run(tmp_path / "left", "DiLoCo", FOREVER, hosting, step=step) as left:
        with Run(
            tmp_path / "other", "DiLoCo", FOREVER, f"--join={left.address}", step=step
        ) as other:
            left.until(lambda: left.round)
            assert atoll("drain", left.address, "island-0").returncode == 0
            left.until(lambda: left.events("exited"))
            left.until_round(left.round + 30)
            assert atoll("stop", left.address).returncode == 0
            assert_holds_the_last_round(other, 5)
        left.ends(5)
    assert "(the job went on to round " in left.log()
    assert not re.search("to export|NOT stored", left.log())


def test_a_second_job_is_kept_out_of_a_running_jobs_checkpoints(tmp_path):
    Run(tmp_path, "DiLoCo", 1, "", name="earlier", CHECKPOINT_URL="earlier").ends(0)
    with Run(tmp_path, "DiLoCo", FOREVER, "", step="hang()", CHECKPOINT_URL="bucket") as first:
        first.until(lambda: first.notes("hangs"))
        twice = Run(tmp_path, "DiLoCo", 1, "", name="twice", CHECKPOINT_URL=f"{tmp_path}/bucket/")
        assert twice.ends(2) is None
        assert f"runs at {first.address} and saves in {tmp_path}/bucket" in twice.log()
        first.process.kill()
        first.process.wait()
    shown = atoll("status", first.address, cwd=tmp_path)
    assert (shown.returncode, "has not recorded an end" in shown.stdout) == (3, True)
    assert "checkpoints go to bucket" in shown.stdout
    again = Run(tmp_path, "DiLoCo", 1, "", name="again", CHECKPOINT_URL="bucket")
    assert again.ends(0) == (1, f"{tmp_path}/bucket")


def up_on_two_hosts(folder, name, rounds, *flags, hooks="'step=time.sleep(0.01)'", keys=""):
    for each in ("palm", "reef", name):
        (folder / each).mkdir(exist_ok=True)
    hosts = "".join(
        f"[hosts.{host}]\nssh = 'local'\ndir = '{folder / host}'\n" for host in ("palm", "reef")
    )
    (folder / "job.toml").write_text(
        f"[job]\nscript = '{SCRIPT}'\nargs = {json.dumps(f'DiLoCo {rounds} {hooks}')}\n"
        f"{keys}\n[coordinator]\nport = {free_port()}\n{hosts}"
    )
    return start_atoll(folder / name, "up", *flags, folder / "job.toml")


@pytest.mark.full
def test_atoll_up_succeeds_if_a_host_is_down_at_the_end(tmp_path):
    dies = "step=if 'palm' in island and done == 3: die()"
    hooks = shlex.join([f"start={STAYS_AWAY}", dies])
    code, out, err = up_on_two_hosts(tmp_path, "up", 7, hooks=hooks).end()
    assert (code, stored_in(out, is_last_line=True)[0]) == (0, 7), err


@pytest.mark.full
def test_atoll_up_waits_for_the_host_with_the_newest_checkpoint(tmp_path):
    for host, rounds in (("palm", 2), ("reef", 7)):
        Run(tmp_path / host, "DiLoCo", rounds, "--job=job", CHECKPOINT_URL="saved").ends(0)
    is_late = shlex.quote("start=time.sleep(3 * ('reef' in island))")
    flags, keys = ("--resume", "saved"), "min_islands = 1"
    code, out, err = up_on_two_hosts(tmp_path, "up", 8, *flags, hooks=is_late, keys=keys).end()
    assert (code, re.findall(r"restored round (\d+)", out)) == (0, ["7"]), out + err


@pytest.mark.full
def test_atoll_up_saves_on_every_host_and_resumes(tmp_path):
    up = partial(up_on_two_hosts, tmp_path)
    first = up("first", FOREVER)
    first.wait_for("round", round=3)
    first.process.send_signal(signal.SIGINT)
    code, out, _ = first.end()
    round_, _ = stored_in(out, is_last_line=True)
    assert code == 130
    assert round_ >= max(event["round"] for event in first.events("round"))
    code, out, _ = up("second", round_ + 2, *shlex.split(out.splitlines()[-2])[4:6]).end()
    assert (code, stored_in(out, is_last_line=True)[0]) == (0, round_ + 2)
    assert f"restored round {round_} " in out
    code, _, err = up("typo", 1, "--resume", "elsewhere").end()
    assert (code, "no host that answers has a checkpoint there" in err) == (2, True)
