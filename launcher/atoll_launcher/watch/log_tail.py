"""Reads the end of a process's log file."""

from __future__ import annotations

from pathlib import Path

from atoll.system import rotation

TAIL_BYTES = 4 << 20
"""Only this much of a log's end is read."""


def last_lines(path: Path, count: int) -> list[str]:
    """Returns the last `count` complete lines of a file, or no lines if it cannot be read."""
    try:
        data = rotation.tail(path, TAIL_BYTES)
    except OSError:
        return []
    whole = data[: data.rfind(b"\n") + 1]
    return [line.decode("utf-8", errors="replace") for line in whole.splitlines()[-count:]]
