"""An island's error is named even if its process is slow to exit, as when it stores a round."""

import pytest

from testbed.processes import launched

SCRIPT = """
import atexit, os, pathlib, sys, time

def linger():
    pathlib.Path("has failed").touch()
    time.sleep(1000)

if os.environ["RANK"] == "1":
    atexit.register(linger)
    raise ValueError("a bad sample")
while not os.path.exists("has failed"):
    time.sleep(0.05)
sys.exit("atoll: expelled from the job (shard_lost)")
"""


@pytest.mark.processes
def test_the_error_of_a_process_that_the_launcher_kills_on_its_way_out_is_the_cause(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    words = "--standalone", "--nproc-per-node=2", "--max-restarts=0", "train.py"
    with launched.Job(tmp_path / "logs", *words, cwd=tmp_path) as job:
        job.assert_exit(5)
    assert job.errors() == ["ValueError"]
