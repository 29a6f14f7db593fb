"""Rolls a running job back, on an operator's order or after a divergence.

The order ends all islands at once, and their launchers start them again. The new processes get the
stored order as they register, and obey it before they look for a checkpoint.

Thread: the coordinator's loop.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection
from dataclasses import replace

from atoll.control.membership.steering import Order
from atoll.control.monitoring import stored_rounds as history
from atoll.control.monitoring.health import Health
from atoll.control.monitoring.stored_rounds import StoredRounds
from atoll.control.rpc.term import Term
from atoll.errors import MisuseError

AUTOMATIC = "ATOLL_ROLLBACKS"
"""The author of automatic rollbacks."""

RestartAll = Callable[[Collection[str]], None]
"""Has launchers restart these islands once they have saved. Raises MisuseError if one has none."""


class Rollbacks:
    """Checks and starts the rollbacks of one coordinator."""

    def __init__(self, health: Health, restart_all: RestartAll) -> None:
        self._health, self._restart_all = health, restart_all
        self._last = 0  # the number of a rollback that may not have reached the machine yet
        self._seen: object = None

    def begin(self, term: Term, order: Order) -> Order:
        """Returns the complete order, for the machine to handle next. Raises MisuseError."""
        to, skips = order.values.get("to"), order.values.get("skip_data", False)
        if not isinstance(to, int | None) or not isinstance(skips, bool):
            raise MisuseError("a rollback takes a round and whether to skip data")
        if term.machine.stopping:
            raise MisuseError(
                "the job is stopping; wait until it has ended, then run: atoll rollback URL"
            )
        stored, rise = _stored(term), self._health.rise
        if not stored.rounds:
            raise MisuseError(
                "the running job cannot be rolled back, because no island has reported a "
                "checkpoint (none is written yet, or the job is an ElasticIsland with outer=); "
                "stop the job, then run: atoll rollback URL"
            )
        is_rising = rise is not None and (rise.is_divergence or not rise.has_settled)
        to = history.target(stored, to, skips, rise.began.round if rise and is_rising else None)
        self._restart_all(term.machine.islands)
        last = max(self._last_number(term), stored.generation)
        self._last = history.next_number(last, time.time())
        return replace(order, values={"to": to, "skip_data": skips}, unix_s=self._last)

    def watch(self, term: Term) -> None:
        """Rolls back if the model has diverged, as often as the islands' settings allow."""
        rise, is_new = self._health.rise, self._health.rise is not self._seen
        self._seen = rise
        if rise is None or not (is_new and rise.is_divergence):
            return
        stored = _stored(term)
        used = sum(order.author == AUTOMATIC for order in term.machine.steering[0].orders)
        if used < stored.automatic and rise.began.unix_s > self._last_number(term):
            order = Order(
                kind="rollback",
                values={"skip_data": stored.can_skip_data},
                author=AUTOMATIC,
                why=f"{used + 1} of {stored.automatic}: the {rise.figure} went from "
                f"{rise.best:.4g} to {rise.loss:.4g}",
            )
            with contextlib.suppress(MisuseError):  # The verdict's alarm stays.
                term.post(self.begin(term, order))

    def _last_number(self, term: Term) -> int:
        ordered = history.ordered_in(term.machine.steering[0])
        return max([self._last, *(rollback.number for rollback in ordered)])


def _stored(term: Term) -> StoredRounds:
    """Returns what the writers of all sites have reported."""
    reported = []
    for peer in term.machine.status(time.monotonic()).peers:
        if peer.report is not None and peer.report.stored:
            with contextlib.suppress(ValueError, KeyError, TypeError, OverflowError):
                reported.append(StoredRounds.from_json(peer.report.stored))
    return history.merged(reported)
