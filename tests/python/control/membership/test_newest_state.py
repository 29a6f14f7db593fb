"""A job that has lost all members waits for the island with the newest state."""

from __future__ import annotations

import pytest
from bench import HERE, Bench, peer_id

from atoll.control.membership.events import Failed, KillRequested, LauncherHeard, WaitGivenUp
from atoll.control.membership.messages import (
    Departure,
    Heartbeat,
    Leave,
    Listening,
    Offer,
    Ready,
    Report,
)
from atoll.control.membership.steering import SET_ASIDE, Order
from atoll.control.monitoring.health import Health
from atoll.control.store.encode import from_json, to_json
from atoll.storage.checkpoint.rollbacks import rank_of

PATIENCE_S = 20.0


def fresh(snapshot=None, **options):
    snapshot = snapshot and from_json(to_json(snapshot))
    return Bench(snapshot, return_patience_s=PATIENCE_S, restored_grace_s=1.0, **options)


def after_power_cut(**stored):
    """Returns the restarted coordinator of a job whose sites had stored these rounds."""
    before = Bench().form("".join(stored))
    for name, round_ in stored.items():
        before.send(name, Report(round=round_, stored_rank=round_))
    return fresh(before.saved)


def boot(bench, name, stored, *, linked="", **offer):
    """Starts an island anew, as the peer with the capital letter."""
    peer = name.upper()
    bench.register(peer, island=name)
    bench.send(peer, Listening(endpoints=(HERE,)), Offer(stored=stored, **offer))
    bench.link(peer + linked)
    bench.send(peer, Ready(round=stored))
    bench.wait(4.0, beating=peer + linked)


def source(bench):
    return {chr(peer[0]) for peer in bench.machine.holders if chr(peer[0]).isupper()}


def verdict(bench):
    health = Health()
    health.observe(bench.status(), 2e9)
    return health.verdict


@pytest.mark.parametrize("end", ["it boots", "another has it", "an order", "a kill"])
def test_a_stored_round_is_awaited_without_limit(end):
    bench = after_power_cut(a=42, b=10)
    boot(bench, "b", 10)
    bench.wait(2 * PATIENCE_S, beating="B")
    assert not source(bench)
    assert bench.received("B", Heartbeat)[-1].work  # Its deadline stands still.
    said = verdict(bench)
    assert said.stands_still
    assert said.headline.startswith("Waiting for a, which has stored round 42; the islands here")
    assert said.advice.startswith("atoll resume {job}--anyway")
    assert sum("atoll resume --anyway" in event.message for event in bench.events) == 1
    if end in ("it boots", "another has it"):
        name = "a" if end == "it boots" else "c"
        boot(bench, name, 42, linked="B")
        assert source(bench) == {name.upper()}
    else:
        is_order = end == "an order"
        bench.drive(WaitGivenUp(author="me") if is_order else KillRequested(island="a", message=""))
        bench.wait(1.0, beating="B")
        assert source(bench) == {"B"}
        assert "a" not in bench.saved.stored
    assert bench.status().wait is None


def test_nobody_is_awaited_by_the_site_with_the_newest_checkpoint():
    bench = after_power_cut(a=42, b=10, c=42)
    boot(bench, "a", 42)
    assert source(bench) == {"A"}


@pytest.mark.parametrize(("finds", "begins"), [(30, True), (0, False)])
def test_a_holder_that_finds_no_checkpoint_at_all_does_not_begin_anew(finds, begins):
    bench = after_power_cut(a=42)
    boot(bench, "a", finds)
    assert bool(source(bench)) == begins
    assert ("now finds no checkpoint" in verdict(bench).headline) != begins


def test_a_waiting_island_may_find_the_checkpoint_in_a_shared_location():
    bench = after_power_cut(a=42, b=10)
    boot(bench, "b", 10)
    bench.send("B", Offer(stored=42))
    bench.wait(1.0, beating="B")
    assert source(bench) == {"B"}


def test_a_rollback_outranks_a_later_round():
    bench = after_power_cut(a=42, b=10)
    boot(bench, "b", rank_of(7, 10), others=())
    assert source(bench) == {"B"}


def test_an_island_that_is_here_and_newer_is_not_left_out_for_lack_of_a_link():
    bench = fresh()
    bench.drive(LauncherHeard(islands=frozenset("c"), stored=42))
    boot(bench, "a", 10)
    boot(bench, "b", 10, linked="A")
    boot(bench, "c", 42)
    bench.wait(2 * PATIENCE_S, beating="ABC")
    assert not source(bench)
    bench.link("ABC")
    bench.wait(1.0, beating="ABC")
    assert source(bench) == {"C"}


def test_without_a_store_the_sites_lead_to_the_one_that_failed_last():
    bench = fresh()
    boot(bench, "a", 10, own=("a",), others=("old-b",), known_at=1)
    assert "old-b, which may have a newer state" in verdict(bench).headline
    boot(bench, "b", 20, linked="A", own=("old-b",), others=("c",), known_at=15)
    assert bench.status().wait.islands == ("c",)
    boot(bench, "c", 42, linked="AB", own=("c",), known_at=25)
    assert source(bench) == {"C"}


@pytest.mark.parametrize("sign", ["a site's record", "a launcher", "an orphan", "a leaver"])
def test_a_state_that_may_be_newer_is_awaited_for_a_while(sign):
    bench = fresh()
    if sign == "a launcher":
        bench.drive(LauncherHeard(islands=frozenset("a"), stored=42))
    elif sign == "an orphan":
        bench.register("a", installed_epoch=7)
    elif sign == "a leaver":
        bench.form("a").send("a", Report(round=42, stored="{}", stored_rank=10))
        bench.send("a", Leave(reason=Departure.DRAINED))
        bench.disconnect("a")
    boot(bench, "b", 10, others=("a",) * (sign == "a site's record"))
    assert (source(bench), bench.status().wait.islands) == (set(), ("a",))
    bench.wait(PATIENCE_S, beating="B")
    assert source(bench) == {"B"}


def test_a_successor_waits_for_the_first_checkpoint_that_the_last_island_stores_as_it_leaves():
    bench = fresh().form("a")
    bench.send("a", Report(round=8, stored="{}"), Leave(reason=Departure.DRAINED))
    bench.wait(0.2, beating="a")
    bench.all_fenced("a", 1)
    bench.all_installed("a", 2)
    bench.disconnect("a")
    boot(bench, "a", 0)  # A pool has given its name to a machine with an empty disk.
    bench.wait(2 * PATIENCE_S, beating="A")
    assert (source(bench), bench.status().wait.round) == (set(), 8)


def test_the_last_holder_is_awaited_while_it_stores_its_round_after_an_error():
    bench = fresh().form("a")
    bench.send("a", Report(round=14, stored_rank=10), Leave(reason=Departure.CRASHED))
    bench.wait(0.2, beating="a")
    bench.all_fenced("a", 1)
    bench.all_installed("a", 2)
    bench.disconnect("a")
    boot(bench, "b", 10)
    assert (source(bench), bench.status().wait.islands) == (set(), ("a",))


@pytest.mark.parametrize("is_known", [True, False])
def test_an_island_whose_connection_broke_is_awaited_unless_it_is_known_to_be_dead(is_known):
    bench = fresh().form("ab")
    for name in "ab":
        bench.send(name, Report(round=14, stored_rank=10))
        bench.disconnect(name)
        if is_known:
            bench.drive(Failed(peer=peer_id(name)))
    bench.drive(LauncherHeard())
    bench.wait(5.0)
    boot(bench, "b", 10, others=("a",))
    assert source(bench) == ({"B"} if is_known else set())


@pytest.mark.parametrize("kind", [SET_ASIDE, "rollback"])
def test_a_newer_checkpoint_that_came_late_is_an_alarm_until_an_order(kind):
    before = Bench().form("ab")
    late = Report(round=12, stored_rank=42, ahead_round=42)
    before.send("b", late)
    bench = fresh(before.saved)
    assert verdict(bench).headline.startswith("b has a checkpoint of round 42")
    assert verdict(bench).advice.startswith("atoll rollback {job}--to 42")
    values = {"rounds": [42]} if kind == SET_ASIDE else {"to": 42, "skip_data": False}
    bench.drive(Order(kind=kind, values=values, author="me"))
    bench.register("b", installed_epoch=1, peer=peer_id("b"))
    bench.send("b", late)  # It has not obeyed yet.
    assert (bench.saved.ahead, bench.saved.stored) == ({}, {})
    assert "round 42" not in verdict(bench).headline


def test_a_state_that_may_be_newer_is_awaited_while_its_script_loads():
    bench = fresh()
    bench.drive(LauncherHeard(islands=frozenset("a"), stored=42))
    boot(bench, "b", 10)
    for name in "aaac":
        assert not source(bench)
        bench.drive(LauncherHeard(loading=frozenset(name)))
        bench.wait(0.6 * PATIENCE_S, beating="B")
    assert source(bench) == {"B"}
