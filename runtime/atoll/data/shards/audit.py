"""Checks from a job's journals that every sample of a stream was used once per pass. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from atoll.data.shards.items import ShardPiece, lengths_of


def audit_source(
    read: Iterable[Iterable[ShardPiece]], *, shards: int, passes: int, left: int
) -> tuple[dict[int, int], list[str]]:
    """Audits one source of a stream.

    Args:
        read: The pieces read in each round.
        shards: The source's number of shards.
        passes: The number of passes that must be complete.
        left: How many samples of the last complete pass may be unused.

    Returns:
        The number of samples used in each pass, and a description of each problem.
    """
    by_place: dict[int, list[ShardPiece]] = {}
    for pieces in read:
        for piece in pieces:
            by_place.setdefault(piece.place, []).append(piece)
    used: dict[int, int] = {}
    lost: dict[int, int] = dict.fromkeys(range(passes), 0)
    problems: list[str] = []
    for place, pieces in sorted(by_place.items()):
        epoch = place // shards
        length = lengths_of(pieces).get(place)
        count, duplicates = _count_samples(pieces)
        used[epoch] = used.get(epoch, 0) + count
        label = f"pass {epoch}: the shard at place {place % shards}"
        if duplicates:
            problems.append(f"{label}: sample {duplicates[0]} was used twice")
        if length is not None and count > length:
            problems.append(f"{label}: {count} samples were used of {length}")
        if epoch < passes and length is None:
            problems.append(f"{label}: it was not read to its end")
        elif epoch < passes and length is not None:
            lost[epoch] += max(0, length - count)
    for epoch, count in lost.items():
        places = {place for place in by_place if place // shards == epoch}
        if len(places) < shards:
            problems.append(f"pass {epoch}: {shards - len(places)} shards were never read")
        if count > (left if epoch == passes - 1 else 0):
            problems.append(f"pass {epoch}: {count} samples were lost")
    return used, problems


def _count_samples(pieces: Sequence[ShardPiece]) -> tuple[int, list[int]]:
    """Returns the number of distinct samples in a shard's pieces, and the first duplicate of each
    piece that has one."""
    seen = bytearray(max((piece.next for piece in pieces), default=0))
    duplicates = []
    for piece in pieces:
        indices = slice(piece.start, piece.next, piece.step)
        before = seen[indices]
        if any(before):
            duplicates.append(piece.start + before.index(1) * piece.step)
        seen[indices] = b"\1" * piece.count
    return sum(seen), duplicates
