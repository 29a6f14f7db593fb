"""The coordinator makes room for a larger island, and never lets it replace the job's state."""

import pytest
from shard_bench import ShardBench

from atoll.control.membership import regrouping
from atoll.control.membership.events import LauncherHeard, Regrouped
from atoll.control.membership.messages import (
    CAN_REGROUP,
    MAY_REGROUP,
    Departure,
    Expelled,
    Install,
    Report,
)
from atoll.control.store import encode

PEERS = ShardBench.peers("bc")


def job(**of_last):
    bench = ShardBench().form_islands("bc")
    for peer in PEERS:
        bench.send(
            peer,
            Report(**{"round": 7, "regrouping": CAN_REGROUP} | (of_last if peer == "c1" else {})),
        )
    bench.register("x0", island="a", shard=0, shards=3)
    return bench


@pytest.mark.parametrize(
    ("report", "reason"),
    [
        ({"regrouping": "it writes no checkpoints"}, "because of c: it writes no checkpoints"),
        ({"regrouping": MAY_REGROUP}, "only islands with an outer method"),
        ({"notice_kind": "checkpoint_failed", "notice": "disk full"}, "not safe (disk full)"),
    ],
)
def test_a_job_that_could_not_come_back_goes_on(report, reason):
    bench = job(**report)
    assert reason in bench.refusal("x0")
    assert not bench.last("x0").retry
    assert not any(bench.received(peer, Expelled) for peer in PEERS)


def test_the_larger_island_never_begins_alone(monkeypatch):
    monkeypatch.setattr(regrouping, "PATIENCE_S", 1.0)
    bench, larger = job(), ["a0", "a1", "a2"]
    assert bench.last("x0").retry
    assert {bench.last(peer).reason for peer in PEERS} == {Departure.REGROUPED}
    for peer in larger:
        bench.join_shard(peer, shards=3)
    bench.beat(5, larger)
    assert not bench.machine.view.members
    stored = encode.from_json(encode.to_json(bench.machine._state.snapshot()))
    assert (stored.shards, stored.regrouped.islands, stored.regrouped.round) == (3, ("b", "c"), 7)


def test_a_restarted_island_is_awaited_while_its_script_loads(monkeypatch):
    monkeypatch.setattr(regrouping, "PATIENCE_S", 5.0)
    bench, back = job(), ["d0", "d1", "d2"]
    bench.machine._state.job.regrouped = Regrouped(islands=("c", "d"), round=7)
    for peer in back:
        bench.join_shard(peer, shards=3)
    for name in "ccce":
        assert not bench.received("d0", Install)
        bench.drive(LauncherHeard(loading=frozenset(name)))
        bench.beat(3.0, back)
    assert bench.received("d0", Install)
