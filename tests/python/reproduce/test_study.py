"""Runs the study of real jobs end to end, from a text archive to the table of results."""

import json
import tarfile
from pathlib import Path

import pytest

import forked

SCRIPT = Path(__file__).resolve().parents[3] / "bench/python/reproduce/jobs/study.py"


@pytest.mark.processes
@pytest.mark.slow
def test_recipes_learn_from_the_same_samples(tmp_path):
    (tmp_path / "a.c").write_text("".join(f"x[{n % 7}] = {n % 5};\n" for n in range(2000)))
    with tarfile.open(tmp_path / "text.tar.gz", "w:gz") as archive:
        archive.add(tmp_path / "a.c", "a.c")
    recipes = ["data-parallel", "quorum", "diloco-aro"]
    command = [SCRIPT, "smoke", "--islands", "2", "--recipes", *recipes]
    run = forked.run([*command, "--text", archive.name, "--out", tmp_path], timeout=280)
    assert run.returncode == 0, run.stdout + run.stderr
    common = json.loads(next(tmp_path.glob("common-*.json")).read_text())
    for recipe in recipes:
        result = json.loads(next(tmp_path.glob(f"{recipe}-*.json")).read_text())
        assert sum(result["samples"]) == 24 * 16
        assert min(loss for _, loss in result["curve"]) < common["curve"][-1][1] - 0.2
        assert f"| {result['curve'][-1][1]:.4f} |" in (tmp_path / "results.md").read_text()
    assert (tmp_path / "loss.png").stat().st_size
