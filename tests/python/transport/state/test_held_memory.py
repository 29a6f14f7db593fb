"""The state file that lets a restarted process recover its shared state."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import torch

from atoll.training.rounds.state.outer_state import OuterState
from atoll.transport.state.held_memory import CurrentRegion, HeldMemory, open_held

SIZES = (8000, 100)


def open_memory(path: Path, of: str = "a") -> HeldMemory:
    memory = open_held(path, of, SIZES, pinned=False)
    assert memory is not None
    return memory


def unlock(memory: HeldMemory) -> None:
    """Does what the end of its process would."""
    fcntl.flock(memory._file, fcntl.LOCK_UN)


def test_the_next_process_finds_the_current_regions(tmp_path):
    path = tmp_path / "held"
    first = open_memory(path)
    assert first.current == []
    numbers = [first.add(fragment) for fragment in (0, 1, 0)]
    for number in numbers:
        first.tensor(number).fill_(number + 1)
    first.describe([CurrentRegion(region=0, digest="x"), CurrentRegion(region=1, digest="y")])
    first.describe([CurrentRegion(region=2, digest="z"), CurrentRegion(region=1, digest="y")])
    assert open_held(path, "a", SIZES, pinned=False) is None  # the file is locked
    unlock(first)
    first.add(0)  # no header lists this region
    second = open_memory(path)
    assert [one.region for one in second.current] == [2, 1]
    assert second.current[0].digest == "z"
    assert second.tensor(2).unique().tolist() == [3]
    assert second.tensor(1).unique().tolist() == [2]
    assert second.add(1) == 3


def test_the_file_of_another_model_is_emptied(tmp_path):
    first = open_memory(tmp_path / "held")
    first.describe(
        [
            CurrentRegion(region=first.add(0), digest=""),
            CurrentRegion(region=first.add(1), digest=""),
        ]
    )
    unlock(first)
    other = open_memory(tmp_path / "held", "b")
    assert (other.current, other.regions) == ([], [])


def test_a_torn_header_falls_back_to_the_older_one(tmp_path):
    """The process is killed while it writes the newer header."""
    first = open_memory(tmp_path / "held")
    regions = [first.add(0), first.add(1), first.add(0)]
    first.describe(
        [CurrentRegion(region=regions[0], digest="old"), CurrentRegion(region=1, digest="")]
    )
    first.describe(
        [CurrentRegion(region=regions[2], digest="new"), CurrentRegion(region=1, digest="")]
    )
    os.pwrite(first._file, b"x", 40)  # the second header is at offset 0
    unlock(first)
    assert open_memory(tmp_path / "held").current[0].digest == "old"


def test_an_unusable_path_is_logged_and_ignored(tmp_path, caplog):
    assert open_held(tmp_path / "no" / "folder", "a", SIZES, pinned=False) is None
    assert "a restart will fetch all" in caplog.text


def state(path: Path) -> OuterState:
    kinds, names = ("theta", "momentum"), ["w:10", "b:3"]
    return OuterState([10, 3], kinds, names, {"method": "m"}, held=path)


def test_an_outer_state_survives_a_restart(tmp_path):
    first = state(tmp_path / "held")
    for number in range(1, 4):
        for fragment in range(2):
            slot = first.acquire(fragment)
            slot.theta.fill_(number)
            slot.momentum.fill_(-number)
            first.advance(fragment, slot)
        first.manifest(number, {})
    half = first.acquire(0)
    half.theta.fill_(99)  # killed while computing the next state
    assert first._memory is not None
    unlock(first._memory)
    second = state(tmp_path / "held")
    assert [float(slot.theta.sum()) for slot in second.current] == [0.0, 0.0]
    second.adopt_inherited()
    assert [slot.theta.unique().tolist() for slot in second.current] == [[3.0], [3.0]]
    assert second.current[0].momentum.unique().tolist() == [-3.0]
    for fragment in range(2):
        slot = second.acquire(fragment)
        assert slot.theta.numel() == (10, 3)[fragment]
        second.advance(fragment, slot)
    second.adopt_inherited()
    assert torch.isfinite(second.current[0].theta).all()


def test_a_failure_to_pin_falls_back_to_ordinary_memory(tmp_path, monkeypatch, caplog):
    first = state(tmp_path / "held")
    first.manifest(1, {})
    assert first._memory is not None
    unlock(first._memory)

    def refuse(self, region):
        raise RuntimeError("cudaErrorInvalidValue")

    monkeypatch.setattr(HeldMemory, "tensor", refuse)
    second = state(tmp_path / "held")
    second.adopt_inherited()
    assert second.acquire(0).theta.numel() == 10
    assert "a restart will fetch all" in caplog.text
