"""Cuts a pass into an island's optimizer steps, and steps into batches. Pure.

An optimizer step of an island takes `parts` batches: `accumulate` one after the other in each of
its `processes`. Every process gets as many batches as the others, none of them empty, so that no
collective inside the island waits for a process that has run out of data.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Describes the data for an island of full size. All members have the same plan."""

    samples: int
    """The length of the data set."""
    batch_size: int
    """Samples of one optimizer step of an island."""
    steps: int
    """Optimizer steps of an island in one round."""
    seed: int = 0
    """Seeds the order of the samples."""
    fingerprint: str = ""
    """Identifies the data set's content, if the data set offers that."""
    grown: int = 0
    """Samples of an optimizer step now, if that is no longer `batch_size`."""
    processes: int = 1
    """This many processes of an island get batches of their own. 0: a former version did not
    say."""
    accumulate: int = 1
    """Batches of each process in one optimizer step."""
    drop_last: bool = False
    """All batches are full; what is left over at the end of a pass goes into the next one."""

    @property
    def size(self) -> int:
        """Samples of an optimizer step now."""
        return self.grown or self.batch_size

    @property
    def parts(self) -> int:
        """Batches of an optimizer step."""
        return max(1, self.processes) * self.accumulate

    def scaled(self, size: Fraction) -> Plan:
        """Returns the plan of an island that has `size` times as many processes."""
        if size == 1:
            return self
        before, processes = max(1, self.processes), max(1, int(self.processes * size))
        return replace(
            self,
            processes=processes,
            batch_size=self.batch_size * processes // before,
            grown=self.grown * processes // before,
        )

    def same_order(self, other: Plan) -> bool:
        """Whether a position stands for the same sample in both."""
        mine = (self.samples, self.seed, self.fingerprint)
        return mine == (other.samples, other.seed, other.fingerprint)

    @property
    def least(self) -> int:
        """Samples of the smallest optimizer step."""
        return self.size if self.drop_last else self.parts

    def steps_in(self, samples: int) -> int:
        """Returns the number of optimizer steps in these samples; the rest is less than a step."""
        if self.drop_last:
            return samples // self.size
        return min(-(-samples // self.size), samples // self.parts)

    def first(self, samples: int, steps: int) -> int:
        """Samples of the first `steps` of the optimizer steps that `samples` make.

        All steps are full but the last two, which share what does not fill them both: a last step
        by itself might be a single sample, which batch normalization cannot take.
        """
        whole = self.steps_in(samples)
        steps = min(steps, whole)
        last_two = samples - (whole - 2) * self.size
        if not steps or steps < whole - 1 or last_two >= 2 * self.size or self.drop_last:
            return steps * self.size
        return samples if steps == whole else samples - last_two // 2

    def evenly(self, samples: int, islands: int) -> tuple[int, ...]:
        """Samples of each island, if one round of equally many steps can take all of these.

        So a learning-rate schedule has counted the same steps on all islands after every pass.
        Empty: it cannot, or only with batches of a single sample.
        """
        if self.drop_last or not islands:
            return ()
        each, more = divmod(samples, islands)
        largest = each + (more > 0)
        steps = self.steps_in(each)
        if not 0 < steps <= self.steps or self.steps_in(largest) != steps:
            return ()
        for share in (each, largest):
            cut = list(self.cut(share))
            least = min(end - begin for begin, end in cut)
            if cut[-1][1] < share or least < min(2 * self.parts, self.size):
                return ()
        return (largest,) * more + (each,) * (islands - more)

    def in_proportion(self, samples: int, sizes: Sequence[Fraction]) -> list[int]:
        """Returns how many of `samples` each island gets in one round, by its relative size.

        Every process gets equally many, so all islands take about the same number of steps. When
        too few samples are left for all islands, the last ones get none.
        """
        plans = [self.scaled(size) for size in sizes]
        dealt = min(samples, sum(plan.size * plan.steps for plan in plans))
        # What remains for the next round must make a step.
        if dealt < samples and not self.drop_last and samples >= 2 * self._comfortable:
            dealt = min(dealt, samples - self._comfortable)
        needs = sum(plan._comfortable for plan in plans)
        while len(plans) > 1 and needs > dealt:
            needs -= plans.pop()._comfortable
        shares, parts = [], sum(plan.parts for plan in plans)
        for plan in plans:
            shares.append(plan.first(dealt * plan.parts // parts, plan.steps))
            dealt, parts = dealt - shares[-1], parts - plan.parts
        return shares + [0] * (len(sizes) - len(shares))

    @property
    def _comfortable(self) -> int:
        """The size of the smallest step that has no needless batch of a single sample."""
        return max(self.least, min(2 * self.parts, self.size))

    def cut(self, samples: int) -> Iterator[tuple[int, int]]:
        """[begin, end) of each optimizer step among so many samples."""
        begin = 0
        for step in range(1, self.steps_in(samples) + 1):
            end = self.first(samples, step)
            yield begin, end
            begin = end


def part(begin: int, end: int, index: int, parts: int) -> tuple[int, int]:
    """[begin, end) of one of `parts` parts of a range. The first ones are larger by one if it does
    not divide."""
    size, more = divmod(end - begin, parts)
    first = begin + index * size + min(index, more)
    return first, first + size + (index < more)
