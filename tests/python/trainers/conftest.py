"""Jobs that end with their test."""

from __future__ import annotations

import pytest
from trainer_job import Job


@pytest.fixture
def start(tmp_path):
    jobs: list[Job] = []

    def begin(*args, **kwargs):
        jobs.append(Job(tmp_path, *args, **kwargs))
        return jobs[-1]

    yield begin
    for job in jobs:
        if job.process.poll() is None:
            job.process.kill()
            job.process.wait()
