"""Tracks who has the job's state, for members that may come into the view without it.

`StateSync` lets a peer into no op before it has the state. Where every op brings all that has
changed (`atoll.replicas`), a peer can take part at once with nothing of its own, and needs the
state only for work of its own.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from atoll import errors
from atoll.state.sync import knows_holders, linked_holders, wait_for_view

if TYPE_CHECKING:
    from atoll.control.membership import Membership
    from atoll.membership.messages import PeerId
    from atoll.state.sync import ControlFace
    from atoll.state.transfer import Fetched


_LOOK_S = 0.02


class Standing:
    """Tells whether this peer and the other members hold the state. Thread: any."""

    def __init__(
        self,
        client: ControlFace,
        restore: Callable[[], bool],
        observe: Callable[[Fetched], None],
    ) -> None:
        """restore: brings the job's newest checkpoint into this peer's state; False: there is
        none, or the state is newer. observe: to be told of every transfer of the state."""
        self.restore, self.observe = restore, observe
        self.serve: Callable[[], None] = lambda: None
        """Serves the state to members that have not got it; called by the user's thread."""
        self._client = client
        self._asked: Membership | None = None
        self._missing: frozenset[PeerId] = frozenset()

    def enter(self, timeout_s: float) -> None:
        """Returns when this peer is a member. Raises CannotJoin and DeadlineExceeded."""
        end = time.monotonic() + timeout_s
        self._client.wait(knows_holders, timeout_s)
        self._client.ready()
        wait_for_view(self._client, end)

    @property
    def members(self) -> tuple[PeerId, ...]:
        """Returns the members of the installed view, oldest first."""
        return self._client.membership().view.ids

    def start(self, channel: int) -> int:
        """The first of the channel's ops that runs in the installed view."""
        return self._client.membership().first_ops.get(channel, 0)

    @property
    def is_heir(self) -> bool:
        """The installed view starts from the state of this peer, among others."""
        now = self._client.membership()
        return now.peer in now.holders

    @property
    def is_holder(self) -> bool:
        """The coordinator has confirmed that this peer has the state."""
        now = self._client.membership()
        return now.peer in now.holders or now.peer in now.current_holders

    @property
    def holders(self) -> frozenset[PeerId]:
        """Other members that have the state, and that are linked with this peer."""
        return linked_holders(self._client.membership())

    def has_it(self) -> int:
        """Tells the coordinator that this peer has the state; returns for which epoch."""
        epoch = self._client.membership().view.epoch
        self._client.holding(epoch)
        return epoch

    @property
    def missing(self) -> frozenset[PeerId]:
        """Other members that have not got the state. Quick while nothing changes."""
        now = self._client.membership()
        if now is not self._asked:  # a snapshot that is never written to
            self._asked = now
            self._missing = frozenset(now.view.ids) - now.current_holders - now.holders - {now.peer}
        return self._missing

    def pause(self, timeout_s: float) -> None:
        """Waits until the membership changes or the time is over. Raises what ended the session."""
        before = self._client.membership()
        with contextlib.suppress(errors.DeadlineExceeded):
            self._client.wait(lambda now: now != before, timeout_s)

    def hand_over(self, timeout_s: float) -> None:
        """Waits, before this peer leaves, until the other members have the state. The oldest holder
        does so, because all holders may be about to leave."""
        end = time.monotonic() + timeout_s
        while self._is_oldest_holder and self.missing and time.monotonic() < end:
            self.serve()
            self.pause(_LOOK_S)

    @property
    def _is_oldest_holder(self) -> bool:
        now = self._client.membership()
        holders = now.holders | now.current_holders
        return next((peer for peer in now.view.ids if peer in holders), None) == now.peer
