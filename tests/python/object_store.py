"""Runs moto's S3 server on loopback, in a separate process."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import patience
from ports import free_port

DEADLINE_S = 60.0

# Without keys the driver would query the cloud's metadata service.
SETTINGS = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@contextlib.contextmanager
def object_store() -> Iterator[dict[str, str]]:
    """Yields environment variables that direct s3:// URLs to the server."""
    port = free_port()
    environment = SETTINGS | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}"}
    server = subprocess.Popen(
        [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)],
        env=os.environ | environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        deadline = patience.clock() + DEADLINE_S
        while not _answers(environment["AWS_ENDPOINT_URL"]):
            assert server.poll() is None, "the server has ended"
            assert patience.clock() < deadline, "the server does not answer"
            time.sleep(0.05)
        yield environment
    finally:
        server.terminate()
        server.wait(20)


def _answers(url: str) -> bool:
    try:
        with urlopen(url, timeout=5):
            return True
    except HTTPError:
        return True
    except (URLError, OSError):
        return False
