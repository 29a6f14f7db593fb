"""Decides which parts form a checkpoint, which checkpoint to restore, and which to delete. Pure.

A checkpoint is written in parts, one for each process that holds one, and is whole when all are
there. Each part is called `round-0000000120-` and 24 digits: 16 are the *stamp*, which all parts of
one checkpoint have in common, 8 its writer's. The stamp says of which line and in which view the
round was made. A line is what follows from one beginning: parts that a job left before it was
restarted never fit what it writes after that, though the rounds have the same numbers.

Former versions gave a checkpoint of a single part 8 digits alone.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

import xxhash

from atoll.checkpoint.rules import Known, round_of

_PART = re.compile(r"round-\d{10,19}-([0-9a-f]{16})[0-9a-f]{8}")

MOST_AHEAD = 20
"""Whole checkpoints that are kept for islands which have been away since."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Version:
    """A checkpoint of which all parts are there. names: the parts', by number."""

    round: int
    stamp: str
    names: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Listing:
    """Lists the versions that the holder of one part has. held: the round of the state that it
    holds already, 0: none. whole: the newest round that any of its parts' writers knew to be
    whole."""

    held: int
    whole: int
    parts: tuple[Known, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """The checkpoints to try, in order; without any, the processes keep their state. `may_keep`
    allows that too if all are damaged. `problem` says why the job cannot begin, or is empty."""

    versions: tuple[Version, ...] = ()
    may_keep: bool = False
    problem: str = ""


def token_of(line: str, epoch: int, own: str) -> str:
    """Returns the token in a part's name. `epoch` names the view of the round, and `own` is 8 hex
    digits that the writer draws."""
    return xxhash.xxh3_64_hexdigest(f"{line} {epoch}".encode()) + own


def line_of(tokens: Iterable[str]) -> str:
    """The line that begins with these tokens, one that the holder of each part has drawn."""
    return xxhash.xxh3_64_hexdigest(" ".join(tokens).encode())


def stamp_of(name: str) -> str:
    """The stamp in a part's name; "" when it is not one of a part."""
    match = _PART.fullmatch(name)
    return match[1] if match else ""


def versions(parts: Sequence[Iterable[Known]]) -> list[Version]:
    """The checkpoints of which all parts are there, newest first. parts: by number."""
    return [
        _version(key, by_number)
        for key, by_number in _newest_first(_together(parts))
        if len(by_number) == len(parts)
    ]


def torn(parts: Sequence[Iterable[Known]]) -> list[tuple[int, list[int]]]:
    """Rounds of which some parts are there and others not, and which are missing; newest first."""
    return [
        (round_, [shard for shard in range(len(parts)) if shard not in by_number])
        for (round_, _), by_number in _newest_first(_together(parts))
        if len(by_number) < len(parts)
    ]


def choose(listings: Sequence[Listing]) -> Choice:
    """Chooses the checkpoint from which an island begins. listings: by part."""
    parts = [listing.parts for listing in listings]
    held = [listing.held for listing in listings]
    found = versions(parts)
    if len(set(held)) > 1:  # one had fetched what another had not, when their holders were lost
        if found:
            return Choice(versions=tuple(found))
        rounds = ", ".join(map(str, held))
        return Choice(problem=f"the shards hold different rounds ({rounds}), and none is saved")
    newer = tuple(version for version in found if version.round > held[0])
    if newer or found or held[0]:
        return Choice(versions=newer, may_keep=held[0] > 0)
    missing = torn(parts)
    if not missing or not any(listing.whole for listing in listings):
        return Choice()  # the job was ended before its first checkpoint was whole
    round_, without = missing[0]
    return Choice(
        problem=f"of none of {len(missing)} checkpoints the parts of all shards are there (of the "
        f"newest, round {round_}, {_named(without)} none)"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Needed:
    """Parts before round `oldest` may be deleted, except for `names`."""

    oldest: int
    names: frozenset[str]

    def expendable(self, names: Iterable[str]) -> list[str]:
        """Returns the names that may be deleted."""
        return sorted(n for n in names if (round_of(n) or 0) < self.oldest and n not in self.names)


def needed(
    names: Sequence[Collection[str]],
    *,
    number: int,
    keep: int,
    sure: str,
    line: Collection[str],
    floor: int | None = None,
) -> Needed | None:
    """Returns which parts of this number must stay: the newest `keep` checkpoints that are whole,
    and what is newer. None: nothing may be deleted yet.

    names: of all parts, by number. sure: the part just written and read back; where there are
    others, they may still be under way, so its checkpoint does not count. line: those parts of this
    number that the running job has written: the newest of them that is whole stays, since newer
    ones of others may be damaged. Before there is one, nothing goes. floor: the newest one up to
    this round stays, and everything newer, as long as that is not more than `MOST_AHEAD`; nothing
    goes while there is none.
    """
    parts = [[_known(name) for name in own] for own in names]
    alone = len(names) == 1
    whole = [version for version in versions(parts) if alone or sure not in version.names]
    own = [version.names[number] for version in whole if version.names[number] in line]
    if not own:
        return None
    oldest = min(version.round for version in whole[: max(1, keep)])
    if floor is not None and sum(version.round > floor for version in whole) <= MOST_AHEAD:
        common = [version.round for version in whole if version.round <= floor]
        if not common:
            return None
        oldest = min(oldest, common[0])
    return Needed(oldest=oldest, names=frozenset((sure, own[0])))


def surplus(names: Collection[str], *, shared: Collection[str], keep: int) -> list[str]:
    """Returns the own parts that an island may delete after a write: those that match no part in
    `shared`, except the newest.

    Shared ones of the newest rounds may still be under way, or lie where this island cannot see
    them.
    """
    stamps = {(round_of(name), stamp_of(name)) for name in shared}
    alone = [name for name in names if (round_of(name), stamp_of(name)) not in stamps]
    return sorted(alone, key=lambda name: round_of(name) or 0)[: -(max(1, keep) + 2)]


def stride(every: int, missed: int) -> int:
    """Rounds between two checkpoints when the last one took so long that `missed` were due
    meanwhile. Writers that are slow at different moments meet again on the coarser grid: each would
    otherwise write rounds that the others leave out."""
    return every << missed.bit_length()


def _known(name: str) -> Known:
    return Known(name=name, round=round_of(name) or 0, created_s=0.0)


_Key = tuple[int, str]
"""Round and stamp; of a single part without a stamp its name."""


def _together(parts: Sequence[Iterable[Known]]) -> dict[_Key, dict[int, Known]]:
    """Groups parts by checkpoint and number. If a part was written twice, the later readable one
    wins. A single part is a checkpoint by itself."""
    found: dict[_Key, dict[int, Known]] = {}
    for number, own in enumerate(parts):
        for one in sorted(own, key=lambda one: (one.sound, one.created_s, one.name)):
            stamp = one.name if len(parts) == 1 else stamp_of(one.name)
            if stamp:
                found.setdefault((one.round, stamp), {})[number] = one
    return found


def _newest_first(
    found: dict[_Key, dict[int, Known]],
) -> list[tuple[_Key, dict[int, Known]]]:
    """Sorts by round, then by time of writing."""

    def age(item: tuple[_Key, dict[int, Known]]) -> tuple[int, float, str]:
        (round_, stamp), by_number = item
        return round_, max(one.created_s for one in by_number.values()), stamp

    return sorted(found.items(), key=age, reverse=True)


def _version(key: _Key, by_number: dict[int, Known]) -> Version:
    round_, stamp = key
    names = tuple(by_number[number].name for number in sorted(by_number))
    return Version(round=round_, stamp=stamp, names=names)


def _named(shards: Sequence[int]) -> str:
    listed = ", ".join(map(str, shards))
    return f"shard {listed} has" if len(shards) == 1 else f"shards {listed} have"
