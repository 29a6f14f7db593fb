"""Pieces of remote and decoded files on this machine's disk, for all processes of all jobs there.

    <folder>/<name>        one piece: its bytes, then 8 bytes of checksum
    <folder>/.new-<any>    a piece being written; its writer holds a lock on it
    <folder>/.lock-<n>     the holder of lock n fetches; others wait for the piece

A piece appears by a rename, so it is whole or not there; after a power cut the checksum tells. A
process that is killed gives its locks back, and whoever tidies up next removes what it was writing.

Thread: any.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import logging
import os
import time
from collections.abc import Iterator
from pathlib import Path

import xxhash

logger = logging.getLogger(__name__)

_LOCKS = 1024
"""The number of lock files. Two pieces that share one are fetched one after the other."""

_LOOK_S = 0.01
"""The interval at which a process checks whether another one has fetched a piece."""

_SUM_BYTES = 8


class DiskCache:
    """A folder of pieces, of `limit_bytes` at most; those used longest ago go first."""

    def __init__(self, folder: Path, limit_bytes: int) -> None:
        """The folder is made when it is first written to."""
        self._folder = folder
        self.limit_bytes = limit_bytes
        # Several processes write before one tidies up: together they stay within the limit.
        self._patience = limit_bytes // 64
        self._written = self._patience
        self._told = False

    def read(self, key: str, out: memoryview) -> bool:
        """Fills `out` with the piece of this key; False: it is not there."""
        path = self._folder / _name(key)
        sum_ = bytearray(_SUM_BYTES)
        try:
            with path.open("rb", buffering=0) as file:
                got = os.preadv(file.fileno(), [out, sum_], 0)
                if got == len(out) + _SUM_BYTES and xxhash.xxh3_64_digest(out) == sum_:
                    os.utime(file.fileno())
                    return True
            path.unlink(missing_ok=True)  # damaged
        except FileNotFoundError:
            pass
        except OSError as error:
            logger.warning("%s: %s; fetched anew", path, error.strerror)
        return False

    def write(self, key: str, data: memoryview) -> None:
        """Stores a piece. A failure to write is logged once and otherwise ignored."""
        name = _name(key)
        new = self._folder / f".new-{os.urandom(8).hex()}"
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._tidy(len(data))
            with new.open("wb", buffering=0) as file:
                _locked(file.fileno())
                for part in (data, memoryview(xxhash.xxh3_64_digest(data))):
                    while part:
                        part = part[file.write(part) or 0 :]
                with contextlib.suppress(FileNotFoundError):  # tidied away before it was locked
                    new.rename(self._folder / name)
        except OSError as error:
            with contextlib.suppress(OSError):
                new.unlink(missing_ok=True)
            if not self._told:
                self._told = True
                logger.warning(
                    "%s: %s; this process fetches without a cache", self._folder, error.strerror
                )

    @contextlib.contextmanager
    def alone(self, key: str, patience_s: float) -> Iterator[None]:
        """Waits until no other thread of any process is in here with this key.

        After `patience_s` it waits no longer: that process may be stopped, and to fetch a piece
        twice does no harm.
        """
        number = int.from_bytes(hashlib.sha256(key.encode()).digest()[:4], "little") % _LOCKS
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            file = (self._folder / f".lock-{number}").open("wb")
        except OSError:
            yield  # `write` says what is wrong with the folder
            return
        with file:
            end = time.monotonic() + patience_s
            while not _locked(file.fileno()) and time.monotonic() < end:
                time.sleep(_LOOK_S)
            yield

    def _tidy(self, more: int) -> None:
        """Makes room, now and then: removes what was used longest ago, and what was left behind."""
        self._written += more
        if self._written < self._patience:
            return
        self._written = 0
        pieces = []
        for entry in os.scandir(self._folder):
            if entry.name.startswith(".new-"):
                _remove_if_left(Path(entry.path))
            elif not entry.name.startswith("."):
                with contextlib.suppress(FileNotFoundError):
                    stat = entry.stat()
                    pieces.append((stat.st_mtime_ns, stat.st_size, entry.path))
        total = sum(size for _, size, _ in pieces)
        for _, size, path in sorted(pieces):
            if total <= self.limit_bytes - self.limit_bytes // 8:
                break
            Path(path).unlink(missing_ok=True)
            total -= size


def _name(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:32]


def _locked(fd: int) -> bool:
    """Tries to take the lock. Where there are no locks, processes may fetch a piece twice."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # NFS without a lock service, or Lustre without the option flock
        pass
    return True


def _remove_if_left(path: Path) -> None:
    """Removes a piece that is not whole, unless its writer lives."""
    # NFS gives an exclusive lock only for a file that is open for writing.
    with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
        if _locked(file.fileno()):
            path.unlink(missing_ok=True)
