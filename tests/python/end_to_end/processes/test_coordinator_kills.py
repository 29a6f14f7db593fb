"""Killing a real job's coordinator at random loses no round and leaves all islands equal."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import needs_etcd
from coordinator_kills import Options, Outcome, run

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]


def check(outcome: Outcome, folder: Path) -> None:
    logs = "\n".join(path.read_text()[-3000:] for path in folder.glob("coordinator-*.log"))
    assert outcome.problems == [], logs
    assert sum(outcome.kills.values()) == 5


@pytest.mark.full
def test_a_job_survives_restarts_of_a_coordinator_with_sqlite(tmp_path):
    outcome = run(Options(kills=5, seed=3), tmp_path)
    check(outcome, tmp_path)
    assert outcome.idle_rounds > 0


@needs_etcd
@pytest.mark.full
def test_a_job_survives_failovers_between_coordinators_with_etcd(tmp_path):
    check(run(Options(kills=5, seed=4, store="etcd"), tmp_path), tmp_path)
