"""Stores an island's own state, one part for each process. A stamp ties each part to a checkpoint
of the shared state. docs/checkpoints.md.

Thread: `restore` is the user's; what writes is the checkpoint thread's.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from atoll.checkpoint import read as reading
from atoll.checkpoint.folders import below, own_folder_of, own_name_of, owner_of
from atoll.checkpoint.manifest import Part
from atoll.checkpoint.part_store import Begin, delete, problem_with
from atoll.checkpoint.parts import stamp_of, surplus
from atoll.checkpoint.read import Entry
from atoll.checkpoint.rules import round_of
from atoll.checkpoint.storage import open_storage
from atoll.checkpoint.write import write
from atoll.errors import CheckpointError, MismatchError

if TYPE_CHECKING:
    import torch

    from atoll.checkpoint.part_store import PartStore
    from atoll.checkpoint.storage import Storage
    from atoll.checkpoint.write import Origin, Snapshot, Written

logger = logging.getLogger(__name__)

_DIGITS = re.compile(r"([0-9]+)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Beginning:
    """The checkpoint that the running job began from. `heirs` maps each member's id, in hex, to the
    island whose own state it takes over."""

    round: int
    stamp: str
    heirs: Mapping[str, str]

    def to_json(self) -> dict[str, Any]:
        """The form in which members send it to each other."""
        return {"round": self.round, "stamp": self.stamp, "heirs": dict(self.heirs)}


def beginning_from(value: Mapping[str, Any]) -> Beginning:
    """The inverse of `to_json`. Raises KeyError, TypeError or ValueError for anything else."""
    return Beginning(
        round=int(value["round"]),
        stamp=str(value["stamp"]),
        heirs={str(peer): str(name) for peer, name in value["heirs"].items()},
    )


def heirs(members: Sequence[tuple[str, str]], there: Collection[str]) -> dict[str, str]:
    """Assigns the saved own states to members. `members` has ids and islands by rank; `there` has
    the own names of the islands that saved a state.

    An island takes what one of its name has left. The others take the rest, by rank and by name;
    a member that gets none begins as a joiner does, and surplus states stay unused.
    """
    found = {peer: own_name_of(island) for peer, island in members if own_name_of(island) in there}
    rest = sorted(set(there) - set(found.values()), key=_natural)
    empty = [peer for peer, _ in members if peer not in found]
    return found | dict(zip(empty, rest, strict=False))


def _natural(name: str) -> list[tuple[int, str]]:
    return [(int(part) if part.isdecimal() else -1, part) for part in _DIGITS.split(name)]


class OwnStore:
    """Writes and reads one process's part of its island's own state."""

    is_counted = False

    def __init__(self, shared: PartStore, island: str) -> None:
        """shared: where the same process writes its part of the shared state."""
        self._shared = shared
        self._number, self._count = shared.number, shared.count
        self._storage = self._storage_of(own_name_of(island), self._number)

    # --- writing ----------------------------------------------------------------------------------

    @property
    def url(self) -> str:
        return self._storage.url

    @property
    def what(self) -> str:
        return "checkpoint of this island's own state"

    def write(self, snapshot: Snapshot, origin: Origin, *, epoch: int, line: str) -> Written:
        part = Part(shard=self._number, shards=self._count, line=line, whole=0)
        pace = self._shared.pace
        return write(self._storage, snapshot, origin, epoch=epoch, part=part, pace=pace)

    def is_news(self, written: Written) -> bool:
        return False

    def retire(self, written: Written, keep: int) -> list[str]:
        """Deletes own parts whose shared checkpoint is gone; returns the names."""
        problem = problem_with(self._storage, written)
        if problem is not None:
            raise OSError(problem)
        names, shared = self._storage.names(), self._shared.storage.names()
        gone = surplus(names, shared=shared, keep=keep)
        delete(self._storage, gone)
        self._storage.clean()
        return gone

    # --- reading ----------------------------------------------------------------------------------

    def beginning(self, name: str, members: Sequence[tuple[str, str]]) -> Beginning:
        """Assigns own states to the members that resume from this part of the shared state. All
        processes of an island get the same result. Raises OSError."""
        round_, stamp = round_of(name) or 0, stamp_of(name)
        complete: dict[str, int] = {}
        root = open_storage(self._shared.job_url)
        for folder in root.folders() if stamp else ():
            place = owner_of(folder)
            if place is not None and place[2] == self._count:
                names = open_storage(below(self._shared.job_url, folder)).names()
                there = any((round_of(one), stamp_of(one)) == (round_, stamp) for one in names)
                complete[place[0]] = complete.get(place[0], 0) + there
        left = [owner for owner, parts in complete.items() if parts == self._count]
        return Beginning(round=round_, stamp=stamp, heirs=heirs(members, left))

    def restore(self, beginning: Beginning, peer: str, begin: Begin) -> str:
        """Copies what this member is to go on from into the targets that `begin` gives for its
        values. Returns the problem, one clause; "" if there is none, or nothing for it."""
        name = beginning.heirs.get(peer)
        if name is None:
            return ""
        # Each process has saved one slice of the state that several of them hold alike.
        numbers = [self._number, *(n for n in range(self._count) if n != self._number)]
        missing: dict[str, dict[str, torch.Tensor]] = {}
        try:
            for number in numbers:
                storage = self._storage_of(name, number)
                entry = _entry_of(storage, beginning)
                if number == self._number:
                    assert entry.manifest is not None  # `_entry_of` looks
                    missing = {group: {**t} for group, t in begin(entry.manifest.values).items()}
                for group, key in reading.load_some(storage, entry, missing):
                    del missing[group][key]
                if not any(missing.values()):
                    return ""
        except (OSError, CheckpointError, MismatchError) as error:
            return str(error)
        return f"{name}: {min(key for tensors in missing.values() for key in tensors)} is missing"

    def _storage_of(self, name: str, number: int) -> Storage:
        return open_storage(below(self._shared.job_url, own_folder_of(name, number, self._count)))


def _entry_of(storage: Storage, beginning: Beginning) -> Entry:
    """The part that goes with the shared state. Raises CheckpointError when there is none."""
    for entry in reading.survey(storage):
        is_its = (entry.round, stamp_of(entry.name)) == (beginning.round, beginning.stamp)
        if is_its and entry.manifest is not None:
            return entry
    raise CheckpointError(f"{storage.url} has nothing whole of round {beginning.round}")
