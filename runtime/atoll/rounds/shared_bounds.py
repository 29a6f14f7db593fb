"""Shares the clamps that islands have seen their script apply.

A joiner's first forward pass comes before its script's first clamp, so the bounds are part of the
shared state. An island appends new ones to the memo of an op that closes a round.

Thread: whichever stages or absorbs ops.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from atoll.collectives.options import MAX_MEMO_BYTES
from atoll.rounds.screening.rule import SIZE_BYTES

if TYPE_CHECKING:
    from atoll.model.constraints import Bounds
    from atoll.rounds.ops import Exchanged, Staged

_MARK = b"\xb0\x0d\xa7\xc1"
_TRAILER_BYTES = 2 + len(_MARK)  # the length of the bounds, then the mark
_AT_ONCE = 128
_NONE = (-math.inf, math.inf)


class SharedBounds:
    """`bounds` is equal on all members of a shard group after each round."""

    def __init__(self) -> None:
        self.bounds: Bounds = {}
        self.found: Callable[[], Bounds] = dict
        """Returns the bounds that this process has seen."""
        self._sent: dict[str, tuple[float, float]] = {}

    def contribute(self, staged: Staged) -> None:
        """Appends the bounds that have changed since this island last sent them, if they fit."""
        news = [one for one in self.found().items() if one[1] != self._sent.get(one[0], _NONE)]
        body = json.dumps(_to_json(dict(news[:_AT_ONCE]))).encode()
        if news and len(staged.memo) + len(body) + _TRAILER_BYTES + SIZE_BYTES <= MAX_MEMO_BYTES:
            staged.memo += body + len(body).to_bytes(2, "little") + _MARK

    def merge(self, staged: Staged, exchanged: Exchanged) -> None:
        """Strips the bounds from all memos, and adopts them. The oldest island wins a conflict."""
        staged.memo, own = _split(staged.memo)
        self._sent |= own
        parts = [*map(_split, exchanged.memos)]
        if any(news for _, news in parts):
            exchanged.memos = [memo for memo, _ in parts]
            news = {name: pair for _, one in reversed(parts) for name, pair in one.items()}
            self.bounds = {n: pair for n, pair in {**self.bounds, **news}.items() if pair != _NONE}

    def values(self) -> dict[str, Any]:
        return {"bounds": _to_json(self.bounds)} if self.bounds else {}

    def take_values(self, values: Mapping[str, Any]) -> None:
        self.bounds, self._sent = _from_json(values.get("bounds", {})), {}


def _split(memo: bytes) -> tuple[bytes, Bounds]:
    if not memo.endswith(_MARK):
        return memo, {}
    end = len(memo) - _TRAILER_BYTES
    begin = end - int.from_bytes(memo[end : end + 2], "little")
    return memo[:begin], _from_json(json.loads(memo[begin:end]))


def _to_json(bounds: Bounds) -> dict[str, list[float | None]]:
    return {
        name: [x if math.isfinite(x) else None for x in bounds[name]] for name in sorted(bounds)
    }


def _from_json(value: Mapping[str, Any]) -> dict[str, tuple[float, float]]:
    return {
        name: (-math.inf if low is None else low, math.inf if high is None else high)
        for name, (low, high) in value.items()
    }
