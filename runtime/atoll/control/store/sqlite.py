"""A store in one SQLite file, which holds the latest snapshot in a single row."""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from functools import partial
from pathlib import Path

from atoll.control.membership.events import CoordinatorSnapshot
from atoll.control.store import StoreUnavailable
from atoll.control.store.encode import from_json, to_json
from atoll.control.store.memory import MemoryStore
from atoll.errors import ConfigError
from atoll.system.tasks import off_loop

APPLICATION_ID = 0x41544F4C  # "ATOL", in the header of the file
FORMAT = 1
PRIVATE = 0o600
"""The files' mode, because a snapshot holds the job's secret."""
LOCK_WAIT_S = 1.0
"""A predecessor that is being killed gets this long to release the file."""


class SqliteStore(MemoryStore):
    """Implements `Store` for a single coordinator that survives restarts.

    No epoch may be issued twice. The store therefore locks the file against other processes while
    it is open, and `save` returns only when the snapshot is on disk. The kernel releases the lock
    when the process dies. Writes leave the loop, since a disk that takes a checkpoint may hold them
    for longer than peers wait for the answer to a ping.
    """

    def __init__(self, path: Path) -> None:
        """Opens or creates the file. Raises ConfigError if it cannot be opened, is not an atoll
        store, or is in use by another coordinator."""
        super().__init__()
        self.where = f"sqlite:{path}"
        self._path = path
        self._writing = threading.Lock()
        try:
            with contextlib.suppress(OSError):  # It exists, or SQLite will say what is wrong.
                if str(path) != ":memory:":
                    path.touch(mode=PRIVATE, exist_ok=False)
            self._connection = sqlite3.connect(
                path, isolation_level=None, timeout=LOCK_WAIT_S, check_same_thread=False
            )
            self._prepare()
        except sqlite3.Error as error:
            if error.sqlite_errorcode & 0xFF == sqlite3.SQLITE_BUSY:
                raise ConfigError(
                    f"{path}: another coordinator has it open; end that one, or name another file"
                ) from error
            raise ConfigError(f"{path}: cannot be used as a store: {error}") from error

    async def lead(self, address: str) -> CoordinatorSnapshot | None:
        self._address = address
        return self.load()

    async def keep(self, history: str) -> None:
        with contextlib.suppress(sqlite3.Error):  # for example, a full disk
            await off_loop(partial(self._put, "history", "text", history))

    async def kept(self) -> str:
        try:
            row = self._connection.execute("SELECT text FROM history").fetchone()
        except sqlite3.Error:
            return ""
        return "" if row is None else str(row[0])

    def load(self) -> CoordinatorSnapshot | None:
        """Returns the last snapshot, or None. Raises ConfigError if it cannot be read."""
        try:
            row = self._connection.execute("SELECT state FROM coordinator").fetchone()
            return None if row is None else from_json(row[0])
        except (sqlite3.Error, ValueError) as error:
            raise ConfigError(
                f"{self._path}: corrupt ({error}); restore it, or name another file"
            ) from error

    async def save(self, snapshot: CoordinatorSnapshot) -> None:
        try:
            await off_loop(partial(self._put, "coordinator", "state", to_json(snapshot)))
        except sqlite3.Error as error:
            raise StoreUnavailable(f"{self._path} cannot be written: {error}") from error

    async def close(self) -> None:
        with self._writing:
            self._connection.close()

    def _put(self, table: str, column: str, text: str) -> None:
        statement = f"REPLACE INTO {table} (one, {column}) VALUES (1, ?)"
        with self._writing:
            self._connection.execute(statement, (text,))

    def _prepare(self) -> None:
        execute = self._connection.execute
        (application,) = execute("PRAGMA application_id").fetchone()
        (tables,) = execute("SELECT count(*) FROM sqlite_master").fetchone()
        (version,) = execute("PRAGMA user_version").fetchone()
        if application != APPLICATION_ID and tables:
            self._connection.close()
            raise ConfigError(
                f"{self._path}: this database is not a store of atoll; name another file"
            )
        if application == APPLICATION_ID and version != FORMAT:
            self._connection.close()
            raise ConfigError(
                f"{self._path}: written in format {version}, this release reads {FORMAT}; "
                "name another file or use the release that wrote it"
            )
        for suffix in ("", "-wal", "-shm"):  # SQLite gives new ones the mode of the database.
            with contextlib.suppress(OSError):
                Path(f"{self._path.resolve()}{suffix}").chmod(PRIVATE)
        # Must precede journal_mode. The first write takes the lock, which is held until close.
        execute("PRAGMA locking_mode = EXCLUSIVE")
        execute("PRAGMA journal_mode = WAL")
        execute("PRAGMA synchronous = FULL")
        execute("BEGIN IMMEDIATE")
        execute(f"PRAGMA application_id = {APPLICATION_ID}")
        execute(f"PRAGMA user_version = {FORMAT}")
        for table, column in (("coordinator", "state"), ("history", "text")):
            execute(
                f"CREATE TABLE IF NOT EXISTS {table} "
                f"(one INTEGER PRIMARY KEY CHECK (one = 1), {column} TEXT NOT NULL)"
            )
        execute("COMMIT")
