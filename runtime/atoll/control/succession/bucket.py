"""One object in a bucket that is replaced only on a condition, through fsspec's drivers.

    store        a version is     a write's condition
    S3, R2       the ETag         If-Match, or If-None-Match: * for a new object
    GCS          the generation   ifGenerationMatch, which is 0 for a new object
    Azure        the ETag         If-Match, or no overwriting

GCS and R2 take about one write a second to one name, and refuse more for the moment.

Thread: any. The calls block, for `CALL_S` at most, and raise only OSError.
"""

from __future__ import annotations

import functools
from typing import Any

from atoll.system.remote_errors import only_os_errors

NAME = ".coordinator"
CALL_S = 10.0
_VERSION_KEYS = {
    **dict.fromkeys(("s3", "s3a"), "ETag"),
    **dict.fromkeys(("gs", "gcs"), "generation"),
    **dict.fromkeys(("az", "abfs", "abfss"), "etag"),
}


def is_bucket(url: str) -> bool:
    """Returns whether a checkpoint location is in a store with conditional writes."""
    scheme, separator, _ = url.partition("://")
    return bool(separator) and scheme in _VERSION_KEYS


class BucketObject:
    """The object `NAME` beside the checkpoints at `url`. A missing one has the version ""."""

    def __init__(self, url: str) -> None:
        self._url = f"{url.rstrip('/')}/{NAME}"
        self._version_key = _VERSION_KEYS[url.partition("://")[0]]

    @functools.cached_property
    def _fs(self) -> Any:
        from fsspec.core import url_to_fs

        # fsspec's cache must keep the driver. A collected one of s3fs closes its connections in
        # whatever event loop is running, and fails there.
        return url_to_fs(self._url, use_listings_cache=False)[0]

    def version(self) -> str:
        try:
            with only_os_errors():
                return str(self._fs.info(self._url, timeout=CALL_S)[self._version_key])
        except FileNotFoundError:
            return ""

    def read(self) -> tuple[str, bytes]:
        """Returns a version and the contents. These may be newer, and a write then fails."""
        version = self.version()
        with only_os_errors():
            return version, bytes(self._fs.cat_file(self._url, timeout=CALL_S)) if version else b""

    def write(self, data: bytes, *, over: str) -> str | None:
        """Replaces the version `over`, and returns the new one if the driver tells it, as gcsfs
        does not. After an error it may have written all the same."""
        with only_os_errors():
            reply = self._fs.pipe_file(self._url, data, timeout=CALL_S, **self._condition(over))
        return reply.get(self._version_key) if isinstance(reply, dict) else None

    def _condition(self, version: str) -> dict[str, Any]:
        if not version:
            return {"mode": "create"}
        if self._version_key == "ETag":
            return {"IfMatch": version}
        if self._version_key == "generation":
            return {"if_generation_match": int(version)}
        from azure.core import MatchConditions

        return {"etag": version, "match_condition": MatchConditions.IfNotModified}
