"""The size of a job's data and how far it has come, so that a journal can be audited by itself."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from atoll.data import ledger as ledgers
from atoll.data.shards import ledger as shard_ledgers


@dataclass(frozen=True, slots=True, kw_only=True)
class Extent:
    """The arguments of `journal.audit` after a round.

    Attributes:
        used: The samples of a map-style data set that the job counts as used.
        by_site: Whether sites have data of their own. A pass then skips those that are away.
    """

    samples: int = 0
    shards: Sequence[int] = ()
    passes: int = 0
    left: int = 0
    used: int = 0
    by_site: bool = False


def extent_of(ledger: ledgers.Ledger, sources: Sequence[shard_ledgers.ShardLedger]) -> Extent:
    """Returns the extent of a job's data set, or of its stream if it has `sources`."""
    by_site = ledger.roster is not None and not ledger.roster.is_uniform
    if plans := [source.plan for source in sources if source.plan is not None]:
        step = max(plan.batch_size * plan.accumulate * plan.processes for plan in plans)
        return Extent(
            shards=[plan.shards for plan in plans],
            passes=min(map(shard_ledgers.epoch, sources)),
            left=step * max(1, len(ledger.shares)) - 1,
            by_site=by_site,
        )
    if ledger.plan is None:
        return Extent()
    return Extent(
        samples=ledger.plan.samples,
        passes=ledger.epoch,
        left=ledger.plan.size - 1,
        used=ledgers.used(ledger),
        by_site=by_site,
    )
