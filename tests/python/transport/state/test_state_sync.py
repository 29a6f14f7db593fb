"""A new member either seeds the view's state, keeps the state that it has, or fetches it."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.control.membership.messages import PeerInfo, View
from atoll.control.membership.snapshot import Membership
from atoll.transport.state import sync
from atoll.transport.state.sync import HeldState, StateSync

ME, OTHER = b"me".ljust(16, b"."), b"other".ljust(16, b".")


def membership(holder: bytes, first_op: int) -> Membership:
    infos = tuple(
        PeerInfo(id=peer, island=peer.decode().strip("."), order=order, endpoints=())
        for order, peer in enumerate((ME, OTHER), 1)
    )
    return Membership(
        peer=ME,
        order=1,
        view=View(epoch=4, members=infos),
        first_ops={1: first_op},
        holders=frozenset([holder]),
        member=True,
        peers=infos,
        current_holders=frozenset([holder]),
        linked=frozenset([OTHER]),
        connected=True,
        left=False,
        ended=None,
    )


class FakeState:
    """Records the calls that it receives."""

    channel = 1

    def __init__(self) -> None:
        self.calls: list[Any] = []

    def seed(self, op_number: int, members: tuple[bytes, ...]) -> None:
        self.calls.append(("seed", op_number, members))


def state_sync(shared: Any) -> StateSync:
    unused: Any = None
    return StateSync(unused, unused, shared)


@pytest.mark.parametrize("has_checkpoint", [True, False])
@pytest.mark.parametrize("held", [None, HeldState(op_number=57, manifest=b"m")])
def test_the_state_source_tries_a_checkpoint_before_it_seeds(held, has_checkpoint, caplog):
    shared: Any = FakeState()

    def restore():
        shared.calls.append("restore")
        return has_checkpoint

    confirmed = state_sync(shared)._fetch_view_state(membership(ME, 3), held, 0.0, restore)
    assert confirmed == HeldState(op_number=3, manifest=b"")
    assert shared.calls == ["restore", ("seed", 3, (ME, OTHER))]
    assert ("no island that has the job's state is left" in caplog.text) == (not has_checkpoint)


def test_a_holder_of_the_current_state_restores_nothing():
    shared: Any = FakeState()
    held = HeldState(op_number=3, manifest=b"m")
    no_restore: Any = None
    assert state_sync(shared)._fetch_view_state(membership(ME, 3), held, 0.0, no_restore) is held
    assert shared.calls == []


def test_other_members_fetch_from_the_holders(monkeypatch):
    requests = []

    def fetch(collectives, receiver, holders, *, op_number, **_):
        requests.append((holders, op_number))

    monkeypatch.setattr(sync, "fetch", fetch)
    shared: Any = FakeState()
    no_restore: Any = None
    assert state_sync(shared)._fetch_view_state(membership(OTHER, 3), None, 0.0, no_restore) is None
    assert requests == [(frozenset([OTHER]), 3)]
    assert shared.calls == []


def test_a_fetch_learns_of_the_holders_that_are_linked_meanwhile(monkeypatch):
    linked_later, seen = membership(OTHER, 3), []
    news = iter([replace(linked_later, linked=frozenset()), linked_later])

    def fetch(*_, linked, **__):
        seen.extend([linked(), linked()])

    monkeypatch.setattr(sync, "fetch", fetch)
    client: Any = SimpleNamespace(membership=lambda: next(news))
    unused: Any = None
    StateSync(client, unused, unused)._fetch(frozenset([OTHER]), 3, b"", 0.0)
    assert seen == [set(), {OTHER}]
