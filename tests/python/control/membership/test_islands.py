"""Islands of several peers, one rule of docs/internals/protocols.md per test."""

from bench import peer_id
from shard_bench import ShardBench

from atoll.control.membership.events import LauncherHeard
from atoll.control.membership.messages import (
    ChangeKind,
    Departure,
    Expelled,
    Fence,
    Fenced,
    Heartbeat,
    Holding,
    Install,
    Installed,
    Leave,
    Linked,
    LinkFigures,
    Links,
    Measure,
    Peers,
    Refused,
    Report,
    Suspect,
)
from atoll.control.membership.op_numbers import first_ops_after_abort

# --- joining --------------------------------------------------------------------------------------


def test_an_island_joins_when_all_its_shards_are_ready():
    bench = ShardBench().form_islands("a")
    bench.join_shard("b0", others="a")
    bench.beat(1.0, ["a0", "a1", "b0"])
    assert not bench.received("a0", Fence), "a part of an island blocks nobody"
    states = {p.info.id: p.state for p in bench.status().peers}
    assert states[peer_id("b0")] == "registered"
    bench.join_shard("b1", others="a")
    assert bench.fence("a0") == bench.fence("a1") == Fence(attempt=1, kind=ChangeKind.DRAIN)


def test_an_incomplete_island_is_expelled_with_the_missing_shards_named():
    bench = ShardBench(shards_timeout_s=3.0).form_islands("a")
    bench.join_shard("b1", others="a")
    bench.beat(2.9, ["a0", "a1", "b1"])
    assert not bench.received("b1", Expelled)
    bench.beat(0.2, ["a0", "a1", "b1"])
    expulsion = bench.expelled("b1")
    assert expulsion.reason is Departure.INCOMPLETE
    assert (
        "shards 0 of the 2 of island 'b' did not call atoll.join() within 3 s" in expulsion.message
    )


def test_an_incomplete_island_stays_while_its_script_loads():
    bench, peers = ShardBench(shards_timeout_s=3.0).form_islands("a"), ["a0", "a1", "b1"]
    bench.join_shard("b1", others="a")
    for _ in range(4):
        bench.drive(LauncherHeard(loading=frozenset("b")))
        bench.beat(2.0, peers)
    assert not bench.received("b1", Expelled)
    assert bench.received("b1", Heartbeat)[-1].work  # Its deadline stands still.
    assert not bench.received("a0", Heartbeat)[-1].work
    bench.drive(LauncherHeard(loading=frozenset("c")))
    bench.beat(1.2, peers)
    assert bench.expelled("b1").reason is Departure.INCOMPLETE


def test_all_islands_must_have_the_same_number_of_shards():
    bench = ShardBench()
    bench.join_shard("a0")
    bench.register("b0", island="b", shard=0, shards=3)
    refused = bench.last("b0")
    assert isinstance(refused, Refused)
    assert "this job has 2 shard groups, and island 'b' needs 3" in refused.message
    assert refused.shard_groups == 2
    bench.register("c2", island="c", shard=2, shards=2)
    assert "no shard 2 of 2" in bench.refusal("c2")


def test_the_shard_count_resets_if_all_peers_leave_before_the_first_view():
    bench = ShardBench()
    bench.join_shard("a0")
    bench.send("a0", Leave(reason=Departure.FINISHED))
    bench.register("b0", island="b", shard=0, shards=3)
    assert not bench.received("b0", Refused)


def test_a_shard_is_not_taken_twice():
    bench = ShardBench()
    bench.join_shard("a0")
    bench.register("x0", island="a", shard=0, shards=2)
    assert "shard 0 of island 'a' is already running" in bench.refusal("x0")


def test_a_restarted_island_does_not_mix_with_its_old_shards():
    bench = ShardBench()
    bench.join_shard("a0")
    bench.disconnect("a0")
    bench.register("x1", island="a", shard=1, shards=2)
    assert peer_id("a0") not in {p.info.id for p in bench.status().peers}
    bench.register("x0", island="a", shard=0, shards=2)
    assert bench.machine._state.islands["a"].complete


def test_peer_lists_contain_only_the_own_shard_group():
    bench = ShardBench().form_islands("ab")
    for shard in "01":
        listed = bench.received(f"a{shard}", Peers)[-1]
        assert {info.id for info in listed.peers} == {peer_id(f"a{shard}"), peer_id(f"b{shard}")}
        assert listed.holders == {peer_id(f"a{shard}")}


def test_one_missing_link_keeps_an_island_outside():
    bench = ShardBench().form_islands("a")
    bench.join_shard("b0", others="a")
    bench.join_shard("b1")
    bench.beat(1.0, ["a0", "a1", "b0", "b1"])
    assert not bench.received("a0", Fence)


def test_min_islands_counts_islands_and_not_peers():
    bench = ShardBench(min_islands=2)
    bench.join_island("a")
    bench.beat(3.0, ["a0", "a1"])
    assert bench.machine.view.epoch == 0
    bench.join_island("b", others="a")
    bench.beat(0.3, bench.peers("ab"))
    assert bench.machine.view.islands == ("a", "b")
    assert bench.install("b1").view.shard_group(1).ids == (peer_id("a1"), peer_id("b1"))


# --- holding --------------------------------------------------------------------------------------


def test_an_island_holds_the_state_when_all_its_shards_do():
    bench = ShardBench().form_islands("ab")
    bench.send("b0", Holding())
    assert bench.machine.holders == {peer_id("a0"), peer_id("a1")}
    bench.send("b1", Holding())
    assert bench.machine.holders == {peer_id(name) for name in ("a0", "a1", "b0", "b1")}


# --- losses ---------------------------------------------------------------------------------------


def test_a_lost_shard_takes_its_island_with_it():
    bench = ShardBench().form_islands("abc")
    bench.lose("b1", "a1")
    expulsion = bench.expelled("b0")
    assert expulsion.reason is Departure.SHARD_LOST
    assert expulsion.message.startswith(
        "shard 1 of this island was lost (crashed): its process has died"
    )
    bench.all_fenced(bench.peers("ac"), 1)
    assert bench.machine.view.islands == ("a", "c")
    assert [e.message for e in bench.events if e.kind == "left"] == [
        "b left (crashed): shard 1: its process has died, says a on the same machine"
    ]
    assert bench.status().departures == {"crashed": 1}


def test_an_abort_starts_at_the_same_op_in_all_shard_groups():
    bench = ShardBench().form_islands("abc")
    bench.lose("c0", "a0")
    # b1 lacks the result of op 4, so no process can have committed it.
    bench.fenced("a0", 1, c0=(5, 5, 4))
    bench.fenced("b0", 1, c0=(5, 5, 4))
    bench.fenced("a1", 1, c0=(5, 5, 4))
    bench.fenced("b1", 1, c0=(5, 4, 4))
    assert [bench.install(name).first_ops for name in bench.peers("ab")] == [{0: 4}] * 4


def test_a_second_loss_during_an_abort_restarts_the_fence():
    bench = ShardBench().form_islands("abcd")
    bench.lose("d0", "a0")
    first = bench.fence("a0")
    bench.all_fenced(("a0", "b0", "a1"), 1, c0=(5, 5, 4))
    bench.lose("c1", "a1")
    again = bench.fence("a0")
    assert first is not None
    assert again is not None
    assert again.attempt > first.attempt
    bench.fenced("a0", 1, c0=(5, 5, 4))
    bench.fenced("b0", 1, c0=(5, 5, 4))
    bench.fenced("a1", 1, c0=(5, 5, 4))
    late = Fenced(attempt=first.attempt, epoch=1, progress={})
    bench.send("b1", late)
    assert bench.machine.view.epoch == 1
    bench.fenced("b1", 1, c0=(5, 4, 4))
    assert bench.machine.view.islands == ("a", "b")
    assert [bench.install(name).first_ops for name in bench.peers("ab")] == [{0: 4}] * 4


def test_an_island_is_expelled_when_its_processes_lose_their_link():
    bench = ShardBench().form_islands("ab")
    lost = Suspect(peer=peer_id("b1"), reason=Departure.SILENT, message="nothing heard for 5 s")
    bench.send("b0", lost)
    assert bench.expelled("b1").message == (
        "shard 0 of this island lost its link with it: nothing heard for 5 s"
    )
    assert bench.expelled("b0").reason is Departure.SHARD_LOST
    assert bench.fence("a0") == bench.fence("a1") == Fence(attempt=1, kind=ChangeKind.ABORT)


def test_an_island_cannot_join_while_its_processes_are_not_linked():
    bench = ShardBench(join_timeout_s=3.0).form_islands("a")
    bench.join_island("b", others="a")
    for name in ("b0", "b1"):
        bench.send(name, Linked(peers=frozenset({peer_id(f"a{name[1]}")})))
    bench.beat(2.0, bench.peers("ab"))
    assert bench.machine.view.islands == ("a",)
    bench.beat(1.2, bench.peers("ab"))
    assert "no link with all processes of its own island after 3 s" in bench.expelled("b0").message


def test_a_missing_link_in_one_shard_group_expels_the_younger_island():
    bench = ShardBench(suspicion_settle_s=0.1).form_islands("abc")
    for one, other in (("b1", "c1"), ("c1", "b1")):
        bench.send(one, Suspect(peer=peer_id(other), reason=Departure.SILENT))
    bench.beat(0.2, bench.peers("abc"))
    assert bench.expelled("c1").reason is Departure.UNREACHABLE
    assert bench.expelled("c1").message == "no link between it and b"
    assert bench.expelled("c0").reason is Departure.SHARD_LOST


def test_a_shard_of_a_lost_island_cannot_register_as_a_new_peer():
    bench = ShardBench().form_islands("ab")
    bench.disconnect("b0")
    bench.lose("b1", "a1")
    bench.register("b0", island="b", shard=0, shards=2)
    assert bench.expelled("b0").reason is Departure.SHARD_LOST


# --- drains ---------------------------------------------------------------------------------------


def test_a_drain_starts_after_the_last_op_that_any_shard_group_started():
    bench = ShardBench().form_islands("ab")
    bench.join_island("c", others="ab")
    bench.fenced("a0", 1, c0=(7, 6, 6))
    bench.fenced("b0", 1, c0=(6, 6, 6))
    bench.fenced("a1", 1, c0=(6, 6, 6), c1=(2, 2, 2))
    bench.fenced("b1", 1, c0=(6, 6, 6))
    assert all(bench.install(name).first_ops == {0: 7, 1: 2} for name in bench.peers("ab"))
    # Joiners install once any member has committed the earlier ops.
    assert not bench.received("c0", Install)
    bench.send("b0", Installed(epoch=2))
    assert bench.install("c0").first_ops == bench.install("c1").first_ops == {0: 7, 1: 2}


def test_a_joiner_stays_in_the_abort_that_follows_its_drain():
    bench = ShardBench().form_islands("ab")
    for name in ("b0", "b1"):
        bench.send(name, Holding())
    bench.join_island("c", others="ab")
    bench.all_fenced(bench.peers("ab"), 1, c0=(7, 6, 6))
    bench.send("b0", Installed(epoch=2))
    bench.lose("a1", "b1")
    bench.fenced("b0", 2, c0=(7, 7, 7))
    bench.fenced("b1", 1, c0=(7, 7, 6))
    bench.fenced("c0", 0)
    bench.fenced("c1", 0)
    assert bench.machine.view.islands == ("b", "c")
    assert all(bench.install(name).first_ops == {0: 7} for name in bench.peers("bc"))


def test_joiners_count_with_the_first_ops_of_their_view():
    bench = ShardBench().form_islands("a")
    bench.join_island("b", others="a")
    bench.all_fenced(("a0", "a1"), 1, c0=(3, 3, 3))
    issued = bench.machine._state.views.issued
    answers = {
        peer_id("b0"): Fenced(attempt=2, epoch=2, progress={}),
        peer_id("b1"): Fenced(attempt=2, epoch=0, progress={}),
    }
    assert first_ops_after_abort(answers, issued) == (2, {0: 3})


# --- measurements and reports ---------------------------------------------------------------------


def test_links_are_measured_shard_group_by_shard_group():
    bench = ShardBench(measure_settle_s=0.1).form_islands("ab")
    bench.beat(0.2, bench.peers("ab"))
    assert all(bench.received(name, Measure) for name in bench.peers("ab"))
    for shard, rate in (("0", 1e7), ("1", 2e7)):
        for one, other in (("a", "b"), ("b", "a")):
            figures = {peer_id(other + shard): LinkFigures(rate_bytes_per_s=rate, rtt_s=0.02)}
            bench.send(one + shard, Links(number=1, figures=figures))
    bench.all_fenced(bench.peers("ab"), 1)
    first, second = (bench.install(name).topology for name in ("a0", "a1"))
    assert first
    assert second
    assert first != second


def test_parity_is_checked_per_shard_group():
    bench = ShardBench().form_islands("ab")
    for name in bench.peers("ab"):
        bench.send(name, Report(round=1, digest=f"of shard {name[1]}", contributed=True))
    assert bench.status().parity_failures == 0
    assert "round 1: loss nan, 2 contributed" in [event.message for event in bench.events]
    bench.send("a1", Report(round=2, digest="one"))
    bench.send("b1", Report(round=2, digest="other"))
    assert bench.status().parity_failures == 1


def test_a_job_is_complete_when_all_shards_of_the_last_island_have_finished():
    bench = ShardBench().form_islands("a")
    for name in ("a0", "a1"):
        bench.send(name, Report(round=1))
        bench.send(name, Leave(reason=Departure.FINISHED))
    bench.all_fenced(("a0", "a1"), 1)
    bench.send("a0", Installed(epoch=2))
    assert not bench.machine._state.job.complete
    bench.send("a1", Installed(epoch=2))
    bench.register("b0", island="b", shard=0, shards=2)
    assert "the job is complete" in bench.refusal("b0")
