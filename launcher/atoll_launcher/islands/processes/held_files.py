"""Keeps anonymous files open, so that their memory outlives the islands' processes.

A restarted process finds its predecessor's copy of the shared state in such a file
(`atoll.transport.state.held_memory`), and fetches only the parts that have changed.
"""

from __future__ import annotations

import os

from atoll.system.system_calls import memfd_create


class HeldFiles:
    """Holds one file for each process label until the launcher ends."""

    def __init__(self) -> None:
        self._files: dict[str, int] = {}

    def variables(self, label: str) -> dict[str, str]:
        """Returns the variable that names a process's file."""
        if label not in self._files:
            self._files[label] = memfd_create(f"atoll-{label}")
        return {"ATOLL_HELD_STATE": f"/proc/{os.getpid()}/fd/{self._files[label]}"}
