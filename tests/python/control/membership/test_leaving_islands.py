"""How islands of several peers leave, including those that have partly departed."""

from dataclasses import replace

from bench import peer_id
from shard_bench import ShardBench

from atoll.control.membership.messages import (
    SAVING,
    Departure,
    Expelled,
    Fence,
    Heartbeat,
    Install,
    Installed,
    Leave,
    Linked,
    Suspect,
)
from atoll.control.store.encode import from_json, to_json


def test_an_island_leaves_when_all_its_shards_have_asked_to():
    bench = ShardBench().form_islands("ab")
    bench.send("b0", Leave(reason=Departure.FINISHED))
    assert not bench.received("a0", Fence)
    bench.send("b1", Leave(reason=Departure.FINISHED))
    bench.all_fenced(bench.peers("ab"), 1, c0=(3, 3, 3))
    assert bench.machine.view.islands == ("a",)
    bench.send("b0", Installed(epoch=2))
    assert "left" not in bench.kinds()
    bench.send("b1", Installed(epoch=2))
    assert bench.status().departures == {"finished": 1}
    assert not bench.received("b1", Expelled)


def test_a_shard_that_does_not_follow_a_leaver_is_expelled():
    bench = ShardBench(leave_patience_s=1.0).form_islands("ab")
    bench.send("b0", Leave(reason=Departure.DRAINED))
    bench.beat(0.9, bench.peers("ab"))
    assert not bench.received("a0", Fence)
    bench.beat(0.2, bench.peers("ab"))
    bench.all_fenced(bench.peers("ab"), 1, c0=(3, 3, 3))
    assert bench.machine.view.islands == ("a",)
    bench.send("b1", Installed(epoch=2))
    expulsion = bench.expelled("b1")
    assert (expulsion.reason, expulsion.message) == (
        Departure.SHARD_LOST,
        "shard 0 of this island leaves, and an island leaves as a whole",
    )


def test_a_shard_that_still_saves_is_waited_for():
    bench = ShardBench(leave_patience_s=1.0).form_islands("ab")
    bench.send("b0", Leave(reason=Departure.FINISHED))
    for _ in range(20):
        bench.send("b1", Heartbeat(work=SAVING))
        bench.send("a1", Heartbeat(work="evaluating"))
        assert bench.received("a1", Heartbeat)[-1].work == SAVING
        bench.beat(0.5, ["a0", "b0"])
    assert not bench.received("a0", Fence)
    bench.beat(1.5, bench.peers("ab"))
    assert bench.received("a0", Fence)


def test_an_island_whose_notice_runs_out_is_not_blamed_and_costs_no_other_its_place():
    bench = ShardBench().form_islands("ab")
    bench.send("a0", Leave(reason=Departure.DRAINED))
    bench.send("b0", Suspect(peer=peer_id("a0"), reason=Departure.CRASHED))
    bench.beat(2.0, bench.peers("ab"))
    assert bench.status().departures == {"drained": 1}


def test_a_crashed_shard_drains_its_island_immediately():
    bench = ShardBench().form_islands("ab")
    bench.send("b0", Leave(reason=Departure.CRASHED))
    assert bench.received("a0", Fence)


def test_a_restarted_coordinator_knows_that_an_island_has_partly_departed():
    bench = ShardBench().form_islands("ab")
    bench.send("b0", Leave(reason=Departure.FINISHED))
    bench.disconnect("b0")
    bench.wait(0.05)
    assert bench.saved is not None
    snapshot = from_json(to_json(bench.saved))
    assert peer_id("b0") not in {info.id for info in snapshot.peers}
    again = ShardBench(snapshot=replace(snapshot, pending=False))
    for name in ("a0", "a1", "b1"):
        again.register(name, island=name[0], shard=int(name[1]), shards=2, installed_epoch=1)
    again.all_fenced(("a0", "a1", "b1"), 1, c0=(3, 3, 3))
    assert again.machine.view.islands == ("a",)


def test_op_numbers_restart_if_the_last_island_has_partly_departed():
    bench = ShardBench().form_islands("b")
    bench.send("b0", Leave(reason=Departure.FINISHED))
    bench.send("b1", Leave(reason=Departure.FINISHED))
    bench.join_island("a", others="b")
    # b0's counters are unknown: it may have run on without b1.
    bench.disconnect("b0")
    bench.wait(0.05)
    bench.fenced("b1", 1, c0=(2, 2, 2))
    assert bench.machine.view.islands == ()
    bench.send("b1", Installed(epoch=2))
    bench.beat(0.5, ["a0", "a1"])
    assert bench.machine.view.islands == ("a",)
    assert [bench.install(name).first_ops for name in ("a0", "a1")] == [{}, {}]
    assert bench.machine._state.newest.base == 0


def test_joiners_start_from_the_counters_of_a_partly_departed_island():
    bench = ShardBench().form_islands("b")
    bench.join_island("a", others="b")
    bench.join_island("c", others="ab")  # while b's answers to the fence are outstanding
    for name in ("b0", "b1"):
        bench.send(name, Leave(reason=Departure.FINISHED))
    bench.all_fenced(("b0", "b1"), 1, c0=(1, 0, 0))
    assert bench.machine.view.islands == ("a", "c")
    assert not bench.received("a0", Install)
    bench.disconnect("b0")
    bench.send("a1", Suspect(peer=peer_id("c1"), reason=Departure.SILENT))
    bench.send("a1", Linked(peers=frozenset({peer_id("b1"), peer_id("c1")})))
    bench.all_fenced(bench.peers("ac"), 0)
    # b1 lacks the result, so no process can have committed the op.
    bench.fenced("b1", 1, c0=(1, 0, 0))
    assert bench.machine.view.islands == ("a", "c")
    assert all(bench.install(name).first_ops == {0: 0} for name in bench.peers("ac"))
