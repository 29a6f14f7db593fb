"""A memory-mapped log of commit times that can be read at any time, even after a SIGKILL.

One process writes and any number read. It needs only NumPy, so it works in every library's
environment.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

CAPACITY = 1 << 16


class Records:
    """A ring buffer of commits: the monotonic time, and the number of replicas that took part."""

    def __init__(self, path: Path) -> None:
        size = (4 + CAPACITY * 2) * 8
        if not path.exists() or path.stat().st_size != size:
            path.write_bytes(bytes(size))
        self._header = np.memmap(path, dtype=np.float64, mode="r+", shape=(4,))
        self._rows = np.memmap(path, dtype=np.float64, mode="r+", offset=32, shape=(CAPACITY, 2))

    def begin(self, when_s: float) -> None:
        self._header[0] = when_s

    def add(self, when_s: float, replicas: int) -> None:
        count = int(self._header[1])
        self._rows[count % CAPACITY] = (when_s, replicas)
        self._header[1] = count + 1

    @property
    def began_s(self) -> float:
        """The time at which the replica began to join."""
        return float(self._header[0])

    def fetched(self, seconds: float) -> None:
        self._header[3] = seconds

    @property
    def fetch_s(self) -> float:
        """The time that fetching the state took."""
        return float(self._header[3])

    def stop(self, when_s: float) -> None:
        self._header[2] = when_s

    @property
    def stopped_s(self) -> float:
        """The time at which the replica stopped itself on request; 0 if it has not."""
        return float(self._header[2])

    @property
    def replicas(self) -> int:
        """The number of replicas in the newest commit; 0 if there was none."""
        count = int(self._header[1])
        return int(self._rows[(count - 1) % CAPACITY, 1]) if count else 0

    def newest(self, limit: int = CAPACITY // 2) -> np.ndarray:
        """Returns up to `limit` of the latest (time, replicas) rows, oldest first."""
        count = int(self._header[1])
        rows = np.arange(max(0, count - limit), count) % CAPACITY
        return np.array(self._rows[rows])
