"""Decides after which rounds a checkpoint is due. Pure.

All processes must choose the same rounds without talking. They count time from the first round that
the present members committed together, in slots of `interval_s`, and take the first multiple of
`every` in each slot. Two processes differ only if a slot begins between their commits of that
round. That checkpoint then lacks a part, and they agree again in the next slot.
"""

from __future__ import annotations

from atoll.checkpoint import parts, rules

OVERDUE_SLOTS = 3
"""After this many slots without a checkpoint, any round is due."""


class Cadence:
    """One process's schedule. With `interval_s` 0, every multiple of `every` is due."""

    def __init__(self, every: int, interval_s: float = 0.0) -> None:
        self._every, self._interval_s = every, interval_s
        self._members: object = object()
        self._origin_s = 0.0
        self._slot = self._slot_before = -1  # of the last two rounds that were due

    def is_due(self, round_: int, members: object, now_s: float) -> bool:
        """Returns whether the round that `members` have just committed is due. Call it once."""
        is_multiple = rules.is_due(round_, self._every)
        if not self._interval_s:
            return is_multiple
        if members != self._members:
            self._members, self._origin_s, self._slot = members, now_s, -1
        slot = int((now_s - self._origin_s) // self._interval_s)
        if slot - self._slot < (1 if is_multiple else OVERDUE_SLOTS):
            return False
        self._slot_before, self._slot = self._slot, slot
        return True

    def suits_slow_writers(self, round_: int, missed: int) -> bool:
        """Returns whether to write this due round, if `missed` fell due during the last write."""
        if not self._interval_s:
            return rules.is_due(round_, parts.stride(self._every, missed))
        slots = parts.stride(1, missed)
        return self._slot // slots > self._slot_before // slots
