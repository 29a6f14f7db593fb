"""The peers of one process work at the same time, and an error in one leaves none waiting."""

import threading

import pytest

from atoll import errors
from atoll.session import siblings
from atoll.session.siblings import Sibling, SiblingThreads, groups_of


@pytest.fixture
def process():
    ended = threading.Event()
    threads = SiblingThreads(3, ended.set)
    peers = [Sibling(process=0, processes=1, index=n, threads=threads) for n in range(3)]
    yield lambda call: threads.run(call, peers), ended
    threads.close()


def test_every_shard_group_has_one_process_and_every_process_a_fair_share():
    for groups in range(1, 17):
        for processes in range(1, groups + 1):
            served = [groups_of(one, processes, groups) for one in range(processes)]
            assert [group for own in served for group in own] == list(range(groups))
            assert all(abs(len(own) - groups / processes) < 1 for own in served)


def test_siblings_go_on_after_an_error_that_all_have(process):
    run, ended = process
    with pytest.raises(ZeroDivisionError):
        run(lambda one: 1 / 0)
    assert run(lambda one: one.together(one.index, tuple)) == [(0, 1, 2)] * 3
    assert not ended.is_set()


def test_the_error_of_one_ends_those_that_wait_for_it(process, monkeypatch):
    run, ended = process
    monkeypatch.setattr(siblings, "_SAME_ERROR_S", 0.05)
    calls = [lambda one: one.once(list), lambda one: ended.wait(60), lambda one: 1 / 0]
    with pytest.raises(ZeroDivisionError):
        run(lambda one: calls[one.index](one))
    assert ended.is_set()
    with pytest.raises(errors.SessionClosed):
        run(id)
