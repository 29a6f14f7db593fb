"""The coordinator suspects its own line when no peer gets through."""

from __future__ import annotations

from dataclasses import replace

import pytest
from bench import Bench, peer_id

from atoll.control.membership.events import Failed, LauncherHeard, Received
from atoll.control.membership.messages import Departure, Heartbeat, Linked, Suspect


class HostBench(Bench):
    """The peers in `local` run on the coordinator's machine."""

    local = "a"

    def drive(self, event):
        if isinstance(event, Received):
            here = {self.streams.get(name) for name in self.local}
            event = replace(event, is_local=event.stream in here)
        super().drive(event)


def left(bench: Bench) -> str:
    return "".join(event.island for event in bench.events if event.kind == "left")


def cut(bench: Bench, names: str) -> Bench:
    for name in names:
        bench.disconnect(name)
    return bench


def come_back(bench: Bench, name: str, linked: str) -> None:
    bench.streams.pop(name, None)
    bench.register(name, installed_epoch=1)
    bench.send(name, Linked(peers=frozenset(map(peer_id, linked))), Heartbeat(steps=7))


@pytest.mark.parametrize("names", ["a", "ab", "abc"])
@pytest.mark.parametrize("length_s", [0.5, 3, 90])
@pytest.mark.parametrize("is_silent", [False, True])
def test_members_stay_and_return_one_by_one(names, length_s, is_silent):
    bench = Bench().form(names)
    cut(bench, "" if is_silent else names).wait(length_s)
    for count, name in enumerate(names, 1):
        come_back(bench, name, names.replace(name, ""))
        bench.wait(4, beating=names[:count])
    bench.wait(30, beating=names)
    assert (left(bench), bench.machine.view.epoch) == ("", 1)
    assert peer_id("a") in bench.machine.holders


def test_an_outage_is_published_once_and_so_is_its_end():
    bench = cut(Bench().form("ab"), "ab")
    bench.wait(40)
    come_back(bench, "a", "b")
    began, ended = (event.message for event in bench.events if event.kind == "outage")
    assert "its own link may be down" in began
    assert ended == "the coordinator is reached again after 40 s"


def test_a_late_member_stays_while_it_trains_with_the_others_and_no_joiner_needs_it():
    bench = cut(Bench().form("ab"), "ab")
    bench.wait(40)
    come_back(bench, "a", "b")
    bench.wait(60, beating="a")
    assert left(bench) == ""
    bench.register("c")
    bench.wait(0.2, beating="ac")
    assert left(bench) == "b"


def test_a_member_that_died_goes_as_soon_as_most_are_back():
    bench = cut(Bench().form("abc"), "abc")
    bench.wait(40)
    come_back(bench, "a", "b")
    bench.wait(1, beating="a")
    assert left(bench) == ""
    come_back(bench, "b", "a")
    assert left(bench) == "c"


def test_a_member_whose_stream_timed_out_is_silent_and_not_crashed():
    bench = Bench().form("abc")
    bench.wait(10)
    cut(bench, "abc").wait(30)
    come_back(bench, "a", "b")
    come_back(bench, "b", "a")
    assert [one.departure.value for one in bench.events if one.kind == "left"] == ["silent"]


def test_the_first_to_return_does_not_expel_those_it_was_cut_off_from():
    bench = cut(Bench().form("abc"), "abc")
    bench.wait(40)
    come_back(bench, "a", "")
    bench.wait(2, beating="a")
    come_back(bench, "b", "c")
    come_back(bench, "c", "b")
    bench.wait(0.5, beating="abc")
    assert left(bench) == "a"


def test_the_only_survivor_goes_on_after_five_heartbeats():
    bench = cut(Bench().form("ab"), "ab")
    bench.wait(40)
    come_back(bench, "a", "")
    bench.wait(5.1, beating="a")
    assert left(bench) == "b"


def test_a_launcher_that_gets_through_shows_that_its_islands_have_died():
    bench = cut(Bench().form("ab"), "ab")
    for _ in range(5):
        bench.drive(LauncherHeard())
        bench.wait(0.5)
    assert left(bench) == "ab"


def test_a_newcomer_ends_the_doubt_after_the_members_had_time_to_return():
    bench = cut(Bench().form("ab"), "ab")
    bench.wait(40)
    bench.register("c")
    bench.wait(11, beating="c")
    assert left(bench) == ""
    bench.wait(1.1, beating="c")
    assert left(bench) == "ab"


def test_a_known_death_is_not_excused():
    bench = cut(Bench().form("a"), "a")
    bench.drive(Failed(peer=peer_id("a")))
    bench.wait(2.1)
    assert left(bench) == "a"


def test_a_silent_peer_that_answers_pings_is_not_excused():
    bench = Bench(pings_s=15.0).form("a")
    bench.wait(15.5)
    assert left(bench) == "a"


@pytest.mark.parametrize(("returns", "gone"), [(True, ""), (False, "c")])
def test_a_member_whose_pings_starve_on_its_full_link_has_time_to_return(returns, gone):
    bench = Bench(pings_s=15.0, heartbeat_timeout_s=600.0).form("abc")
    bench.wait(13, beating="ab")
    cut(bench, "c").wait(25, beating="ab")
    assert left(bench) == ""
    if returns:
        come_back(bench, "c", "ab")
    bench.wait(6, beating="abc" if returns else "ab")
    assert left(bench) == gone


def test_that_time_ends_when_another_member_loses_its_link_with_it():
    bench = Bench(pings_s=15.0, heartbeat_timeout_s=600.0).form("abc")
    bench.wait(13, beating="ab")
    cut(bench, "c").wait(5, beating="ab")
    bench.send("a", Linked(peers=frozenset([peer_id("b")])))
    assert left(bench) == "c"


def test_a_fence_waits_for_the_end_of_the_outage():
    bench = Bench().form("ab")
    bench.join("c", "ab")
    cut(bench, "abc").wait(90)
    come_back(bench, "a", "bc")
    come_back(bench, "b", "ac")
    bench.register("c")
    bench.link("abc")
    bench.wait(4, beating="abc")
    bench.all_fenced("ab", 1)
    assert (left(bench), bench.members()) == ("", "abc")


def test_a_coordinator_that_restarts_during_the_outage_keeps_the_members():
    bench = Bench(snapshot=Bench().form("ab").saved, awaits_contact=True)
    bench.wait(60)
    come_back(bench, "a", "b")
    bench.wait(4, beating="a")
    come_back(bench, "b", "a")
    assert left(bench) == ""


def test_the_outage_counts_neither_as_a_hang_nor_as_a_pause():
    bench = Bench().form("a")
    bench.send("a", Heartbeat(steps=1))
    cut(bench, "a").wait(90)
    come_back(bench, "a", "")
    assert bench.status().peers[0].pause_s < 1


def test_an_island_beside_the_coordinator_says_nothing_about_its_line():
    bench = cut(HostBench().form("abc"), "bc")
    bench.wait(90, beating="a")
    come_back(bench, "b", "ac")
    bench.wait(4, beating="ab")
    come_back(bench, "c", "ab")
    assert (left(bench), bench.machine.view.epoch) == ("", 1)


def accuse_all(bench: Bench, accuser: str, others: str) -> None:
    bench.wait(5, beating=accuser)
    for name in others:
        bench.send(accuser, Suspect(peer=peer_id(name), reason=Departure.SILENT))


def test_a_host_that_loses_its_links_too_goes_on_alone():
    bench = HostBench().form("abc")
    accuse_all(bench, "a", "bc")
    bench.fenced("a", 1)
    assert bench.members() == "a"


def test_a_host_without_the_state_waits_for_the_holders_but_not_for_ever():
    bench = HostBench()
    bench.local = "b"
    accuse_all(bench.form("ab"), "b", "a")
    bench.wait(bench.options.outage_patience_s - 10, beating="b")
    assert left(bench) == ""
    bench.wait(6, beating="b")
    assert left(bench) == "a"


def paused(local: str) -> Bench:
    """The machine of a and the coordinator stands still, and the others give up their streams."""
    bench = HostBench()
    bench.local = local
    bench.form("abcd").wait(10, beating="abcd")
    bench.now_s += 7
    for name in "bcd":
        bench.send(name, Heartbeat())  # It has waited in the kernel.
        bench.disconnect(name)
        bench.send("a", Suspect(peer=peer_id(name), reason=Departure.SILENT))
    return bench


@pytest.mark.parametrize("local", ["a", "abcd"])
@pytest.mark.parametrize("after_s", [0, 2, 4])
def test_after_its_own_pause_the_coordinator_waits_for_those_that_have_given_it_up(local, after_s):
    bench = paused(local)
    bench.wait(after_s, beating="a")
    for name in "bcd":
        come_back(bench, name, "bcd".replace(name, ""))
    bench.wait(1, beating="abcd")
    assert left(bench) == "a"


@pytest.mark.parametrize("local", ["a", "abcd"])
def test_after_its_own_pause_it_waits_for_five_heartbeats(local):
    bench = paused(local)
    bench.wait(5.2, beating="a")
    assert sorted(left(bench)) == list("bcd")
