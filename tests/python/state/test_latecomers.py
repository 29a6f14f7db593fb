"""Holders that are reached while a fetch is under way are asked once, and help if they can."""

from __future__ import annotations

from typing import Any

import torch

from atoll import errors
from atoll.state.latecomers import Latecomers

FIRST, SAME, OTHER, GONE = (name.ljust(16, b".") for name in (b"a", b"b", b"c", b"d"))
MANIFEST = b'{"format":2}'


class Asked:
    """A fetch that has ended when the test says so."""

    def __init__(self, holder: bytes, target: torch.Tensor) -> None:
        self.holder = holder
        self.target = target
        self.is_over = False

    def done(self) -> bool:
        return self.is_over

    def wait(self) -> Any:
        if self.holder == GONE:
            raise errors.StateUnavailable("gone")
        served = MANIFEST + (b" " if self.holder == OTHER else b"")
        self.target[: len(served)] = torch.tensor(list(served), dtype=torch.uint8)
        return type("Outcome", (), {"sequence": len(served)})


class Holders:
    def __init__(self) -> None:
        self.asked: list[Asked] = []

    def fetch(self, holder: bytes, *, target: torch.Tensor, **_: Any) -> Asked:
        self.asked.append(Asked(holder, target))
        return self.asked[-1]


def test_who_serves_the_same_state_helps() -> None:
    holders: Any = Holders()
    reached = {FIRST}
    late = Latecomers(
        holders, lambda: frozenset(reached), known=[FIRST], manifest=MANIFEST, op_number=3
    )
    assert late.take(1.0) == []
    assert holders.asked == []

    reached |= {SAME, OTHER, GONE}
    assert late.take(1.0) == []  # asked, and not waited for
    assert [one.holder for one in holders.asked] == [SAME, OTHER, GONE]
    for one in holders.asked:
        one.is_over = True
    assert late.take(1.0) == [SAME]
    assert late.take(1.0) == []
    assert len(holders.asked) == 3
