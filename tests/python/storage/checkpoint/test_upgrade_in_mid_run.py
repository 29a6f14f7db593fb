"""A running job of an earlier release is upgraded by the changelog's steps.

EARLIER_ATOLL names the `atoll` commands of the earlier releases, as PATH does. Without it, the test
takes the last release from the repository's history.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.network.ports import free_port
from testbed.processes import patience
from testbed.processes.installed import installed
from testbed.processes.launched import atoll, until

SCRIPT = Path(__file__).with_name("upgraded_island.py")
EARLIER = os.environ.get("EARLIER_ATOLL", "last").split(os.pathsep)
SITES = ("palm", "reef")
PATIENCE_S = 180.0


@pytest.mark.full(share=0)
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.parametrize("earlier", EARLIER)
def test_the_same_commands_finish_the_job(earlier, tmp_path):
    """Two sites with certificates and the default folders, and a coordinator with a store."""
    if earlier == "last":
        earlier = installed("atoll-last") / "bin/atoll"
    address, certs = f"127.0.0.1:{free_port()}", tmp_path / "certs"
    for words in (["init", "--job=old"], *(["issue", site] for site in SITES)):
        subprocess.run([earlier, "certs", *words], cwd=tmp_path, check=True)
    serves = ["coordinator", "--job=old", f"--listen={address}", "--min-islands=2", "--store=db"]
    commands = {"hub": [*serves, f"--tls={certs}/coordinator", f"--authority={certs}"]}
    for site in SITES:
        joins = ["run", "--plain", "--threads=1", f"--join={address}", f"--tls={certs / site}"]
        commands[site] = [*joins, SCRIPT]

    def said(name):
        return (tmp_path / name / "output").read_text()

    def start(*program):
        processes = {}
        for name, words in commands.items():
            (tmp_path / name).mkdir(exist_ok=True)
            with (tmp_path / name / "output").open("w") as out:
                options = {"cwd": tmp_path / name, "stdout": out, "stderr": out}
                processes[name] = process = patience.Popen([*program, *words], **options)
            stack.callback(process.wait)
            stack.callback(process.kill)
            until(lambda: "listening on" in said("hub"), "the coordinator", PATIENCE_S)
        return processes

    with contextlib.ExitStack() as stack:
        (tmp_path / "slow").touch()
        before = start(earlier)
        until(lambda: "round 13 " in said("palm"), "round 13", PATIENCE_S)
        subprocess.run([earlier, "stop", f"--tls={certs}/operator", address], check=True)
        assert [process.wait(PATIENCE_S) for process in before.values()] == [0, 5, 5]
        stored = max(int(re.search(r"round (\d+) is stored", said(site))[1]) for site in SITES)
        (tmp_path / "slow").unlink()
        after = start(sys.executable, "-m", "atoll_launcher")
        for site in SITES:
            assert after[site].wait(PATIENCE_S) == 0, said(site)
            assert f"begins after round {stored}, at step {5 * stored}, with moments" in said(site)
    audit = atoll("audit", *tmp_path.glob("*/.atoll/old-*"))
    assert (audit.returncode, "none lost" in audit.stdout) == (0, True), audit.stdout
