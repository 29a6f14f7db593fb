"""Conditional writes, with MinIO as the server and s3fs as the driver."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from concurrent.futures import ThreadPoolExecutor

import pytest

from atoll.control.succession.bucket import BucketObject
from testbed.servers.object_store import running_server

pytestmark = [pytest.mark.full, pytest.mark.processes]


@pytest.fixture(scope="module", autouse=True)
def server():
    with running_server("runs") as started, pytest.MonkeyPatch.context() as patched:
        for name, value in started.environment.items():
            patched.setenv(name, value)
        yield started


def test_only_the_present_version_is_replaced():
    one = BucketObject("s3://runs/versions")
    assert one.read() == ("", b"")
    first = one.write(b"first", over="")
    second = one.write(b"second", over=first)
    for wrong in ("", first):
        with pytest.raises(OSError, match=r"."):
            one.write(b"third", over=wrong)
    assert one.read() == (second, b"second")


def test_a_dropped_object_leaves_no_task_in_the_running_loop():
    """Its error would end the launcher."""

    async def tasks_after_a_read():
        BucketObject("s3://runs/dropped").read()
        gc.collect()
        return asyncio.all_tasks() - {asyncio.current_task()}

    assert not asyncio.run(tasks_after_a_read())


def test_one_of_several_writers_over_a_version_wins():
    def write(number, over):
        with contextlib.suppress(OSError):
            return writers[number].write(f"{number} over {over}".encode(), over=over)

    writers = [BucketObject("s3://runs/race") for _ in range(4)]
    version = ""
    with ThreadPoolExecutor(len(writers)) as pool:
        for _ in range(10):
            (version,) = filter(None, pool.map(write, range(4), [version] * 4))
            assert writers[0].version() == version
