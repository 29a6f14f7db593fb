"""Holders whose links come up while a fetch is under way: they are asked to help.

A joiner begins with the first holder that it reaches. The others follow a moment later, or, through
a relay, after seconds. Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from atoll import errors

if TYPE_CHECKING:
    import torch

    from atoll.collectives.handle import Handle
    from atoll.collectives.in_flight import Collectives
    from atoll.membership.messages import PeerId

Reached = Callable[[], frozenset[bytes]]
"""The holders that there are links with now."""

HOLDER_FAULTS = (
    errors.StateUnavailable,
    errors.PeerLost,
    errors.DeadlineExceeded,
    errors.MisuseError,  # its buffers are not what its manifest says
)
"""These errors concern one holder only."""


class Latecomers:
    """Asks each new holder once whether it serves the state that is being fetched."""

    def __init__(
        self,
        collectives: Collectives,
        reached: Reached,
        *,
        known: Iterable[PeerId],
        manifest: bytes,
        op_number: int,
    ) -> None:
        """known: holders that were asked already. manifest: the state's, encoded."""
        self._collectives = collectives
        self._reached = reached
        self._known = set(known)
        self._manifest = manifest
        self._op_number = op_number
        self._asked: dict[PeerId, Handle[torch.Tensor]] = {}

    def take(self, timeout_s: float) -> list[PeerId]:
        """Returns the peers that have offered the state since the last call. Never waits; a
        question is given up after `timeout_s`."""
        for holder in sorted(self._reached() - self._known):
            self._known.add(holder)
            self._asked[holder] = self._ask(holder, timeout_s)
        answered = [holder for holder, handle in self._asked.items() if handle.done()]
        return [holder for holder in answered if self._serves_it(self._asked.pop(holder))]

    def _ask(self, holder: PeerId, timeout_s: float) -> Handle[torch.Tensor]:
        import torch

        # A longer manifest is another one.
        target = torch.empty(len(self._manifest) + 1, dtype=torch.uint8, device="cpu")
        return self._collectives.fetch(
            holder,
            op_number=self._op_number,
            buffer=0,
            offset=0,
            target=target,
            timeout_s=timeout_s,
        )

    def _serves_it(self, handle: Handle[torch.Tensor]) -> bool:
        try:
            length = handle.wait().sequence
        except HOLDER_FAULTS:
            return False
        return bytes(handle.target[:length].numpy()) == self._manifest
