"""Files at a URL of fsspec: object stores and web servers.

Ranges are asked for, again and again while the store fails, and kept in the machine's cache, so
that its processes fetch each one once.
"""

from __future__ import annotations

import glob
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from atoll.errors import DataError, MisuseError
from atoll.streams.blocks import BLOCK_BYTES
from atoll.streams.disk_cache import DiskCache
from atoll.streams.files import SUFFIXES, DataFile, named, nothing_fits
from atoll.streams.per_process import PerProcess

logger = logging.getLogger(__name__)
T = TypeVar("T")

PATIENCE_S = 600.0
"""The time for which a store may fail before the island gives up. The others wait for it, or go on
without it when their patience is over (`op_timeout_s`, half an hour)."""

_REQUEST_S = 60.0
"""A request is repeated after this time for each `BLOCK_BYTES` that it asks for."""

_PAUSES_S = (0.1, 0.3, 1.0, 3.0, 10.0)
"""The pauses between attempts. The last one repeats."""

_FINAL = (FileNotFoundError, PermissionError, IsADirectoryError)
"""These errors are not retried, unless a connection error has caused them."""

_VERSIONS = ("ETag", "etag", "generation", "content_md5", "md5Hash", "mtime")
"""The keys under which drivers report a file's version."""


class RemoteFiles:
    """Implements `Files` with range requests."""

    rows_are_cheap = False

    def __init__(
        self,
        urls: Sequence[str],
        *,
        cache: DiskCache,
        options: Mapping[str, Any],
        pause: Callable[[float], object] = time.sleep,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        """Raises MisuseError when fsspec or the driver is missing, or when a URL fits nothing."""
        self._url, self._options, self._cache = urls[0], dict(options), cache
        self._pause, self._now = pause, now
        self._driver = PerProcess(self._make_driver)
        self.found = named(each for url in urls for each in self._find(url))

    def read(self, file: DataFile, offset: int, out: memoryview) -> None:
        begin, end = offset, offset + len(out)
        key = f"{self.url(file)} {file.size} {file.version} {begin}-{end}"
        if self._cache.read(key, out):
            return
        with self._cache.alone(key, patience_s=2 * _REQUEST_S):
            if not self._cache.read(key, out):
                out[:] = self.fetch(file, begin, end)
                self.check(file)  # what was sent before is then of the same file
                self._cache.write(key, out)

    def read_at_once(self, file: DataFile, offset: int, out: memoryview) -> bool:
        return False

    def fetch(self, file: DataFile, begin: int, end: int) -> bytes:
        fs = self._driver()
        data = self._persist(file, lambda: _range(fs, file.path, begin, end))
        if len(data) != end - begin:
            raise DataError(
                f"{self.url(file)}: the store sent {len(data):,} bytes when it was asked for "
                f"{end - begin:,}; it must serve ranges, and the file must not change"
            )
        return data

    def check(self, file: DataFile) -> None:
        fs = self._driver()
        info = self._persist(file, lambda: fs.info(file.path))
        if (int(info["size"]), _version(info)) != (file.size, file.version):
            raise DataError(
                f"{self.url(file)}: has changed since this process began (it has "
                f"{int(info['size']):,} bytes, and had {file.size:,}); a job's files must not"
            )

    def url(self, file: DataFile) -> str:
        return str(self._driver().unstrip_protocol(file.path))

    def _make_driver(self) -> Any:
        """Raises MisuseError."""
        try:
            from fsspec.core import url_to_fs
        except ImportError:
            raise MisuseError(
                f"{self._url}: URLs need fsspec; install it with: pip install 'atoll[remote]'"
            ) from None
        try:
            # A cached listing must not hide that a file has changed.
            fs, _ = url_to_fs(self._url, use_listings_cache=False, **self._options)
        except (ImportError, ValueError, TypeError) as error:
            raise MisuseError(f"{self._url}: {error}") from None
        return fs

    def _find(self, url: str) -> Iterable[tuple[str, int, str]]:
        """Path, size and version of the files that a URL stands for. Raises MisuseError."""
        fs = self._driver()
        path = fs._strip_protocol(url)
        try:
            if glob.has_magic(url.replace("?", "")):
                found = fs.glob(path, detail=True)
            else:
                info = fs.info(path)
                found = {path: info}
                if info["type"] == "directory":
                    every = fs.find(path, detail=True)
                    found = {name: each for name, each in every.items() if name.endswith(SUFFIXES)}
        except FileNotFoundError as error:
            # Some drivers say so of a server that does not answer.
            why = error.__cause__
            raise nothing_fits(url, _reason(why) if isinstance(why, Exception) else "") from None
        except Exception as error:
            raise DataError(f"{url}: {_reason(error)}") from error
        files = [(name, info) for name, info in found.items() if info["type"] == "file"]
        if not files:
            raise nothing_fits(url)
        return [self._listed(fs, name, info) for name, info in files]

    def _listed(self, fs: Any, path: str, info: Mapping[str, Any]) -> tuple[str, int, str]:
        """Path, size and version of a file in a listing. Raises MisuseError."""
        if info.get("size") is None:  # a page of links
            info = fs.info(path)
        if info.get("size") is None:
            raise MisuseError(f"{path}: the server does not say how long it is")
        return path, int(info["size"]), _version(info)

    def _persist(self, file: DataFile, call: Callable[[], T]) -> T:
        """Calls until it works. Raises DataError when it never will, or not in `PATIENCE_S`."""
        end, attempt = self._now() + PATIENCE_S, 0
        while True:
            try:
                return call()
            except DataError:
                raise
            except Exception as error:
                reason = _reason(error)
                if isinstance(error, _FINAL) and not isinstance(error.__cause__, OSError):
                    raise DataError(f"{self.url(file)}: {reason}") from error
                if self._now() >= end:
                    raise DataError(
                        f"{self.url(file)}: {reason}; tried for {PATIENCE_S:.0f} s"
                    ) from error
            pause = _PAUSES_S[min(attempt, len(_PAUSES_S) - 1)]
            attempt += 1
            logger.warning("%s: %s; trying again in %g s", self.url(file), reason, pause)
            self._pause(pause)


def _range(fs: Any, path: str, begin: int, end: int) -> bytes:
    """One request; drivers that are not asynchronous know no deadline."""
    deadline_s = _REQUEST_S * max(1.0, (end - begin) / BLOCK_BYTES)
    deadline = {"timeout": deadline_s} if getattr(fs, "async_impl", False) else {}
    return bytes(fs.cat_file(path, start=begin, end=end, **deadline))


def _version(info: Mapping[str, Any]) -> str:
    return next((str(info[name]) for name in _VERSIONS if info.get(name)), "")


def _reason(error: Exception) -> str:
    """The first line of what a driver raised."""
    text = str(error).strip().partition("\n")[0]
    return text or type(error).__name__
