"""Shrinks blocks, so that a few thousand tokens span many of them."""

from __future__ import annotations

import pytest

from atoll.streams import blocks


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 160)
