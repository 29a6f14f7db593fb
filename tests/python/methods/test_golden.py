"""The exact result of every method for a fixed seed, which a refactor must not change.

The inner steps are deterministic and islands are ranked by name, so a run gives the same bits on
every machine. `python tests/python/methods/test_golden.py` rewrites golden.json.
"""

from __future__ import annotations

import json
import sys
import threading
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    _HERE = Path(__file__).parent
    sys.path[:0] = [str(_HERE), str(_HERE.parent / "collectives"), str(_HERE.parent / "control")]

import pytest
from churn import Island, Job, Model, method, run_job

import atoll
from atoll.state.manifest import bytes_of, digest

pytestmark = pytest.mark.processes

TABLE = Path(__file__).with_name("golden.json")
STEPS = 6

RUNS: dict[str, tuple[str, int, dict[str, Any]]] = {
    "plain": ("DiLoCo", 3, {}),
    "int8": ("DiLoCo", 3, {"codec": "int8"}),
    "ef": ("DiLoCo", 3, {"codec": "two_bit", "error_feedback": True}),
    "ef21": ("DiLoCo", 3, {"codec": "int8", "error_feedback": "ef21"}),
    "econtrol": ("DiLoCo", 3, {"codec": "two_bit", "error_feedback": "econtrol"}),
    "allocation": ("DiLoCo", 3, {"codec": "int8", "allocation": 2}),
    "allocation, econtrol": (
        "DiLoCo",
        3,
        {"codec": "int8", "allocation": 2, "error_feedback": "econtrol"},
    ),
    "delayed": ("DiLoCo", 3, {"overlap": "delayed"}),
    "delayed, ef": ("DiLoCo", 3, {"overlap": "delayed", "codec": "fp4", "error_feedback": True}),
    "eager": ("DiLoCo", 3, {"overlap": "eager"}),
    "eager, int8": ("DiLoCo", 3, {"overlap": "eager", "codec": "int8"}),
    "adaptive batch": (
        "DiLoCo",
        3,
        {"adaptive_batch": atoll.AdaptiveBatchSize(cap=64, eta=0.01, every=2)},
    ),
    "adaptive batch, ef21": (
        "DiLoCo",
        3,
        {
            "adaptive_batch": atoll.AdaptiveBatchSize(cap=64, eta=0.01, every=2),
            "codec": "int8",
            "error_feedback": "ef21",
        },
    ),
    "straggler": ("DiLoCo", 2, {"straggler_s": 1.0}),
    "streaming": ("StreamingDiLoCo", 3, {"fragments": 3, "delay_steps": 2}),
    "streaming, at once": (
        "StreamingDiLoCo",
        3,
        {"fragments": 2, "delay_steps": 0, "codec": "int8", "order": "sequential"},
    ),
    "local sgd": ("LocalSGD", 3, {}),
    "sparse": ("SparseLoCo", 3, {}),
    "sparse, even norms": ("SparseLoCo", 3, {"k": 32, "even_norms": True}),
    "noloco": ("NoLoCo", 4, {}),
    "noloco, three": ("NoLoCo", 3, {"seed": 5}),
}


def run(name: str) -> list[str]:
    """Returns a digest of each island's parameters, outer state and private tensors."""
    kind, founders, options = RUNS[name]
    resume = threading.Event()

    if "overlap" in options:
        options = {"outer_lr": 0.7, **options}
    make = method(kind, sync_every=STEPS, **options)

    def on_step(job: Job, island: Island, round_: int, step: int) -> None:
        """Stalls the second island for two rounds if the method has a straggler proxy."""
        if "straggler_s" not in options:
            return
        if island is job.islands[1] and len(island.sums) == STEPS + 2:
            assert resume.wait(30)
        if island is job.islands[0] and round_ == 3:
            resume.set()

    job = run_job(
        make,
        rounds=7,
        founders=founders,
        on_step=on_step,
        fixed_view=kind == "NoLoCo",
        settings={"probe": False},
        model=Model if kind != "SparseLoCo" else lambda: Model(80),
    )
    return [digest_of(island) for island in job.islands]


def digest_of(island: Island) -> str:
    tensors = {
        name: value for name, value in island.method.state_dict().items() if hasattr(value, "numel")
    }
    tensors |= {f"own {name}": value for name, value in island.method.rounds.own_tensors().items()}
    tensors |= {f"model {name}": value for name, value in island.model.named_parameters()}
    parts = [
        f"{name} {digest(bytes_of(tensors[name].detach().view(-1)))}" for name in sorted(tensors)
    ]
    return digest("\n".join(parts).encode())


@pytest.mark.parametrize("name", RUNS)
def test_results_match_the_golden_digests(name):
    assert run(name) == json.loads(TABLE.read_text())[name]


if __name__ == "__main__":
    chosen = sys.argv[1:] or list(RUNS)
    table = {name: run(name) for name in chosen}
    TABLE.write_text(json.dumps(table, indent=2) + "\n")
