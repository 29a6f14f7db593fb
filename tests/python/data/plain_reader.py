"""A deliberately naive stream reader, as a reference for the shard ledger and the feed."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from atoll.data.order import permuted
from atoll.data.shards.items import Item, Opened, ShardPiece, Unopened, merge_pieces, unread
from atoll.data.shards.plan import ShardPlan

Sample = tuple[int, int]
"""(shard's place, index in the shard)"""


def length_of(place: int, lengths: Sequence[int]) -> int:
    """Returns the length of the shard at `place`. Passes after the first are shuffled."""
    epoch, at = divmod(place, len(lengths))
    return lengths[permuted(at, count=len(lengths), seed=0, epoch=epoch) if epoch else at]


def samples_of(items: Iterable[Item], lengths: Sequence[int]) -> list[Sample]:
    """Returns all samples of the items in reading order, given the shard `lengths`."""
    samples = []
    for item in items:
        if isinstance(item, Unopened):
            places = range(item.begin, item.end)
            samples += [(p, n) for p in places for n in range(length_of(p, lengths))]
        else:
            end = length_of(item.place, lengths)
            end = end if item.end is None else min(end, item.end)
            samples += [(item.place, n) for n in range(item.start, end, item.step)]
    return samples


def pieces_of(items: Iterable[Item], lengths: Sequence[int], wanted: int) -> list[ShardPiece]:
    """Returns a reader's report after `wanted` samples, with the length of each finished shard."""
    pieces = []
    for item in items:
        shards = (
            [Opened(place=place) for place in range(item.begin, item.end)]
            if isinstance(item, Unopened)
            else [item]
        )
        for shard in shards:
            length = length_of(shard.place, lengths)
            end = length if shard.end is None else min(length, shard.end)
            size = len(range(shard.start, end, shard.step))
            count = min(size, wanted)
            reached_end = count == size and shard.end is None
            piece = ShardPiece(
                place=shard.place,
                start=shard.start,
                step=shard.step,
                count=count,
                length=length if reached_end else None,
            )
            if count or reached_end:
                pieces.append(piece)
            wanted -= count
            if count < size:
                return pieces
    return pieces


def rounds_of(
    parts: Sequence[Iterable[Item]], lengths: Sequence[int], plan: ShardPlan, steps: int
) -> list[list[ShardPiece]]:
    """Returns the pieces that each rank of an island uses in a round of up to `steps` steps."""
    left = [tuple(items) for items in parts]
    used: list[list[ShardPiece]] = [[] for _ in parts]
    step = plan.batch_size * plan.accumulate
    for _ in range(steps):
        sizes = [min(step, len(samples_of(items, lengths))) for items in left]
        can_step = min(sizes, default=0) >= plan.min_step_size
        for part, size in enumerate(sizes):
            if can_step:
                pieces = pieces_of(left[part], lengths, size)
            else:  # A reader that is short has read its shards to the end.
                pieces = _ends(left[part], lengths) if size < step else []
            used[part] += pieces
            left[part] = unread(left[part], pieces)
        if not can_step:
            break
    return [list(merge_pieces(pieces)) for pieces in used]


def _ends(items: Iterable[Item], lengths: Sequence[int]) -> list[ShardPiece]:
    """Returns the report of a reader that has prefetched all its items and used none."""
    pieces = []
    for item in items:
        if isinstance(item, Opened):
            shards = [item]
        else:
            shards = [Opened(place=place) for place in range(item.begin, item.end)]
        for shard in shards:
            if shard.end is None:
                length = length_of(shard.place, lengths)
                pieces.append(
                    ShardPiece(place=shard.place, start=shard.start, step=shard.step, length=length)
                )
    return pieces
