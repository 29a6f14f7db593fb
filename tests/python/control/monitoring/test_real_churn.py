"""Real jobs with known faults. Their account and their states are compared with the scripts' own
notes of their steps."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import statistics
import time
import urllib.request
from collections import Counter
from pathlib import Path

import pytest
from monitored_job import until
from noting_island import BATCH, HEARD_S, STEPS, STRUCK_STEP
from prometheus_client.parser import text_string_to_metric_families

from atoll_launcher.main import main
from testbed.processes.launched import start_atoll

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400), pytest.mark.timed]

SCRIPT = Path(__file__).with_name("noting_island.py")
HEARTBEATS_S = 2.5
"""A loss is dated by one heartbeat, and a return by another."""


class Job:
    """A standalone job in the current folder."""

    def __init__(self, capsys, islands: int, overlap: str = "none", **settings: str) -> None:
        self._capsys = capsys
        self.names = [f"island-{number}" for number in range(islands)]
        env = os.environ | {f"ATOLL_{name}": value for name, value in settings.items()}
        options = "--standalone", f"--islands={islands}", "--plain"
        with Path("out").open("a") as out:
            self.launcher = start_atoll(
                Path.cwd(), "run", *options, SCRIPT, overlap, env=env, stdout=out
            )
        self.url = f"http://127.0.0.1:{self.launcher.ever('listening')['metrics_port']}"

    def atoll(self, *words: str) -> str:
        self._capsys.readouterr()
        main([*words])
        return self._capsys.readouterr().out

    def until(self, holds, what: str) -> dict:
        """Returns the first status for which `holds` does."""

        def status():
            time.sleep(0.2)
            found = json.loads(self.atoll("status", "--json"))
            return holds(found) and found

        return until(status, what)

    def rounds(self, count: int) -> dict:
        last = self.until(lambda status: True, "a status")["round"] + count
        return self.until(lambda status: status["round"] >= last, f"round {last}")

    def until_back(self, losses: int) -> dict:
        """Waits until so many lost islands train again, and their pauses are booked."""
        self.until(lambda s: [one["outcome"] for one in lost(s)] == ["trains"] * losses, "returns")
        return self.rounds(4)

    def until_state(self, state: str, island: str = "") -> dict:
        def holds(status):
            return (states(status).get(island) if island else status["verdict"]["state"]) == state

        return self.until(holds, f"{island} {state}")

    def metric(self, name: str, **labels: str) -> float:
        with urllib.request.urlopen(f"{self.url}/metrics") as answer:
            families = text_string_to_metric_families(answer.read().decode())
        samples = (sample for family in families for sample in family.samples)
        found = [
            one.value
            for one in samples
            if one.name == f"atoll_coordinator_{name}" and labels.items() <= one.labels.items()
        ]
        assert found, name
        return sum(found)

    def frames(self):
        """Yields what the page gets, until the coordinator ends."""
        with urllib.request.urlopen(f"{self.url}/events") as stream:
            for line in stream:
                if line.startswith(b"event: "):
                    yield line[7:].strip().decode(), json.loads(next(stream)[6:])


@pytest.fixture
def start(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    jobs = []

    def start_job(*arguments, **settings):
        jobs.append(Job(capsys, *arguments, **settings))
        return jobs[-1]

    yield start_job
    for job in jobs:
        job.launcher.close()


def notes(island: str, kind: str = "step") -> list[dict]:
    lines = Path(f"{island}.notes").read_text().split("\n")[:-1]
    return [note for note in map(json.loads, lines) if note["kind"] == kind]


def lost(status: dict) -> list[dict]:
    return [one for one in status["verdict"]["changes"] if one["reason"] != "joined"]


def states(status: dict) -> dict[str, str]:
    return {one["island"]: one["state"] for one in status["verdict"]["islands"]}


def computed_twice(job: Job) -> int:
    drawn = Counter(x for name in job.names for step in notes(name) for x in step["samples"])
    return drawn.total() - len(drawn)


def first_step_s(island: str, after_s: float) -> float:
    return next(step["began_s"] for step in notes(island) if step["began_s"] > after_s)


def gaps_s(island: str, from_s: float, to_s: float) -> float:
    """Returns the time between an island's steps, beyond that of as many usual rounds."""
    pairs = itertools.pairwise(notes(island))
    gaps = [(b["began_s"], b["began_s"] - a["ended_s"]) for a, b in pairs]
    rounds = [sum(gap for _, gap in gaps[at : at + STEPS]) for at in range(0, len(gaps), STEPS)]
    within = [gap for at_s, gap in gaps if from_s < at_s < to_s]
    return sum(within) - statistics.median(rounds) * len(within) / STEPS


def sample_s(island: str) -> float:
    """Returns the mean time for a sample, with the usual time between two steps."""
    steps = notes(island)
    gap_s = statistics.median(b["began_s"] - a["ended_s"] for a, b in itertools.pairwise(steps))
    return (statistics.fmean(step["ended_s"] - step["began_s"] for step in steps) + gap_s) / BATCH


def goodput(job: Job) -> float:
    """Returns the time for each sample once, over that of all islands since they joined."""
    samples = {x for name in job.names for step in notes(name) for x in step["samples"]}
    paid_s = len(job.names) * (time.time() - job.launcher.ever("joined")["time"])
    return len(samples) * statistics.fmean(map(sample_s, job.names)) / paid_s


@pytest.mark.sampled("delayed")
@pytest.mark.parametrize("overlap", ["none", "delayed"])
def test_a_kill_and_then_a_freeze(start, overlap):
    job = start(3, overlap)
    job.rounds(4)
    Path("island-1.SIGKILL").write_text("0")
    status = job.until_back(1)
    [kill], killed_s = lost(status), notes("island-1", "signal")[0]["time_s"]
    assert (kill["island"], kill["reason"]) == ("island-1", "crashed")
    assert "SIGKILL" in kill["error"]
    assert kill["samples"] == computed_twice(job) == STRUCK_STEP * BATCH
    assert kill["at_s"] == pytest.approx(killed_s, abs=HEARTBEATS_S)
    away_s = first_step_s("island-1", killed_s) - killed_s
    assert kill["away_s"] == pytest.approx(away_s, abs=HEARTBEATS_S)

    pid = job.launcher.events("started", island="island-1")[-1]["pid"]
    Path("island-1.SIGSTOP").write_text("0")

    def note(status):
        return next(one for one in status["verdict"]["islands"] if one["island"] == "island-1")

    silent = note(job.until(lambda status: "restarts it" in note(status)["note"], "the freeze"))
    frozen_s = notes("island-1", "signal")[1]["time_s"]
    since_s, restart_s = map(int, re.findall(r"\{(\d+)\}", silent["note"]))
    assert (silent["state"], "SIGKILL" in silent["note"]) == ("silent", False)
    assert frozen_s - 1 <= since_s <= time.time() < restart_s < time.time() + 62
    assert job.metric("island_state", island="island-1", state="silent") == 1
    assert job.metric("island_tokens_total", island="island-1") > 0
    os.kill(pid, signal.SIGCONT)
    status, now_s = job.until_back(2), time.time()
    kill, freeze = lost(status)
    assert (freeze["reason"], freeze["error"]) == ("silent", "")
    assert kill["samples"] + freeze["samples"] == computed_twice(job)
    paused_s = sum(one["pause_s"] for one in status["verdict"]["changes"][2:])
    assert paused_s == pytest.approx(gaps_s("island-0", frozen_s - HEARD_S, now_s), rel=0.2)

    assert job.metric("island_losses_total", island="island-1", reason="silent") == 1
    assert job.metric("island_losses_total") == job.metric("island_joins_total") == 2
    assert job.metric("island_redone_samples_total") == computed_twice(job)
    charged_s = job.metric("island_churn_seconds_total", island="island-1")
    # All that the three have not spent on usual rounds is due to the two losses.
    true_s = sum(gaps_s(name, 0, now_s) for name in job.names)
    true_s += computed_twice(job) * sample_s("island-1")
    assert charged_s == pytest.approx(true_s - 2 * HEARD_S, rel=0.2)
    job.rounds(20)  # The last round, which may not count yet, is then a small part of the run.
    assert job.metric("goodput_ratio") == pytest.approx(goodput(job), abs=0.06)

    job.atoll("stop")
    job.launcher.wait()
    last_s = max(step["ended_s"] for step in notes("island-0"))
    run_s = last_s - notes("island-0")[0]["began_s"]
    line = re.search(r"2 losses cost (\d+) s, ([\d.]+) % of the run", Path("out").read_text())
    assert float(line[1]) == pytest.approx(charged_s / 3, abs=1.5)
    assert float(line[2]) == pytest.approx(100 * charged_s / 3 / run_s, rel=0.2)
    after = job.atoll("status")
    assert line[0] in after
    assert f"{kill['samples']} samples computed again" in after


def test_the_loss_of_all_islands_and_a_resume(start):
    settings = {"CHECKPOINT_URL": "saved", "CHECKPOINT_EVERY": "10"}
    job = start(2, **settings)
    job.rounds(1)
    Path("hold").touch()
    for name in job.names:
        Path(f"{name}.SIGKILL").write_text("15")
    assert job.until_state("outage")["verdict"]["level"] == "alarm"
    Path("hold").unlink()
    said = set()

    def has_caught_up(status):
        said.add(status["verdict"]["headline"])
        return status["round"] >= 20

    status = job.until(has_caught_up, "round 20")
    assert {found for text in said for found in re.findall(r"\d+ rounds? lost", text)} == {
        "5 rounds lost"
    }
    assert not [text for text in said if text.startswith("Starting")]
    # The island that is back first may repeat rounds alone, and those have fewer samples.
    assert sum(one["samples"] for one in lost(status)) == computed_twice(job)

    job.atoll("stop")
    job.launcher.wait()
    job = start(2, **settings)
    resumed = job.until(lambda now: now["round"] > status["round"] + 2, "the resumed job")
    points = next(frame for kind, frame in job.frames() if kind == "rounds")["points"]
    assert points[0][1] <= 2
    assert resumed["verdict"]["cost"].startswith("2 losses cost")


def last_state(frames) -> dict:
    return [frame for kind, frame in frames if kind == "state"][-1]


def test_a_pause_a_drain_and_a_stop(start):
    job = start(3)
    job.rounds(2)
    job.atoll("pause")
    assert set(states(job.until_state("paused")).values()) == {"paused"}
    assert job.metric("state", state="paused") == job.metric("state") == 1
    assert re.search(r"island-0 +0 +paused", job.atoll("status"))
    job.atoll("resume")
    job.atoll("drain", "island-2")
    verdict = job.until_state("left", "island-2")["verdict"]
    assert (verdict["present"], verdict["wanted"], verdict["cost"]) == (2, 2, "")
    frames = job.frames()
    next(frames)
    job.atoll("stop")
    end = last_state(frames)
    assert (end["verdict"]["state"], end["verdict"]["level"]) == ("stopped", "well")
    assert end["verdict"]["steps"] == STEPS * end["round"]
    assert 0 <= len(notes("island-0")) - end["verdict"]["steps"] <= STEPS  # in no round yet
    shown = {one["name"]: one["state"] for one in end["gone"]}
    assert shown == {"island-0": "stopped", "island-1": "stopped", "island-2": "left"}


def test_a_script_that_fails_on_all_islands(start):
    job = start(2)
    job.rounds(2)
    frames = job.frames()
    next(frames)
    Path("fail").touch()
    verdict = last_state(frames)["verdict"]
    assert (verdict["state"], verdict["level"]) == ("failed", "alarm")
    assert re.match(r"Failed at .*RuntimeError: the data server refuses us", verdict["headline"])
