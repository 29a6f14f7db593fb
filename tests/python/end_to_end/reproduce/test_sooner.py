"""The benchmark of how much sooner a recipe ends: its arithmetic, its page and a short run."""

import json
import sys
from pathlib import Path

import pytest

from testbed.processes import patience

ROOT = Path(__file__).resolve().parents[4]
sys.path.append(str(ROOT / "bench/python/jobs"))

from sooner_cases import CASES, Result  # noqa: E402
from sooner_page import page  # noqa: E402
from sooner_picture import bars_of, draw, lines_of  # noqa: E402
from sooner_sites import RECIPE, network_of, stretched  # noqa: E402
from wan_lab import why_not  # noqa: E402

pytestmark = pytest.mark.timed


def store(folder, name, steps_s, *, exit_s):
    """The Trainers exist after 8 s, the first step begins after 10 s, and the model is saved 1 s
    after the last."""
    ends_s = [10 + sum(steps_s[: at + 1]) for at in range(len(steps_s))]
    times = {"first_step_s": 10, "step_ends_s": ends_s, "saved_s": ends_s[-1] + 1, "exit_s": exit_s}
    result = Result(steps=len(steps_s), ready_s=8, commit="abc", load=1, **times)
    result.store(folder, next(case for case in CASES if case.name == name))


def test_the_page_compares_a_job_with_the_run_alone_and_with_ddp(tmp_path):
    store(tmp_path, "lora-alone", [5, 4, 4.5], exit_s=24)
    store(tmp_path, "lora-4-slow", [3, 2, 2, *[1.5] * 20, 5], exit_s=58)
    store(tmp_path, "lora-4-slow-ddp", [30, 5], exit_s=120)
    store(tmp_path, "weights-4", [1] * 24, exit_s=40)  # It has no run alone to compare with.
    (tmp_path / "forecasts.json").write_text('{"lora-4-slow": 47.0}')
    text = page(tmp_path)
    assert "| 4, one slow | 100 s | 50 s | 49 s, -2 % | **2.00** | 1 | 120 s | 0.83 |" in text
    assert "| LoRA | 4, one slow | 2.0 s | 17.5 s | 1.50 s | 5.0 s | 1.0 s | 5.0 s |" in text
    assert "| all weights | 4 |" not in text
    assert "`weights-4`" in text.partition("have not been run:")[2]


def test_the_picture_has_the_nights_runs_that_exist(tmp_path):
    store(tmp_path, "night-alone", [24] * 3, exit_s=80)
    store(tmp_path, "night-8", [3] * 200, exit_s=648)
    store(tmp_path, "night-2-ddp", [48], exit_s=99)
    assert lines_of(tmp_path) == ({1: 1, 8: 7.5}, {1: 1, 2: 0.5})
    draw(tmp_path, tmp_path / "night.svg")
    assert "7.50" in (tmp_path / "night.svg").read_text()


def test_unequal_sites_stand_beside_the_sum_of_their_speeds(tmp_path):
    store(tmp_path, "accumulated-alone", [8] * 3, exit_s=32)
    store(tmp_path, "accumulated-8-mixed", [1.5] * 200, exit_s=328)
    store(tmp_path, "accumulated-8-uplink", [1.2] * 200, exit_s=258)
    assert [*bars_of(tmp_path).values()] == [(5, 5.5), (6.4, 7)]
    assert "two at 1/4 | 5.5 | 1600 s | 320 s |  | **5.00** | 1 |" in page(tmp_path)


def test_a_stretched_network_is_slower_in_everything():
    case = next(case for case in CASES if case.name == "lora-8-stretched")
    network = stretched(network_of(case), case.stretch)
    assert {(x.up_mbit, x.down_mbit, x.queue_ms) for x in network.hosts} == {(5, 5, 400)}
    assert {link.delay_ms for link in network.links.values()} == {160}


def test_the_published_page_is_that_of_the_published_results():
    results = ROOT / "bench/results/sooner"
    assert results.with_suffix(".md").read_text() == page(results)


@pytest.mark.full(share=3)
@pytest.mark.processes
@pytest.mark.skipif(why_not() is not None, reason=f"the laboratory {why_not()}")
def test_a_short_run_has_times_alone_as_a_job_and_with_ddp(tmp_path):
    pytest.importorskip("transformers")
    names, results = ["lora-alone", "lora-2", "lora-2-ddp"], tmp_path / "trial"
    command = [sys.executable, RECIPE.with_name("sooner.py"), *names]
    run = patience.run([*command, "--steps", "2", "--results", results], timeout=300)
    assert run.returncode == 0, run.stderr
    for name, slept_s in zip(names, (4, 2, 2), strict=True):
        result = Result(**json.loads((results / f"{name}.json").read_text()))
        assert len(result.step_ends_s) == 2
        assert result.ready_s + slept_s <= result.step_ends_s[-1] <= result.saved_s
    assert "| LoRA | 2 |" in results.with_suffix(".md").read_text()
