"""The tutorial works as written, between two network namespaces with TLS.

TUTORIAL_ENV names an environment to use instead of this one, such as one with a release's wheel.
"""

import os
import re
import shutil
import sys

import pytest
import tutorial_reader as tutorial

import lines
from atoll.data import journal
from atoll_launcher.machine.own_address import address_for_joiners
from launched import until


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.training
@pytest.mark.timeout(600)
@pytest.mark.skipif(not shutil.which("promtool"), reason="NOT TESTED: apt-get install prometheus")
def test_the_tutorial(tmp_path):
    other = os.getenv("TUTORIAL_ENV")
    path = f"{other or sys.prefix}/bin:{os.environ['PATH']}"
    env = {"PATH": path} if other else os.environ | {"PATH": path}
    with lines.spaces(lines.Lines(mbit=(100, 100), sites=(0, 0))) as spaces:
        machines = {
            name: tutorial.Machine(tmp_path / name, space, env)
            for name, space in zip(("palm", "reef"), spaces, strict=False)
        }
        with tutorial.Reader(machines, tmp_path) as reader:
            for step in tutorial.steps():
                reader.follow(step)
                if step.command.startswith("promtool"):
                    until(lambda: "loss 0.7" in reader.terminals["reef"].text, "a low loss", 150)
            reader.terminals["reef"].wait()
    palm, reef = (reader.terminals[name].text for name in ("palm-1", "reef"))
    assert palm.endswith("17 + 25 = 42\n")
    assert len(re.findall("to resume: .*ATOLL_TLS_DIR=", reef)) == 2
    assert "Traceback" not in palm + reef
    _, stored, _ = re.findall(r"round (\d+) is stored", palm)
    assert f"restored round {stored} " in palm
    _, *two_sites = sorted(tmp_path.glob("*/.atoll/train-*"))
    assert journal.audit(journal.read(*two_sites), samples=100_000, passes=0).problems == ()


@pytest.mark.parametrize(
    ("shown", "printed", "matches"),
    [
        ("10:00:01 round 3  loss 1.2  2 islands", "23:59:59 round 10  loss 0.7  2 islands", True),
        ("round 3  2 islands", "round 3  1 islands", False),
        ("--enroll 10.77.0.1:7000; ...", "--enroll 127.0.0.1:7000; then", False),
    ],
)
def test_only_figures_may_differ(shown, printed, matches):
    assert bool(re.fullmatch(tutorial.pattern_of(shown), printed)) == matches


@pytest.mark.parametrize(
    ("listen", "advertised", "shown"),
    [
        ("127.0.0.1:0", "10.0.0.1", "127.0.0.1:7"),
        ("[::]:7", "fd00::1,10.0.0.1", "[fd00::1]:7"),
        ("0.0.0.0:0", "127.0.0.1", f"{os.uname().nodename}:7"),
    ],
)
def test_joiners_are_told_an_address_that_they_can_reach(listen, advertised, shown):
    assert address_for_joiners("127.0.0.1:7", listen=listen, advertised=advertised) == shown
