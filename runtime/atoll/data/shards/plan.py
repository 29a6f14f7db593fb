"""The parameters of a stream on which all members must agree. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardPlan:
    """Describes a stream for an island of full size. All members have the same plan."""

    shards: int
    """Shards per pass."""
    batch_size: int
    """Samples per batch of one process."""
    steps: int
    """Optimizer steps per round."""
    seed: int = 0
    """Seeds the order of the shards."""
    fingerprint: str = ""
    processes: int = 1
    """The number of processes per island that get distinct batches."""
    accumulate: int = 1
    """Batches per process and optimizer step."""
    drop_last: bool = False
    endless: bool = False
    """Whether the next pass starts before this one ends, as the sources of a mixture require."""
    weight: float = 1.0
    """The fraction of all samples that this source provides."""
    is_stored: bool = False
    """Whether it comes from a checkpoint, so that the script may still change its batches."""

    @property
    def round_size(self) -> int:
        """The approximate number of samples that one process takes from this source per round."""
        return max(1, round(self.batch_size * self.accumulate * self.steps * self.weight))

    @property
    def min_step_size(self) -> int:
        """The fewest samples that a process needs from this source for one optimizer step."""
        if self.endless:
            return math.ceil(self.accumulate * self.batch_size * self.weight)
        return self.accumulate * (self.batch_size if self.drop_last else 1)

    def same_order(self, other: ShardPlan) -> bool:
        """Returns whether both plans map places to the same shards."""
        mine = (self.shards, self.seed, self.fingerprint, self.endless)
        return mine == (other.shards, other.seed, other.fingerprint, other.endless)
