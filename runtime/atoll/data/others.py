"""Whether the islands that begin a job together have the same data set.

Who joins later gets the job's plan with the shared state. At the beginning each island opens its
ledger by itself, and publishes it; the others read it in what the oldest one publishes.

Thread: the user's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from atoll import errors
from atoll.data import ledger as ledgers
from atoll.data.shard_ledger import ledger_from_json
from atoll.state.manifest import MAX_MANIFEST_BYTES, decode

if TYPE_CHECKING:
    from atoll.collectives.in_flight import Collectives
    from atoll.data.plan import Plan
    from atoll.data.shard_plan import ShardPlan
    from atoll.membership.messages import PeerId


def plan_of(collectives: Collectives, peer: PeerId, *, timeout_s: float) -> Plan | None:
    """The plan in the state that a member publishes now; None: it has none yet, or is gone."""
    try:
        return ledgers.from_json(_values_of(collectives, peer, timeout_s)["ledger"]).plan
    except (KeyError, TypeError, ValueError):
        return None  # it shares something else than a method's state


def stream_of(
    collectives: Collectives, peer: PeerId, *, timeout_s: float
) -> tuple[ShardPlan, ...] | None:
    """Works like `plan_of`, for the sources of a stream."""
    try:
        values = _values_of(collectives, peer, timeout_s)["stream"]
        plans = [ledger_from_json(value).plan for value in values]
    except (KeyError, TypeError, ValueError):
        return None
    return tuple(plan for plan in plans if plan is not None)


def _values_of(collectives: Collectives, peer: PeerId, timeout_s: float) -> dict[str, Any]:
    """Returns what a member publishes now besides tensors; nothing if it publishes nothing, or is
    gone. Raises ValueError."""
    import torch

    target = torch.empty(MAX_MANIFEST_BYTES, dtype=torch.uint8, device="cpu")
    handle = collectives.fetch(
        peer, op_number=None, buffer=0, offset=0, target=target, timeout_s=timeout_s
    )
    try:
        length = handle.wait().sequence
    except (errors.StateUnavailable, errors.PeerLost, errors.DeadlineExceeded, errors.MisuseError):
        return {}
    return decode(bytes(target[:length].numpy())).values
