"""What the coordinator reports about a job that has too few members."""

from atoll.control.monitoring import judge
from atoll.control.monitoring.facts import IslandFacts, JobFacts
from atoll.control.monitoring.job_rules import below_floor
from atoll.control.monitoring.verdict import Level
from atoll.control.rpc.coordinator_metrics import CoordinatorMetrics

# Its last heartbeat is older than the loss of the second island.
ALONE = IslandFacts(name="a", state="training", work="waiting for more islands: 2 of 3 are here")
FACTS = JobFacts(now_s=100.0, began_s=0.0, round=3, moved_s=99.0, islands=(ALONE,))


def test_the_headline_counts_the_members_that_are_here_now():
    verdict = judge.judge(FACTS, [*below_floor(FACTS)])
    assert verdict.headline == "The job is waiting for more islands: 1 of 3 are here"


def test_the_metric_goes_from_zero_to_an_alarm_and_back():
    metrics, labels = CoordinatorMetrics("reef"), {"job": "reef", "kind": "floor"}
    levels = []
    for findings in ([], [*below_floor(FACTS)], []):
        metrics.observe_verdict(judge.judge(FACTS, findings))
        levels.append(metrics.registry.get_sample_value("atoll_coordinator_findings", labels))
    assert levels == [0, Level.ALARM.rank, 0]
