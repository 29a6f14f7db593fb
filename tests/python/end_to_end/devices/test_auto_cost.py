"""The benchmark of `Auto`'s cost runs on CPUs, so its faults show without an accelerator."""

import re
import sys
from pathlib import Path

import pytest

import patience

SCRIPT = Path(__file__).resolve().parents[4] / "bench/python/accelerator/auto_cost.py"


@pytest.mark.full
@pytest.mark.processes
def test_it_divides_a_steps_cost_into_four_parts():
    words = "--size tiny --vocabulary 300 --length 16 --accumulate 1 --fragments 2 --seconds 1"
    run = patience.run([sys.executable, SCRIPT, *words.split()], timeout=170)
    assert run.returncode == 0, run.stderr
    parts = re.findall(r"^  (\w+) +\S+ ms a step", run.stdout, re.MULTILINE)
    assert parts == ["link", "bus", "kernels", "interpreter"]
