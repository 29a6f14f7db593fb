"""`straggler_s`: blocking rounds that proceed without an island that is late.

Thread: the user's, unless stated otherwise.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any, cast

from atoll.errors import Expelled
from atoll.legacy.straggler_proxy import StragglerProxy
from atoll.training.rounds.timing.scheduling import Blocking

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from atoll.training.rounds.state.outer_state import StateBuffer
    from atoll.training.rounds.timing.controls import Controls


def add_to(schedule: Blocking, straggler_s: float) -> None:
    """Makes a new schedule a `WithStragglers`. A program's own subclass keeps its overrides."""
    own = type(schedule)
    bases = (WithStragglers,) if own is Blocking else (own, WithStragglers)
    schedule.__class__ = type(own.__name__, bases, {})
    cast("WithStragglers", schedule).allow(straggler_s)


class WithStragglers(Blocking):
    """Lets a proxy take part in overdue rounds, and counts the island's work in a later one."""

    def allow(self, straggler_s: float) -> None:
        self._straggler_s = straggler_s
        self._is_training = False
        self._lock = threading.RLock()
        self._anchor: StateBuffer | None = None  # the state that a late island's work began from
        self._lease: object = None

    def run(self, steps: int | None) -> None:
        self.on_training()
        if not self.is_round_over(steps):
            return
        rounds = self.rounds
        with self._lock:
            self._follow_votes()
            if self._has_run_ended():  # Joiners take no part in this op, and wait for the objects.
                rounds.finish_kept()
            rounds.stage(self._anchor)
            rounds.launch()
            rounds.absorb()
            self._anchor = self._lease = None
            rounds.begin_round(rounds.running + 1)

    def _has_run_ended(self) -> bool:
        """Returns whether the proxy has taken part in the loop's last round."""
        last = self.rounds.session.progress.limits.rounds
        return last is not None and self._anchor is not None and last <= self.rounds.round

    def _follow_votes(self) -> None:
        while self._proxy.is_voted_late(self.rounds.launched):
            self._exchange_as_straggler(self.rounds.launched)

    def on_expelled(self) -> None:
        with self._lock:
            self._follow_votes()
            self.finish()
            self._anchor = self._lease = None
            self._is_training = False
            self.open(self.rounds)  # The new proxy has voted on no op.

    def open(self, rounds: Controls) -> None:
        super().open(rounds)
        self._proxy = StragglerProxy(
            self._exchange_as_straggler, after_s=self._straggler_s, vote=rounds.vote
        )

    def on_round_begin(self) -> None:
        super().on_round_begin()
        self._watch()

    def on_joined(self) -> None:
        # Before a job's first exchange each island must open its data, or their ledgers differ.
        rounds = self.rounds
        if rounds.has_data or (rounds.op_number and not rounds.has_share):
            self.on_training()

    def on_training(self) -> None:
        if not self._is_training:
            self._is_training = True
            self._watch()

    def _watch(self) -> None:
        if self._is_training:
            self._proxy.watch(self.rounds.launched)

    def paused(self) -> AbstractContextManager[Any]:
        return self._lock

    def finish(self) -> None:
        self._proxy.stop()

    def _exchange_as_straggler(self, index: int) -> int | None:
        """Takes part in an overdue op with weight 0, from any thread. Returns the next op to watch,
        or None if the user's thread has already launched this one."""
        rounds = self.rounds
        with self._lock:
            if rounds.launched != index:
                return None
            if self._anchor is None:
                self._anchor, self._lease = rounds.lease_anchor()
            rounds.launch()
            try:
                rounds.absorb(mid_step=True)
            except Expelled:  # The user's thread learns of it at its next step.
                return None
            last = rounds.session.progress.limits.rounds
            return None if rounds.round == last else rounds.launched
