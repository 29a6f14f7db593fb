"""Reads when a process started, which tells it from a later one with the same id."""

from __future__ import annotations

from pathlib import Path


def start_of(pid: int) -> int | None:
    """Returns the clock ticks since boot (proc(5), field 22), or None if the process has ended."""
    try:
        state, *fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    return None if state == b"Z" else int(fields[18])
