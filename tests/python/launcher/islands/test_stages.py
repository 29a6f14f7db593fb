"""Each training of a shell script is one of the job, and all else runs as it does alone."""

import json
import os
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from testbed.network.ports import free_port
from testbed.processes import launched

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]

PATIENCE_S = 300
ENV = {name: value for name, value in os.environ.items() if not name.startswith("ATOLL_")}
ENV["PATH"] = f"{Path(sys.executable).parent}:{ENV['PATH']}"
TRAIN = """
import json, os, signal, sys, time
import torch, atoll

stage, *base = (word for word in sys.argv[1:] if word != "-x")
if os.environ.get("ATOLL_RESTART", "0") != "0":
    open("begins-again", "w").close()
torch.manual_seed(0)
model = net = torch.nn.Linear(4, 4)
if base:
    net.load_state_dict(torch.load(base[0]))
if int(os.environ.get("WORLD_SIZE", 1)) > 1:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net)
inner, session, steps = torch.optim.SGD(model.parameters(), 0.02), atoll.join(), 0
outer = atoll.DiLoCo(session, model, inner, sync_every=2, outer_lr=0.7, outer_momentum=0.9)
for x in session.batches(torch.randn(64, 4), batch_size=2, steps=40):
    model(x).square().mean().backward()
    inner.step()
    inner.zero_grad()
    outer.step()
    steps += 1
    if steps == 5 and os.environ.get("DIES") == stage and not session.settings.restart:
        os.kill(os.getpid(), signal.SIGKILL)
    if steps > 5 and os.environ.get("WAITS") == stage and session.size < 2:
        open("waits", "w").close()
        while not os.path.exists("../other/begins-again"):
            time.sleep(0.1)
        time.sleep(2)
print("processes", stage, session.shards)
session.close()
if not session.shard:
    torch.save(net.state_dict(), f"{stage}.pt")
    json.dump(net.weight.tolist(), open(f"{stage}.json", "w"))
"""
RECIPE = """
set -e
torchrun --standalone --no-python echo prepared >> record
{first} train.py sft $OPTION
eval "$BETWEEN"
python train.py dpo sft.pt
echo finished >> record
"""


def site(folder, *options, first="python", between="", **variables):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(TRAIN)
    (folder / "recipe.sh").write_text(RECIPE.format(first=first))
    for old in folder.glob("logs/launcher.*"):
        old.unlink()
    words = *options, "bash", "recipe.sh"
    env = ENV | variables | {"BETWEEN": between}
    return launched.Job(folder / "logs", *words, cwd=folder, env=env, imported=None)


def weights(folder, stage):
    return json.loads((folder / f"{stage}.json").read_text())


@pytest.mark.full
def test_two_sites_train_each_stage_together_through_a_kill(tmp_path):
    """The first stage has two processes, and the second has one."""
    host, other, address = tmp_path / "host", tmp_path / "other", f"127.0.0.1:{free_port()}"
    first = "torchrun --standalone --nproc-per-node 2"
    hosts = "--standalone", "--min-islands=2", f"--listen={address}"
    with (
        site(host, *hosts, first=first, WAITS="dpo") as one,
        site(other, f"--join={address}", first=first, between="sleep 3", DIES="dpo") as two,
    ):
        codes = [job.process.wait(PATIENCE_S) for job in (one, two)]
    assert codes == [0, 0], one.log() + two.log()
    assert len(two.events("restarting")) == 1
    assert weights(host, "sft") == weights(other, "sft") != weights(host, "dpo")
    assert weights(host, "dpo") == weights(other, "dpo")
    for folder in (host, other):
        assert (folder / "record").read_text().split() == ["prepared", "finished"]
        assert (folder / "logs/checkpoints/training-2").is_dir()
    assert re.findall(r"processes (\w+) (\d)", one.log()) == [("sft", "2")] * 2 + [("dpo", "1")]


@pytest.mark.full
def test_a_command_that_starts_again_skips_its_finished_training(tmp_path):
    def run(between, **variables):
        with site(tmp_path, "--standalone", between=between, **variables) as job:
            return job.process.wait(PATIENCE_S), job

    code, job = run("exit 3")
    assert (code, "has failed (3) after training 1" in job.log()) == (5, True), job.log()
    trained = weights(tmp_path, "sft")
    (tmp_path / "sft.json").unlink()
    code, job = run("", OPTION="-x")
    assert (code, "finished training 1 with other arguments" in job.log()) == (2, True), job.log()
    code, job = run("kill -TERM $PPID; sleep 100")
    assert (code, "is not finished" in job.log()) == (143, True), job.log()
    assert not job.events("round")
    code, job = run("")
    assert code == 0, job.log()
    assert weights(tmp_path, "sft") == trained != weights(tmp_path, "dpo")
    assert [one["round"] for one in job.events("round")][-1] == 20
    assert len(job.events("joined")) == 1
    code, job = run("exit 3")
    assert job.events("round"), "the finished run is not continued"


@pytest.mark.full
def test_a_site_that_comes_during_the_second_training_is_told_what_to_copy(tmp_path):
    host, other, address = tmp_path / "host", tmp_path / "other", f"127.0.0.1:{free_port()}"
    with site(host, "--standalone", f"--listen={address}", WAITS="dpo") as one:
        one.until((host / "waits").exists, PATIENCE_S)
        with site(other, f"--join={address}", "--max-restarts=0") as two:
            assert two.process.wait(PATIENCE_S) == 5
        assert "copy another site's folder of checkpoints" in two.log()
        assert not (other / "sft.json").exists()
        shutil.copytree(host / "logs/checkpoints", copy := other / "copy")
        go = "touch begins-again"
        with site(other, f"--join={address}", between=go, ATOLL_CHECKPOINT_URL=str(copy)) as two:
            codes = [job.process.wait(PATIENCE_S) for job in (one, two)]
    assert codes == [0, 0], one.log() + two.log()
    assert all(weights(host, stage) == weights(other, stage) for stage in ("sft", "dpo"))


@pytest.mark.full
def test_a_signal_leaves_no_worker_of_a_launch_that_does_not_train(tmp_path):
    (tmp_path / "sleep.sh").write_text("echo $$ > pid; exec sleep 300")
    script = "torchrun --standalone --no-python sh sleep.sh; true"
    with launched.Job(tmp_path, "--standalone", "sh", "-c", script, cwd=tmp_path, env=ENV) as job:
        pid = int(job.until(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text()))
        job.process.send_signal(signal.SIGINT)
        assert job.process.wait(PATIENCE_S) == 130
    launched.wait_for_death(pid)
