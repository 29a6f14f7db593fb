"""The verdict on a job's health: the headline and advice for each kind of fault."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest
from fake_job import job_status

from atoll.control.membership.events import JobEvent, JobStatus, PeerStatus
from atoll.control.membership.messages import Departure, PeerInfo, Report
from atoll.control.monitoring import judge
from atoll.control.monitoring.facts import (
    Incident,
    IslandFacts,
    JobFacts,
    LostIsland,
    SupervisedIsland,
)
from atoll.control.monitoring.health import Health
from atoll.control.monitoring.history import compute_and_wait_s
from atoll.control.monitoring.island_rules import hanging_members
from atoll.control.monitoring.job_rules import COORDINATOR
from atoll.control.monitoring.phrases import fill_address, fill_times, join_names
from atoll.control.monitoring.verdict import KINDS, JobStage, Level, Verdict
from atoll.system.formatting import span

NOW_S = datetime(2026, 3, 2, 3, 14, tzinfo=UTC).timestamp()


def island(number: int, **rest: Any) -> IslandFacts:
    fields = {"still_s": 0.3, "pause_s": 0.4, "compute_s": 1.0, "wait_s": 0.1}
    return IslandFacts(name=f"island-{number}", state="training", **{**fields, **rest})


def waiting(number: int) -> IslandFacts:
    return replace(island(number, still_s=70.0), state="exchanging")


WELL = JobFacts(
    now_s=NOW_S,
    began_s=NOW_S - 3600,
    round=59,
    rounds_due=1000,
    moved_s=NOW_S - 0.5,
    round_s=1.0,
    min_islands=3,
    islands=(island(0), island(1), island(2)),
)


def verdict(facts: JobFacts) -> Verdict:
    """Returns the verdict once the findings have persisted for an hour."""
    _, seen = judge.debounce(judge.run_rules(facts), {}, facts.now_s - 3600)
    return judge.judge(facts, judge.debounce(judge.run_rules(facts), seen, facts.now_s)[0])


def read(text: str) -> str:
    shown = fill_times(text, NOW_S, zone=lambda unix_s: datetime.fromtimestamp(unix_s, UTC))
    return fill_address(shown, "coord:7000", is_known=True)


FAULTS: Mapping[str, tuple[dict[str, Any], str, str]] = {
    "a hanging script": (
        {"islands": (waiting(0), island(1, still_s=72.0), waiting(2)), "moved_s": NOW_S - 70},
        "No round for 70 s: waits for island-1 (its script has not taken a step since 03:12)",
        "atoll restart island-1",
    ),
    "too few islands to begin": (
        {"stage": JobStage.WAITING, "round": 0, "islands": (island(0), island(1))},
        "Waits for 3 islands, 2 are here, since 02:14",
        "atoll run --join coord:7000 SCRIPT",
    ),
    "a script that is still loading": (
        {
            "stage": JobStage.WAITING,
            "round": 0,
            "islands": (island(0), island(1)),
            "supervised": {"island-2": SupervisedIsland(name="island-2")},
        },
        "Waits for 3 islands, 2 are here, since 02:14; the script of island-2 has not joined yet",
        "atoll logs island-2",
    ),
    "an island that is started again and again": (
        {
            "supervised": {
                "island-2": SupervisedIsland(
                    name="island-2", restarts=4, error="ValueError: bad shard", ended_s=NOW_S - 9
                )
            }
        },
        "island-2 was started again 4 times within ten minutes, last at 03:13: "
        "ValueError: bad shard",
        "atoll logs island-2",
    ),
    "an island lost for good": (
        {
            "islands": (island(0), island(1)),
            "gone": {"island-2": LostIsland(since_s=NOW_S - 600, reason="its process ended")},
            "supervised": {
                "island-2": SupervisedIsland(
                    name="island-2", state="failed", error="CUDA error: no more"
                )
            },
        },
        "island-2 is gone since 03:04 and is not started again: CUDA error: no more; "
        "the others train on without it",
        "atoll logs island-2",
    ),
    "an island whose line is down": (
        {
            "islands": (island(0), island(1)),
            "gone": {"island-2": LostIsland(since_s=NOW_S - 600, reason="silent", is_cut_off=True)},
            "supervised": {"island-2": SupervisedIsland(name="island-2", error="an old one")},
        },
        "island-2 is gone since 03:04 and is expected back: silent; the others train on without it",
        "atoll logs island-2",
    ),
    "a site whose line is down, with its launcher": (
        {
            "islands": (island(0), island(1)),
            "gone": {"island-2": LostIsland(since_s=NOW_S - 600, reason="silent", is_cut_off=True)},
            "supervised": {"island-2": SupervisedIsland(name="island-2", state="unknown")},
        },
        "island-2 is gone since 03:04 and is expected back if only the link is down: silent; the "
        "others train on without it",
        "atoll run --join coord:7000 SCRIPT  # only if its machine or its launcher has died",
    ),
    "a slow island": (
        {
            "islands": (
                island(0, compute_s=1.1, wait_s=3.9),
                island(1, compute_s=5.0, wait_s=0.0),
                island(2, compute_s=1.1, wait_s=3.9),
            )
        },
        "island-1 is slow: it needs 5 s for its part of a round, the others 1.1 s, and wait "
        "(since 02:14)",
        "atoll drain island-1  # or look what else runs on its machine",
    ),
    "the state lost": (
        {"state_lost": Incident(at_s=NOW_S - 60, rounds=59)},
        "Training began anew at 03:13, 59 rounds lost: "
        "all islands that held the model were gone at once",
        "set ATOLL_CHECKPOINT_URL, so that the job can resume from a checkpoint",
    ),
    "a full disk": (
        {
            "checkpoint_failed": Incident(
                at_s=NOW_S - 300, text="/data: No space left on device", island="island-0"
            )
        },
        "No checkpoint since 03:09: /data: No space left on device; training goes on",
        "make room there; the next checkpoint is tried automatically",
    ),
    "a certificate that ends": (
        {"expiries": {"island-1": NOW_S + 7200, COORDINATOR: NOW_S + 1e9}},
        "The certificate of island-1 ends in 2 h: island-1 cannot come back once it is lost",
        "atoll token --enroll coord:7000 --island island-1  # and start it again with that",
    ),
    "NaNs everywhere": (
        {"refused": {f"island-{n}": Incident(at_s=NOW_S - 120) for n in range(3)}},
        "Every island trains NaNs since 03:12: nothing is learned",
        "stop it, lower the learning rate, and go on from a checkpoint",
    ),
    "different parameters": (
        {"parity": Incident(at_s=NOW_S - 60, text="island-2 differs")},
        "Islands have different parameters since 03:13: island-2 differs",
        "report it, with the logs: this must not happen",
    ),
    "an exchange that does not end": (
        {"islands": (waiting(0), waiting(1), waiting(2)), "moved_s": NOW_S - 70},
        "No round for 70 s: all islands are here, and their exchange does not end",
        "atoll doctor",
    ),
    "nobody left": (
        {"stage": JobStage.WAITING, "islands": (), "began_s": NOW_S - 40},
        "No island has trained since 03:13: the job waits for 3 islands, 0 are here",
        "atoll run --join coord:7000 SCRIPT",
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_is_named_with_its_time_and_what_to_type(fault):
    facts, headline, advice = FAULTS[fault]
    result = verdict(replace(WELL, **facts))
    assert (read(result.headline), read(result.advice)) == (headline, advice)
    assert result.level in (Level.WARNING, Level.ALARM)
    assert {one.kind for one in result.findings} <= set(KINDS)


def test_an_old_checkpoint_gets_advice_that_keeps_the_interval_on():
    [finding] = verdict(replace(WELL, checkpoint=Incident(at_s=NOW_S - 9000))).findings
    assert finding.advice == "set ATOLL_CHECKPOINT_INTERVAL_S=600"


def test_a_healthy_job_shows_its_progress_and_estimated_end():
    result = verdict(WELL)
    assert result.level is Level.WELL
    assert read(result.headline) == "Healthy: round 59 of 1000, 3 of 3 islands, done about 03:29"
    done = verdict(replace(WELL, stage=JobStage.FINISHED, round=1000))
    assert read(done.headline) == "Finished at 02:14: round 1000 of 1000"


def test_only_a_job_that_trains_nothing_stands_still():
    still = {name for name in FAULTS if verdict(replace(WELL, **FAULTS[name][0])).stands_still}
    assert still == {
        "a hanging script",
        "too few islands to begin",
        "a script that is still loading",
        "an exchange that does not end",
        "nobody left",
    }


@pytest.mark.parametrize(("reported", "hangs"), [(0, False), (1, True)])
def test_a_script_is_past_its_start_before_the_job_counts_its_round(reported, hangs):
    islands = (waiting(0), island(1, still_s=72.0, round=reported), waiting(2))
    facts = replace(WELL, islands=islands, round=0, moved_s=NOW_S - 70)
    assert bool(hanging_members(facts)) == hangs


def test_a_script_that_has_paused_like_this_before_does_not_hang():
    slow = island(1, still_s=72.0, pause_s=60.0)
    facts = replace(WELL, islands=(waiting(0), slow, waiting(2)), moved_s=NOW_S - 70)
    assert read(verdict(facts).headline) == (
        "No round for 70 s, where one takes 1 s: island-1 still trains"
    )


@pytest.mark.parametrize(
    ("last", "stands_still"),
    [({"waited_s": 1.0}, False), ({"still_s": 1.0}, False), ({"waited_s": 40.0}, True)],
)
def test_the_exchange_after_a_long_round_gets_its_own_time(last, stands_still):
    islands = replace(waiting(0), waited_s=69.0), replace(waiting(1), **last)
    assert verdict(replace(WELL, islands=islands, moved_s=NOW_S - 70)).stands_still == stands_still


def test_one_slow_round_is_not_reported():
    facts = replace(WELL, **FAULTS["a slow island"][0])
    lasting, seen = judge.debounce(judge.run_rules(facts), {}, NOW_S)
    assert lasting == []
    assert judge.debounce(judge.run_rules(facts), seen, NOW_S + 31)[0]


# --- collecting facts -----------------------------------------------------------------------------


def status(*names: str, round: int = 7) -> JobStatus:
    peers = tuple(
        PeerStatus(
            info=PeerInfo(id=name.encode().ljust(16), island=name, order=number, endpoints=()),
            state="member",
            heard_ago_s=0.1,
            connected=True,
            report=Report(round=round, rounds_due=100, phase="training"),
            still_s=0.1,
        )
        for number, name in enumerate(names)
    )
    return job_status(*peers, round=round, islands=names)


def event(kind: str, island: str = "", **rest: Any) -> JobEvent:
    return JobEvent(number=1, at_s=0, kind=kind, island=island, **{"message": "", **rest})


def test_a_crash_before_the_first_round_loses_nothing():
    health = Health()
    health.observe(status("a", "b", round=0), NOW_S)
    health.record_event(event("state_lost"), NOW_S + 1)
    health.observe(status("a", "b", round=0), NOW_S + 2)
    assert "state_lost" not in [finding.kind for finding in health.verdict.findings]


def test_lost_rounds_are_still_reported_after_a_restart():
    health = Health()
    health.observe(status("a", "b", round=59), NOW_S)
    health.record_event(event("state_lost"), NOW_S + 1)
    health.observe(status("a", "b", round=59), NOW_S + 2)
    assert read(health.verdict.headline).startswith("The job began to look for a checkpoint")
    health.record_event(event("round", round=1), NOW_S + 9)
    health.observe(status("a", "b", round=1), NOW_S + 10)
    text = "Training began anew at 03:14, 59 rounds lost"
    assert read(health.verdict.headline).startswith(text)
    after = Health()
    after.restore(health.saved())
    after.observe(status("a", "b", round=30), NOW_S + 7200)
    assert read(after.verdict.headline).startswith(text)


def test_an_island_that_was_asked_to_leave_is_not_missed():
    health = Health()
    health.observe(status("a", "b"), NOW_S)
    health.record_event(event("left", "b", departure=Departure.DRAINED), NOW_S + 1)
    health.observe(status("a"), NOW_S + 100)
    assert (health.verdict.present, health.verdict.wanted) == (1, 1)
    health.record_event(event("left", "c", departure=Departure.CRASHED), NOW_S + 101)
    health.observe(status("a"), NOW_S + 200)
    assert (health.verdict.present, health.verdict.wanted) == (1, 2)
    assert health.dismiss("c")
    health.observe(status("a"), NOW_S + 201)
    assert health.verdict.wanted == 1


def test_phrases():
    assert [span(s) for s in (0.4, 70, 130, 5900, 7200, 11_100, 200_000)] == [
        *("0 s", "70 s", "2 min", "98 min", "2 h", "3 h 5 min", "2 days")
    ]
    assert join_names(["a", "b", "c", "d", "e"]) == "a, b, c and 2 more"
    assert join_names(["a", "b"]) == "a and b"
    yesterday = fill_times(
        f"{{{NOW_S - 86400:.0f}}}", NOW_S, zone=lambda s: datetime.fromtimestamp(s, UTC)
    )
    assert yesterday == "Sun 01 Mar 03:14"
    assert fill_address("atoll logs {job}a", "h:1", is_known=False) == "atoll logs h:1 a"


def test_each_of_several_hanging_islands_is_named_for_its_launcher():
    islands = (waiting(0), island(1, still_s=72.0), island(2, still_s=72.0))
    result = verdict(replace(WELL, islands=islands, moved_s=NOW_S - 70)).findings
    assert [one.island for one in result] == ["", "island-1", "island-2"]


@pytest.mark.parametrize("round_s", [1.0, 300.0])
def test_no_island_is_named_for_a_restart_if_all_hang(round_s):
    islands = tuple(island(number, still_s=650.0) for number in range(3))
    facts = replace(WELL, islands=islands, moved_s=NOW_S - 650, round_s=round_s)
    assert [finding.island for finding in verdict(facts).findings] == [""]


def test_a_joiners_empty_round_does_not_make_the_others_look_slow():
    joiner = Report(round=20, round_s=0.08, sync_s=0.07)
    assert compute_and_wait_s(joiner) == (0, 0)
    assert compute_and_wait_s(replace(joiner, tokens=5)) == (0, 0)  # from before a comeback
    late = replace(joiner, tokens=5, tokens_per_s=60.0)
    assert compute_and_wait_s(late) == pytest.approx((0.01, 0.07))


def test_a_rollback_ends_the_alarm_about_the_losses_that_it_undoes():
    health = Health()
    for round_ in range(1, 31):
        loss = 1 + 4 / round_ if round_ < 24 else 30.0
        health.record_event(event("round", round=round_, loss=loss), NOW_S + round_)
    health.record_event(event("steered", round=16, message="set lr_scale=1, by me"), NOW_S + 31)
    health.observe(status("a", "b", round=30), NOW_S + 31)
    assert health.verdict.headline.startswith("The loss jumped in round 24")
    health.record_event(event("steered", round=16, message="rollback to=16, by me"), NOW_S + 32)
    health.observe(status("a", "b", round=30), NOW_S + 33)
    assert health.verdict.headline.startswith("Healthy")


def test_a_job_that_has_enough_members_again_does_not_wait_for_more():
    """The islands' heartbeats say so for a moment longer."""
    islands = tuple(island(at, work="waiting for more islands: 2 of 3 are here") for at in range(3))
    assert verdict(replace(WELL, islands=islands[:2])).level is Level.ALARM
    assert verdict(replace(WELL, islands=islands)).level is Level.WELL
