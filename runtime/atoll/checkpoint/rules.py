"""Decides when checkpoints are due, and names them and their files. Pure functions.

A part of a checkpoint is called `round-0000000120-5d0c7a1b9e3f2a441f3c9a2e`: its round, and a token
whose last 8 digits its writer draws anew for every attempt. Two writers never share a name, so they
cannot harm each other.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

FILE_BYTES = 32 << 20
"""The most that a file holds, unless one tensor is larger. It bounds the memory that writing
takes."""

_NAME = re.compile(r"round-(\d{10,19})-([0-9a-f]{8,32})")
_FILE = re.compile(r"[a-z][a-z0-9_]{0,63}-\d{5,9}\.safetensors(\.atz)?")


@dataclass(frozen=True, slots=True, kw_only=True)
class Known:
    """A part that is there. `created_s`: Unix time, by its writer. `sound`: its manifest can
    be read; one that cannot is not known to be of use to anybody."""

    name: str
    round: int
    created_s: float
    sound: bool = True


def name_of(round_: int, token: str) -> str:
    """The name of a part; `token`: 8 to 32 hex digits."""
    return f"round-{round_:010d}-{token}"


def round_of(name: str) -> int | None:
    """The round in a part's name; None when it is not the name of one."""
    match = _NAME.fullmatch(name)
    return int(match[1]) if match else None


def file_of(group: str, number: int) -> str:
    """The name of file `number` of a group of tensors."""
    return f"{group}-{number:05d}.safetensors"


def is_file_name(name: str) -> bool:
    """Whether a manifest may name a file so: never a path."""
    return _FILE.fullmatch(name) is not None


def is_due(round_: int, every: int) -> bool:
    """Whether the end of this round calls for a checkpoint."""
    return round_ > 0 and round_ % every == 0


def newest_first(known: Iterable[Known]) -> list[Known]:
    """Sorts by round, then by time of writing, because a restart may write a round again."""
    return sorted(known, key=lambda one: (one.round, one.created_s, one.name), reverse=True)


def divided(sizes: Mapping[str, int]) -> list[list[str]]:
    """Splits named tensors (bytes of each) into the files of a group, in their order."""
    found: list[list[str]] = []
    room = 0
    for name, nbytes in sizes.items():
        if not found or nbytes > room:
            found.append([])
            room = FILE_BYTES
        found[-1].append(name)
        room -= nbytes
    return found
