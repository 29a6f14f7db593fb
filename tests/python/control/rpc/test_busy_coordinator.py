"""A coordinator keeps answering on a machine whose cores or disk are busy."""

import asyncio
import contextlib
import threading
from dataclasses import replace

import pytest
from test_store import SNAPSHOT

from atoll.control.rpc.dialogue import Dialogue
from atoll.control.store.sqlite import SqliteStore
from atoll.storage.checkpoint import other_sites
from atoll.storage.checkpoint.storage import open_storage
from atoll_launcher.islands.resuming.known_checkpoints import HostMemory
from atoll_launcher.islands.starting.embedded import EmbeddedCoordinator, run_embedded
from atoll_launcher.watch.observer import Observer
from testbed.threads.harness import TIMEOUT_S, async_test


@async_test
async def test_a_launcher_polls_over_one_call(monkeypatch):
    begun, begin = [], Observer._begin_poll
    monkeypatch.setattr(Observer, "_begin_poll", lambda *given: begun.append(1) or begin(*given))
    async with run_embedded(EmbeddedCoordinator(job="reef", min_islands=1)) as leader:
        observer = Observer(leader.address, lambda _: None, lambda _: None)
        statuses = await asyncio.gather(*(observer.refresh() for _ in range(5)))
    assert [status.job for status in statuses] == ["reef"] * 5
    assert len(begun) == 1
    assert await observer.refresh() is None
    await observer.close()


class Call:
    """Answers with the question, but never to a 0."""

    def __init__(self):
        self.answers, self.is_cancelled = asyncio.Queue(), False

    def done(self):
        return self.is_cancelled

    def cancel(self):
        self.is_cancelled = True

    async def write(self, question):
        if question:
            self.answers.put_nowait(question)

    async def read(self):
        return await self.answers.get()


@async_test
async def test_a_late_answer_does_not_pass_for_that_to_the_next_question():
    calls = []
    with contextlib.closing(Dialogue(lambda: calls.append(Call()) or calls[-1])) as dialogue:
        assert await dialogue.ask(0, 0.01) is None
        calls[0].answers.put_nowait("late")
        assert await dialogue.ask(1, TIMEOUT_S) == 1
    assert [call.is_cancelled for call in calls] == [True, True]


@pytest.mark.parametrize("kind", ["sqlite", "beside the checkpoints"])
@async_test
async def test_no_store_waits_for_its_disk_in_the_loop(kind, tmp_path, monkeypatch):
    writers = []

    def write(*_):
        writers.append(threading.current_thread())

    monkeypatch.setattr(SqliteStore, "_put", write)
    monkeypatch.setattr(other_sites, "_put", write)
    store = HostMemory(open_storage(str(tmp_path)), ["palm"])
    if kind == "sqlite":
        store = SqliteStore(tmp_path / "store")
    await store.save(replace(SNAPSHOT, stored={"palm": 1, "fern": 2}))
    await store.close()
    assert writers
    assert threading.current_thread() not in writers
