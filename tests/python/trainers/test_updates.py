"""With plain SGD at a tiny learning rate, a job's update is that of its recipe alone.

These trainers divide by statistics of the whole step, which an island must estimate.
"""

import json
import os
import sys
from pathlib import Path

import pytest
import torch
from trainer_job import needs

from testbed.network.ports import free_port
from testbed.processes import launched, patience
from testbed.processes.installed import installed

HERE = Path(__file__).parent
NEAR = 0.15
"""The distance that estimates leave after a few dozen steps."""
EXACT = 0.01

pytestmark = [
    *needs("transformers", "accelerate", "trl", "torchtitan"),
    pytest.mark.processes,
    pytest.mark.timeout(1200),
]


def variables(release):
    own = {"PYTHONPATH": str(installed(f"site-packages/{release}"))} if release else {}
    return os.environ | own


def job(folder, script, plan, *options, release=""):
    """Returns what the job has printed."""
    words = ["--standalone", "--islands=2", "--no-callback", "--no-local-checkpoints"]
    words += ["--nproc-per-node=1", *options, "--max-restarts=0", HERE / script, json.dumps(plan)]
    with launched.Job(folder / "logs", *words, cwd=folder, env=variables(release)) as running:
        running.process.wait(1100)
    return running.log()


def policies(folder, plans, *options, release=""):
    """Returns the distance of each plan's update, and what the job has printed."""
    said = job(folder, "policy_updates.py", plans, *options, release=release)
    lines = path.read_text().splitlines() if (path := folder / "updates.jsonl").exists() else []
    assert len(lines) == len(plans), said[-6000:]
    print(*lines, sep="\n")
    return [json.loads(line)["distance"] for line in lines], said


@pytest.mark.full(share=3)
def test_trls_trainers_divide_as_in_the_whole_generation_or_say_what_differs(tmp_path):
    estimated = [
        {"scale_rewards": "batch"},
        {"loss_type": "grpo", "multi_objective_aggregation": "normalize_then_sum"},
        {"kind": "RLOO", "normalize_advantages": True},
    ]
    others = [
        {"loss_type": "bnpo", "top_entropy_quantile": 0.5, "entropy_coef": 0.1, "max_steps": 1},
        {"loss_type": "dr_grpo", "max_steps": 4},
    ]
    distances, said = policies(tmp_path, estimated + others)
    assert max(distances[: len(estimated)]) < NEAR
    assert distances[-1] < EXACT
    assert "An island estimates the others' tokens and spread of rewards" in said
    assert "for each batch's mean over tokens and top_entropy_quantile and the entropy" in said


@pytest.mark.full(share=5)
def test_distillation_uses_each_prompt_once_after_a_site_is_lost(tmp_path):
    """The survivor takes two prompts for a step in place of one, and the lost ones last."""
    plan = {"kind": "Distillation", "kills": True, "streams": True, "max_steps": 32}
    plan |= {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 1}
    _, said = policies(tmp_path, [plan])
    assert "each step has 2 prompts, as it has alone. The islands take" in said
    generations = [*map(json.loads, (tmp_path / "island-0.rows").read_text().splitlines())]
    steps = [step for step, _ in generations]
    assert steps == [*range(31)] + [31] * (len(steps) - 31)
    assert (len(generations[0][1]), len(generations[-1][1])) == (1, 2)
    numbers = [number for _, own in generations for number in own]
    assert len({*numbers}) == len(numbers) == 64


@pytest.mark.full(share=8)
def test_an_earlier_trl_divides_its_environments_and_adds_up_generations(tmp_path):
    """Its default loss is a sum over the generations of a step."""
    plans = [
        {"environments": True, "scale_rewards": "batch"},
        {"steps_per_generation": 2, "gradient_accumulation_steps": 4, "max_steps": 4},
    ]
    distances, _ = policies(tmp_path, plans, release="trl-0.29")
    assert distances[0] < NEAR
    assert distances[1] < EXACT


def titans(folder, plan, release):
    """Returns the distance of torchtitan's update, and what the job has printed."""
    alone = variables(release) | {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1"}
    alone |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    words = [sys.executable, HERE / "titan_updates.py", json.dumps(plan)]
    done = patience.run(words, cwd=folder, env=alone, timeout=1100)
    assert done.returncode == 0, done.stderr[-4000:]
    said = job(folder, "titan_updates.py", plan, release=release)
    assert (folder / "island-0.pt").exists(), said[-6000:]
    expected, update = (torch.load(folder / f"{name}.pt") for name in ("alone", "island-0"))
    print(distance := float((update - expected).norm() / expected.norm()))
    return distance, said


@pytest.mark.full(share=8)
@pytest.mark.parametrize(
    ("release", "is_masked"), [("torchtitan-0.2.1", False), ("", True), ("torchtitan-0.4", True)]
)
def test_torchtitan_divides_by_the_whole_steps_batches_or_tokens(tmp_path, release, is_masked):
    distance, said = titans(tmp_path, {"masked": is_masked}, release)
    assert distance < (NEAR if is_masked else EXACT)
    assert "as it has alone" in said
