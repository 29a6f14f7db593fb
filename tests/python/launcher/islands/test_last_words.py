"""The launcher shows the cause of an island's death once."""

import pytest

pytestmark = pytest.mark.processes

SCRIPT = """
import os, pathlib, time
if os.environ["RANK"] != "1":
    import traceback
    try:
        raise RuntimeError("Connection closed by peer " + os.environ["RANK"])
    except RuntimeError:
        traceback.print_exc()
    pathlib.Path(os.environ["RANK"] + ".failed").touch()
    time.sleep(100)
while len(list(pathlib.Path().glob("*.failed"))) < 2:
    time.sleep(0.01)
{death}
"""


@pytest.mark.sampled("os.kill(os.getpid(), 9)-0")
@pytest.mark.parametrize(("death", "tracebacks"), [("1 / 0", 1), ("os.kill(os.getpid(), 9)", 0)])
def test_the_siblings_tracebacks_stay_in_their_logs(death, tracebacks, launch, script):
    options = ["--standalone", "--nproc-per-node=3", "--max-restarts=0"]
    launcher = launch("run", *options, script(SCRIPT.format(death=death)))
    _, out, err = launcher.end()
    assert (out + err).count("Traceback") == tracebacks
    assert "Connection closed" not in out + err
    assert "island-0.1" in err
    assert "Connection closed" in (launcher.log_dir / "island-0.2.log").read_text()
