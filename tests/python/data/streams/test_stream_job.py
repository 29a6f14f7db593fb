"""Islands that read an object store use every sequence once, also when they are killed."""

import pytest
from stream_job import stream

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


@pytest.fixture(autouse=True)
def small_blocks():
    """Disables conftest's fixture, because the islands use the default block size."""


@pytest.mark.full
def test_kills_lose_and_repeat_no_sequence(tmp_path):
    slowly = ["--step-s", "0.05", "--hurry"]  # so that killed islands have time to rejoin
    outcome = stream(tmp_path, megabytes=60, kills=2, seed=1, worker=slowly)
    assert outcome.problems == [], (tmp_path / "launcher.log").read_text()[-4000:]
    assert outcome.kills  # on a slow machine the job may end before the second one
