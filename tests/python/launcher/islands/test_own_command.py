"""`atoll run` before a command means what the command means alone."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.inside.request import Launch
from atoll_launcher.islands.starting import own_command, preflight
from atoll_launcher.machine import accelerators
from atoll_launcher.machine.accelerator_shares import AcceleratorShares
from atoll_launcher.settings import RunSettings
from testbed.network.ports import free_port
from testbed.processes import patience

BIN = Path(sys.executable).parent
ENV = {name: value for name, value in os.environ.items() if not name.startswith("ATOLL_")}
ENV["PATH"] = f"{BIN}:{ENV['PATH']}"

# Notes how it was started. Its island's second start, if any, is the one that goes on.
SCRIPT = """
import json, os, signal, sys
island = os.environ.get("ATOLL_ISLAND", "alone")
if os.environ.get("DIES") == island and os.environ["ATOLL_RESTART"] == "0":
    os.kill(os.getpid(), signal.SIGKILL)
if island != "alone" or "JOINS" in os.environ:
    import atoll
    atoll.join().close()
seen = dict(argv=sys.argv[1:], folder=os.getcwd(), env=dict(os.environ))
with open(f"{os.environ['NOTES']}/{island}.{os.environ.get('RANK', 0)}.json", "w") as file:
    json.dump(seen, file)
"""

FSDP = """
compute_environment: LOCAL_MACHINE
distributed_type: FSDP
mixed_precision: bf16
num_processes: 2
main_process_port: 0
fsdp_config: {fsdp_version: 2, fsdp_auto_wrap_policy: SIZE_BASED_WRAP, fsdp_min_num_params: 7}
"""
ZERO = """
compute_environment: LOCAL_MACHINE
distributed_type: DEEPSPEED
mixed_precision: bf16
num_processes: 2
main_process_port: 0
deepspeed_config: {zero_stage: 3, gradient_accumulation_steps: 4, offload_optimizer_device: cpu}
"""
# These name a place or a run, or are the bookkeeping of a launcher or a shell.
OWN = ("ATOLL_", "_", "TORCHELASTIC_", "MASTER_", "ROLE_", "GROUP_", "PYTHON", "GRPC_", "SHLVL")


@pytest.fixture
def site(tmp_path):
    for name, text in {"train.py": SCRIPT, "fsdp.yaml": FSDP, "zero.yaml": ZERO}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "hosts").write_text("localhost slots=2\n")
    return tmp_path


def run(site, command, *options, **variables):
    """Runs the command alone, or with `options` under atoll."""
    words = [str(BIN / "atoll"), "run", "--plain", *options] if options else []
    return subprocess.run(
        [*words, *command.split()],
        cwd=site,
        env=ENV | {"NOTES": str(site)} | variables,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=250,
    )


def notes(site, island):
    return [json.loads(path.read_text()) for path in sorted(site.glob(f"{island}.*.json"))]


@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("command", "count"),
    [
        ("torchrun --standalone --nproc_per_node 2 train.py --lr 1", 2),
        *(
            pytest.param(*case, marks=pytest.mark.full)
            for case in (
                ("python -m torch.distributed.launch --standalone --nproc-per-node 2 train.py", 2),
                ("torchrun --standalone --no-python env A=b python -m train", 1),
                ("accelerate launch --config_file fsdp.yaml train.py --lr 1", 2),
                ("accelerate launch --config_file zero.yaml -m train", 2),
                ("accelerate launch --mixed_precision bf16 train.py", 1),
                ("deepspeed -H hosts --no_ssh --node_rank 0 --master_addr 127.0.0.1 train.py", 2),
            )
        ),
    ],
)
def test_each_process_starts_as_it_would_alone(site, command, count):
    if not shutil.which(command.split()[0], path=BIN) or "zero" in command:
        pytest.importorskip("deepspeed" if "zero" in command else command.split()[0])
    alone = run(site, command)
    assert alone.returncode == 0, alone.stdout
    done = run(site, command, "--standalone", "--islands=2")
    assert done.returncode == 0, done.stdout
    assert len(notes(site, "alone")) == count
    for island in ("island-0", "island-1"):
        for wanted, got in zip(notes(site, "alone"), notes(site, island), strict=True):
            assert (got["argv"], got["folder"]) == (wanted["argv"], wanted["folder"])
            names = [name for name in wanted["env"] if not name.startswith(OWN)]
            assert {n: got["env"].get(n) for n in names} == {n: wanted["env"][n] for n in names}
            assert {name for name in got["env"] if "NCCL" in name} <= {*names}


@pytest.mark.processes
def test_a_shell_script_runs_once_around_the_job_and_its_restarts(site):
    (site / "job.sh").write_text(
        "set -e; echo before >> steps; mkdir sub; cd sub; export RATE=3\n"
        "torchrun --nproc-per-node 1 ../train.py\n"
        "ls ../*.json | wc -l >> ../steps\n"
    )
    done = run(site, "bash job.sh", "--standalone", "--islands=2", DIES="island-1", JOINS="1")
    assert done.returncode == 0, done.stdout
    assert (site / "steps").read_text().split() == ["before", "2"]
    (seen,) = notes(site, "island-1")
    assert seen["folder"] == str(site / "sub")
    assert [seen["env"][name] for name in ("RATE", "ATOLL_RESTART", "ATOLL_JOB")] == [
        "3",
        "1",
        "job",
    ]


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(
    ("script", "code", "said"),
    [
        ("python train.py; torchrun --standalone --no-python echo evaluated", 0, "evaluated"),
        ("python train.py; false", 5, "has failed (1) after training 1"),
        ("python train.py; PYTHONPATH=. python -c 'import torch; print(torch)'", 0, "runs outside"),
        ("python train.py & python train.py & wait; echo after", 2, "one training at a time"),
        ("LOCAL_RANK=1 python train.py & LOCAL_RANK=0 python train.py", 2, "with one torchrun"),
        ("torchrun --no-python false || exit 1; echo after", 5, "(1) before it started a training"),
        (
            "torchrun --no-python python -c \"import os; os.environ['ATOLL_ISLAND']\"",
            5,
            "atoll.join",
        ),
        ("PYTHONPATH=. python -c 'import torch, time; time.sleep(200)'", 2, "outside the job"),
        ("torchrun --nnodes 1:4 train.py; echo after", 2, "pass --nnodes 4"),
        ("torchrun --standalone --virtual-local-rank train.py", 2, "would take GPU 0"),
        ("torchrun --standalone --tee 3 train.py", 0, "do without torchrun's --tee:"),
        ("USE_MCA=1 torchrun train.py", 2, "keep fp32 master weights"),
        ("true", 2, "has ended without starting a training"),
    ],
)
def test_a_command_ends_with_its_result_or_the_cause(site, script, code, said):
    (site / "job.sh").write_text(script)
    done = run(site, "sh job.sh", "--standalone", "--max-restarts=0", JOINS="1")
    assert (done.returncode, said in done.stdout) == (code, True), done.stdout
    assert code == 0 or "after" not in done.stdout.splitlines()


@pytest.mark.processes
@pytest.mark.parametrize(
    ("command", "script", "advice"),
    [
        ("docker run image python train.py", "", "IMAGE atoll run --plain --standalone COMMAND"),
        ("sh job.sh", "docker ps && docker --debug run image; touch went-on", "host IMAGE atoll"),
        ("sh job.sh", "srun -N 2 python train.py; touch went-on", "srun atoll run --plain --stand"),
    ],
)
def test_a_command_for_a_container_or_a_node_never_starts(site, command, script, advice):
    (site / "job.sh").write_text(script)
    (site / "bin").mkdir()
    for name in ("docker", "srun"):
        (site / "bin" / name).write_text('#!/bin/sh\necho "$@" >> started\n')
        (site / "bin" / name).chmod(0o755)
    (site / "started").touch()
    done = run(site, command, "--standalone", PATH=f"{site}/bin:{ENV['PATH']}")
    assert (done.returncode, advice in done.stdout) == (2, True), done.stdout
    assert (site / "started").read_text().split() == ["ps"] * ("ps" in script)
    assert not (site / "went-on").exists()


CLIENT = """
class VLLMClient:
    base_url, group_port = "server", 51216

    def init_communicator(self):
        open("trainer-of-the-server", "x").close()
"""


@pytest.mark.processes
def test_a_vllm_server_gets_the_island_as_its_only_trainer(site):
    """The stand-in takes no second trainer, like TRL's server."""
    (site / "trl/extras").mkdir(parents=True)
    (site / "trl/__init__.py").touch()
    (site / "trl/extras/vllm_client.py").write_text(CLIENT)
    connects = "from trl.extras.vllm_client import VLLMClient; VLLMClient().init_communicator()"
    (site / "grpo.py").write_text(connects + SCRIPT)
    (site / "job.sh").write_text("sleep 200 & python grpo.py; kill $!")
    done = run(site, "sh job.sh", "--standalone", JOINS="1")
    assert done.returncode == 0, done.stdout
    assert len(notes(site, "island-0")) == 1


@pytest.mark.processes
def test_a_signal_before_the_handover_leaves_no_process(site):
    words = [BIN / "atoll", "run", "--standalone", "sh", "-c", "sleep 200 & echo $!; wait"]
    with patience.Popen(words, cwd=site, env=ENV, stdout=subprocess.PIPE) as launcher:
        launcher.stdout.readline()
        launcher.send_signal(signal.SIGTERM)
        assert launcher.stdout.read() == b"", "the pipe ends with the last process that has it"
        assert launcher.wait() == 143


SIGNALLED_AT_THE_START = """
import os, runpy, signal
from atoll_launcher.islands.starting.own_command import OwnCommand

def start(*arguments, real=OwnCommand.__init__):
    real(*arguments)
    os.kill(os.getpid(), signal.SIGTERM)

OwnCommand.__init__ = start
runpy.run_module("atoll_launcher", run_name="__main__")
"""


@pytest.mark.processes
def test_a_signal_while_the_command_starts_is_handled(site):
    words = [sys.executable, "-c", SIGNALLED_AT_THE_START, "run", "--standalone", "sleep", "200"]
    with patience.Popen(words, cwd=site, env=ENV, stderr=subprocess.PIPE) as launcher:
        assert b"sleep was stopped before its end" in launcher.stderr.read()
        assert launcher.wait() == 143


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_torchruns_nodes_become_one_island(site):
    address, port = f"127.0.0.1:{free_port()}", free_port()
    words = [BIN / "atoll", "coordinator", "--listen", address]
    torchrun = f"torchrun --nnodes 2 --master_addr 127.0.0.1 --master_port {port} --node_rank"
    with patience.Popen(words, cwd=site, env=ENV) as coordinator:
        try:
            first = [BIN / "atoll", "run", "--join", address, *torchrun.split(), "0", "train.py"]
            with patience.Popen(first, cwd=site, env=ENV | {"NOTES": str(site)}) as node:
                done = run(site, f"{torchrun} 1 train.py", "--join", address)
                assert (done.returncode, node.wait(100)) == (0, 0), done.stdout
        finally:
            coordinator.kill()
    seen = [one["env"] for one in notes(site, "island-*")]
    assert [(one["RANK"], one["WORLD_SIZE"]) for one in seen] == [("0", "2"), ("1", "2")]


@pytest.fixture
def eight_gpus(monkeypatch):
    devices = [accelerators.Accelerator(id=str(n), name=f"GPU-{n}") for n in range(8)]
    monkeypatch.setattr(accelerators, "_nvidia_devices", lambda: devices)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)


COUNTS = """
import os, sys
from atoll_launcher.inside.handover import Handover
from atoll_launcher.inside.request import HANDOVER, Launch
count = int(sys.argv[1]) or len(os.environ["CUDA_VISIBLE_DEVICES"].split(","))
launch = Launch(words=["train.py"], env=dict(os.environ), folder=".", processes=count, trains=True)
Handover(os.environ[HANDOVER])._ask(launch)
"""


@pytest.mark.parametrize(
    ("named", "processes", "seen"),
    [
        (None, 0, ["0,1,2,3", "4,5,6,7"]),
        ("5,6", 0, ["5,6"]),
        (None, 7, ["0,1,2,3,4,5,6,7"]),  # The eighth may have a reward model.
        (None, 1, ["0,2,3,4", "1,5,6,7"]),  # device_map="auto"
        ("0,1", 2, ["0,1", "2,3"]),  # deepspeed --num_gpus 2
        ("2,3,4,5", 2, ["2,3", "4,5"]),
    ],
)
def test_an_island_sees_the_gpus_that_the_command_sees_alone(eight_gpus, named, processes, seen):
    words = ["env", f"CUDA_VISIBLE_DEVICES={named}"] * bool(named)
    words += [sys.executable, "-c", COUNTS, str(processes)]
    settings = RunSettings(islands=len(seen))
    with contextlib.closing(own_command.OwnCommand(words, settings)) as command:
        assert asyncio.run(command.until_training()) is None
        options = own_command.options_of(command.launch, settings)
        shares = AcceleratorShares(
            command.launch.env,
            islands=len(seen),
            processes=options["nproc_per_node"],
            each=options.get("accelerators"),
            sees_spare=True,
        )
        shares.close()
        assert [one.environment(0)["CUDA_VISIBLE_DEVICES"] for one in shares.by_island] == seen
        assert not shares.note
        command.go_on(1)
        assert asyncio.run(command.until_training()).code == 0


def test_two_launchers_on_one_machine_train_on_other_gpus(eight_gpus):
    both = [AcceleratorShares({}, islands=1, processes=4, each=None, sees_spare=True) for _ in "ab"]
    seen = [one.by_island[0].environment(0)["CUDA_VISIBLE_DEVICES"] for one in both]
    for one in both:
        one.close()
    assert [one[:7] for one in seen] == ["0,1,2,3", "4,5,6,7"]


def test_machines_without_ranks_are_refused():
    launch = Launch(words=[], env={}, folder=".", processes=8, nodes=2, master="head")
    with pytest.raises(LauncherError, match="--node-rank"):
        own_command.options_of(launch, RunSettings())
    given = RunSettings(nnodes=2, master_addr="head")
    assert own_command.options_of(launch, given) == {"nproc_per_node": 8}


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("train.py x", "train.py x"),
        ("./python_script x", "./python_script x"),
        ("sh x", "sh x"),  # A file in this folder comes first.
        ("python train.py x", "train.py x"),
        ("python -m train x", "-m train x"),
        ("python -m torch.distributed.run train.py", None),
        ("python -O train.py", None),
        ("./shell_script x", None),
        ("torchrun train.py", None),
        (f"{BIN}/torchrun train.py", None),
    ],
)
def test_only_programs_are_run_before_the_job(site, monkeypatch, command, words):
    monkeypatch.chdir(site)
    monkeypatch.setenv("PATH", ENV["PATH"])
    (site / "sh").touch()
    for name, program in (("python_script", "/usr/bin/env python3"), ("shell_script", "/bin/sh")):
        (site / name).write_text(f"#!{program}\n")
        (site / name).chmod(0o755)
    script, *arguments = command.split()
    assert preflight.hands_over(script, arguments, False, RunSettings()) == (words is None)
    assert not words or " ".join(preflight.command_of(script, arguments, is_module=False)) == words


def test_a_process_that_ends_while_its_mappings_are_read_is_not_outside_the_job():
    torch, mark, stack = b"r-xp /lib/libtorch_python.so\n", b"r--s /run/mark\n", b"rw-p [stack]\n"
    assert own_command.has_torch_without("run/mark", torch + stack)
    for read in (b"", torch, torch + mark, torch + mark + stack):
        assert not own_command.has_torch_without("run/mark", read)
