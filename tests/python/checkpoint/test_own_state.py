"""What each island has for itself: a job that is started again goes on as if nothing had
happened."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file

from atoll.checkpoint.export import export
from atoll.checkpoint.folders import own_folder_of, own_name_of, owner_of
from atoll.checkpoint.own_store import Beginning, beginning_from, heirs
from atoll.checkpoint.parts import surplus, token_of
from atoll.checkpoint.rules import name_of
from launched import run_islands

SCRIPT = Path(__file__).with_name("own_state_job.py")
STEPS = 50
"""Optimizer steps that are compared."""


def test_names() -> None:
    for island in ("island-0", "a/b c", "-1-of-2", "Ünï", "x" * 300, "..", "%41"):
        name = own_name_of(island)
        folder = own_folder_of(name, 1, 8)
        assert owner_of(folder) == (name, 1, 8)
        assert len(folder) < 255
        assert "/" not in folder
    assert own_name_of("A") != own_name_of("%41")
    assert owner_of("shard-0-of-2") is None


def test_an_island_goes_on_from_its_own() -> None:
    members = [("p0", "island-2"), ("p1", "other"), ("p2", "island-0"), ("p3", "more")]
    there = ["island-0", "island-10", "island-2", "island-9"]
    assert heirs(members, there) == {
        "p0": "island-2",
        "p1": "island-9",
        "p2": "island-0",
        "p3": "island-10",
    }
    assert heirs(members, ["island-7"]) == {"p0": "island-7"}
    assert heirs(members[:1], there) == {"p0": "island-2"}


@given(st.sets(st.integers(0, 9)), st.sets(st.integers(0, 9)))
def test_nobody_takes_what_another_one_has(here: set[int], there: set[int]) -> None:
    members = [(f"peer-{n}", f"island-{n}") for n in sorted(here)]
    found = heirs(members, [f"island-{n}" for n in there])
    assert len(set(found.values())) == len(found) == min(len(here), len(there))
    assert all(found[f"peer-{n}"] == f"island-{n}" for n in here & there)
    beginning = Beginning(round=3, stamp="a", heirs=found)
    assert beginning_from(json.loads(json.dumps(beginning.to_json()))) == beginning


def test_what_goes_with_the_shared_state_stays() -> None:
    own = [name_of(r, token_of("a", 1, f"{r:08x}")) for r in range(1, 11)]
    shared = [name_of(r, token_of("a", 1, "00000000")) for r in (2, 4)]
    assert surplus(own, shared=shared, keep=1) == [own[n] for n in (0, 2, 4, 5, 6)]
    assert surplus(own[:5], shared=shared, keep=1) == []


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options", "processes"),
    [
        ("DiLoCo", {}, 1),
        ("DiLoCo", {}, 2),
        ("DiLoCo", {"codec": "int8", "error_feedback": True}, 1),
        ("SparseLoCo", {"k": 8}, 1),
        ("StreamingDiLoCo", {"fragments": 2, "delay_steps": 0, "codec": None}, 1),
        ("FaultTolerantDDP", {}, 1),
    ],
    ids=["diloco", "processes", "feedback", "sparse", "streaming", "replicas"],
)
def test_a_restart_changes_no_bit(
    method: str,
    options: dict[str, object],
    processes: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """AdamW, a schedule, dropout, batch normalization: 50 steps in one go, and with a restart."""
    runs = {}
    for name, ends in (("whole", [STEPS]), ("broken", [20, STEPS])):
        monkeypatch.setenv("ATOLL_CHECKPOINT_URL", str(tmp_path / name / "checkpoints"))
        for end in ends:
            folder = tmp_path / name / str(end)
            folder.mkdir(parents=True)
            job = (str(folder), method, json.dumps(options), str(end))
            run_islands(folder, SCRIPT, *job, processes=processes)
        runs[name] = [
            json.loads((tmp_path / name / str(STEPS) / f"{island}.json").read_text())
            for island in ("island-0", "island-1")
        ]
    for whole, broken in zip(runs["whole"], runs["broken"], strict=True):
        assert len(whole["steps"]) == STEPS
        assert broken["steps"] == whole["steps"][20:]
        assert broken["model"] == whole["model"]
    exported = tmp_path / "exported"
    url = str(tmp_path / "whole" / "checkpoints")
    export(url, exported, model=None, on_damaged=lambda name, problem: None)
    names = load_file(exported / "model.safetensors").keys()
    assert {"0.weight", "1.running_mean", "1.num_batches_tracked"} <= set(names)
