"""One part of a job's checkpoints, as the process that holds it sees them: it writes its own part,
and begins from a checkpoint of which all can read theirs. docs/checkpoints.md.

An island of one process has the only part, number 0 of 1. Thread: `restore` is the user's; what
writes is the checkpoint thread's.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from atoll.checkpoint import parts as rules
from atoll.checkpoint import read as reading
from atoll.checkpoint.compression import Mode, Pace
from atoll.checkpoint.folders import below, folder_of, owner_of, shard_of, worker_of
from atoll.checkpoint.manifest import Manifest, Part
from atoll.checkpoint.read import Damaged, Entry, Targets
from atoll.checkpoint.rules import Known, round_of
from atoll.checkpoint.storage import Storage, open_storage
from atoll.checkpoint.write import Origin, Snapshot, Written, write
from atoll.errors import CheckpointError, ConfigError

logger = logging.getLogger(__name__)

Begin = Callable[[dict[str, Any]], Targets]


class Gatherer(Protocol):
    """Lets the holders of all parts tell each other what they found."""

    def gather(self, produce: Callable[[], Any]) -> list[Any]:
        """Returns every holder's JSON value, by part. All holders must call it equally often."""


class Alone:
    """The `Gatherer` of the only holder."""

    def gather(self, produce: Callable[[], Any]) -> list[Any]:
        return [produce()]


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """The name and manifest of the restored part. `damaged` lists (name, problem) for each
    checkpoint that was skipped."""

    name: str
    manifest: Manifest
    damaged: tuple[tuple[str, str], ...]


class PartStore:
    """Writes and reads part `number` of `count` of the shared state."""

    is_counted = True

    def __init__(
        self, url: str, number: int = 0, count: int = 1, *, compress: Mode = "never"
    ) -> None:
        """`url` holds all the job's checkpoints; `compress` applies to their files. Raises
        ConfigError."""
        self.job_url = url
        self.number, self.count = number, count
        self._root = open_storage(url)
        self._storages = [open_storage(below(url, folder_of(n, count))) for n in range(count)]
        self.storage = self._storages[number]
        """Holds this part's versions."""
        self.pace = Pace(mode=compress)
        """Tracks the speed of writing, which decides whether to compress."""
        self.line = ""
        """The line of checkpoints that `restore` has begun."""
        self.floor: int | None = None
        """A round of which a whole checkpoint stays, and all newer ones: other islands need it."""

    # --- writing ----------------------------------------------------------------------------------

    @property
    def url(self) -> str:
        """Names the location of this part's versions in messages."""
        return self.storage.url

    @property
    def what(self) -> str:
        """Names what is written, for messages."""
        return (
            "checkpoint"
            if self.count == 1
            else f"checkpoint, part {self.number + 1} of {self.count},"
        )

    def write(self, snapshot: Snapshot, origin: Origin, *, epoch: int, line: str) -> Written:
        """Writes this part of a round's checkpoint. Raises OSError; nothing remains then."""
        whole = max((version.round for version in self.whole()), default=0)
        part = Part(shard=self.number, shards=self.count, line=line, whole=whole)
        return write(self.storage, snapshot, origin, epoch=epoch, part=part, pace=self.pace)

    def is_news(self, written: Written) -> bool:
        """Whether all other parts are there, too. At least the last of several concurrent writers
        sees that. Raises OSError."""
        return any(written.name in version.names for version in self.whole())

    def whole(self) -> list[rules.Version]:
        """The checkpoints of which all parts are there, newest first, by their names alone."""
        listed = [
            [Known(name=name, round=round_of(name) or 0, created_s=0.0) for name in storage.names()]
            for storage in self._storages
        ]
        return rules.versions(listed)

    def retire(self, written: Written, keep: int) -> list[str]:
        """Deletes those versions of this part that no whole checkpoint needs, down to the newest
        `keep`, and what former islands left of the same age; returns the names of the former.

        Raises OSError when the one just written cannot be read back. Nothing is deleted then, but
        for that one if there are other parts: their holders are not to count on it.
        """
        problem = problem_with(self.storage, written)
        if problem is not None:
            there = self.storage.names()
            if written.name not in there and any(name > written.name for name in there):
                logger.info("%s was deleted by a writer that is ahead", written.name)
                return []
            if self.count > 1:
                delete(self.storage, [written.name])
            raise OSError(problem)
        assert written.manifest.part is not None  # `write` made it
        line = written.manifest.part.line
        entries = reading.survey(self.storage)
        names = [storage.names() for storage in self._storages]
        bad = {entry.name for entry in entries if entry.manifest is None}
        names[self.number] = [name for name in names[self.number] if name not in bad]
        needed = rules.needed(
            names,
            number=self.number,
            keep=keep,
            sure=written.name,
            line=[entry.name for entry in entries if _line_of(entry) == line],
            floor=self.floor,
        )
        if needed is None:
            return []
        gone = needed.expendable([*names[self.number], *bad])
        delete(self.storage, gone)
        self.storage.clean()
        if self.number == 0 and self.count > 1:  # a single part lies in no folder
            delete(self._root, needed.expendable(self._root.names()))
        for folder in self._root.folders():
            if self._looks_after(folder):
                storage = open_storage(below(self.job_url, folder))
                delete(storage, needed.expendable(storage.names()))
        return gone

    def _looks_after(self, folder: str) -> bool:
        """Whether old parts there are this holder's to delete: those of islands with this part's
        number, which may have left, and of checkpoints of another number of parts."""
        own, place, worker = owner_of(folder), shard_of(folder), worker_of(folder)
        if own is not None:
            return own[1:] == (self.number, self.count)
        if place is not None:
            number, count = place
            return count != self.count and number % self.count == self.number
        return worker is not None and worker % self.count == self.number

    # --- reading ----------------------------------------------------------------------------------

    def restore(
        self,
        *,
        job: str,
        newer_than: int,
        begin: Begin,
        on_damaged: Callable[[str, str], None],
        gatherer: Gatherer | None = None,
    ) -> Restored | None:
        """Copies this part of the newest checkpoint that all can read into the targets that `begin`
        gives for its values. None: there is none after round `newer_than`.

        All holders call it, and return the same round, or raise. gatherer: theirs; None: there is
        one. `on_damaged(name, problem)` hears of each part that is passed over. Sets `line`.
        Raises ConfigError when another job wrote here, or islands of another number of processes;
        CheckpointError when nothing can be read or no checkpoint is whole; and what `begin` raises.
        """
        gatherer = gatherer or Alone()
        entries: dict[str, Entry] = {}

        def found() -> dict[str, Any]:
            entries.update((entry.name, entry) for entry in self._survey(job))
            return _as_json(list(entries.values()), newer_than)

        told = gatherer.gather(found)
        self.line = rules.line_of(each["token"] for each in told)
        listings = [_listing(each) for each in told]
        choice = rules.choose(listings)
        if choice.problem:
            raise CheckpointError(
                f"{self._root.url}: {choice.problem}; bring it back from a backup, or name another "
                "URL to begin anew"
            )
        newest = choice.versions[0].round if choice.versions else newer_than
        for round_, missing in rules.torn([listing.parts for listing in listings]):
            if round_ > newest:
                lacking = ", ".join(map(str, missing))
                logger.warning("round %d: no part of shard %s; passed over", round_, lacking)
        damaged: list[tuple[str, str]] = []
        for version in choice.versions:
            entry = entries[version.names[self.number]]
            problems = gatherer.gather(partial(self._problem, entry, begin))
            wrong = [(number, problem) for number, problem in enumerate(problems) if problem]
            if not wrong:
                assert entry.manifest is not None  # it was loaded
                return Restored(name=entry.name, manifest=entry.manifest, damaged=tuple(damaged))
            number, problem = wrong[0]
            damaged.append((version.names[number], problem))
            if problems[self.number]:
                on_damaged(entry.name, problems[self.number])
            else:
                text = "round %d: the part of shard %d is damaged (%s); taking the one before"
                logger.error(text, version.round, number, problem)
        if not damaged or choice.may_keep:
            return None
        raise CheckpointError(
            f"{self._root.url}: none of the {len(damaged)} checkpoints is whole (the newest, "
            f"{damaged[0][0]}: {damaged[0][1]}); bring one back from a backup, or name another "
            "URL to begin anew"
        )

    def _survey(self, job: str) -> list[Entry]:
        self._require_count()
        entries = reading.listed(self.storage, lambda: reading.survey(self.storage))
        reading.require_job(self.storage, entries, job)
        return [self._own(entry) for entry in entries]

    def _require_count(self) -> None:
        """Raises ConfigError when islands of another number of processes wrote here."""
        places = map(shard_of, reading.listed(self._root, self._root.folders))
        others = {place[1] for place in places if place is not None} - {self.count}
        if self.count > 1 and reading.listed(self._root, self._root.names):
            others.add(1)
        for other in sorted(others):
            raise ConfigError(
                f"{self._root.url} holds checkpoints of islands of {_processes(other)}, those of "
                f"this job have {_processes(self.count)}; start it with --nproc-per-node {other}, "
                "or name another checkpoint_url to begin anew; smaller islands go on from them "
                f"with ATOLL_SHARD_GROUPS={other}"
            )

    def _own(self, entry: Entry) -> Entry:
        """A folder that was copied under another's name is damage."""
        part = entry.manifest.part if entry.manifest is not None else None
        if entry.manifest is None or (part is None and self.count == 1):
            return entry
        if part is not None and (part.shard, part.shards) == (self.number, self.count):
            return entry
        whose = "of no shard" if part is None else f"of shard {part.shard} of {part.shards}"
        return Entry(name=entry.name, manifest=None, problem=f"the manifest is {whose}")

    def _problem(self, entry: Entry, begin: Begin) -> str:
        """Loads a part, and returns what is wrong with it, or ""."""
        try:
            reading.load(self.storage, entry, begin)
        except Damaged as error:
            return str(error)
        return ""


def problem_with(storage: Storage, written: Written) -> str | None:
    """Why the part just written cannot be read back; None: it can."""
    problem = reading.problem_of(
        storage, written.name, written.manifest, digests=storage.reads_are_cheap
    )
    return problem and f"{written.name}, just written, cannot be read back: {problem}"


def delete(storage: Storage, names: Sequence[str]) -> None:
    """Deletes these parts. Raises OSError."""
    for name in names:
        try:
            storage.delete(name)
        except FileNotFoundError:
            logger.info("%s was deleted by somebody else", name)


def _processes(number: int) -> str:
    return "1 process" if number == 1 else f"{number} processes"


def _as_json(entries: list[Entry], held: int) -> dict[str, Any]:
    parts = [entry.manifest.part for entry in entries if entry.manifest is not None]
    return {
        "token": secrets.token_hex(8),
        "held": held,
        "whole": max((part.whole for part in parts if part is not None), default=0),
        "parts": [
            [entry.name, entry.known.created_s, entry.manifest is not None] for entry in entries
        ],
    }


def _listing(told: dict[str, Any]) -> rules.Listing:
    return rules.Listing(
        held=told["held"],
        whole=told["whole"],
        parts=tuple(
            Known(name=name, round=round_of(name) or 0, created_s=created_s, sound=sound)
            for name, created_s, sound in told["parts"]
        ),
    )


def _line_of(entry: Entry) -> str | None:
    part = None if entry.manifest is None else entry.manifest.part
    return None if part is None else part.line
