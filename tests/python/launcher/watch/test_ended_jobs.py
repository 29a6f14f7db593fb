"""`atoll status` and `atoll logs` after the job has ended."""

import pytest

from atoll_launcher.main import main
from atoll_launcher.watch.ended_jobs import EndedJob, save


@pytest.fixture
def ended(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ATOLL_COORDINATOR", raising=False)
    (tmp_path / "island-1.0.log").write_text("=== start\nValueError: bad shard\n")
    save(
        EndedJob(
            job="reef",
            address="127.0.0.1:1",
            log_dir=str(tmp_path),
            ended_s=0.0,
            code=5,
            message="island-1 failed; ValueError: bad shard",
        )
    )


@pytest.mark.usefixtures("ended")
def test_status_shows_how_the_job_ended(capsys):
    assert main(["status"]) == 0
    out = capsys.readouterr().out
    assert out.startswith("Job reef ended at ")
    assert "(exit code 5): island-1 failed; ValueError: bad shard" in out


@pytest.mark.usefixtures("ended")
def test_logs_are_read_from_its_folder(capsys):
    assert main(["logs", "island-1", "-n", "1"]) == 0
    assert capsys.readouterr().out == "island-1.0 | ValueError: bad shard\n"
    assert main(["logs", "island-7"]) == 2
    assert "there are: island-1.0" in capsys.readouterr().err
