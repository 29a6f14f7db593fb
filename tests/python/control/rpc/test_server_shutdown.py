"""A stopped coordinator leaves no gRPC tasks in its event loop."""

from __future__ import annotations

import asyncio
import threading

import grpc
import pytest

from atoll.control.membership.events import CoordinatorOptions
from atoll.control.pb import control_pb2 as pb
from atoll.control.rpc import channel
from atoll.control.rpc.server import CoordinatorServer
from atoll.control.rpc.server_options import ServerOptions

CALLERS, TIMES = 4, 40
TIMEOUT_S = 20.0


def call_until_stopped(port: int, answered: threading.Event) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{port}") as opened:
        status = opened.unary_unary(
            f"/{channel.SERVICE}/Status",
            request_serializer=pb.StatusRequest.SerializeToString,
            response_deserializer=pb.StatusReply.FromString,
        )
        try:
            while True:
                status(pb.StatusRequest())
                answered.set()
        except grpc.RpcError:
            return


async def stop_under_load() -> list[asyncio.Task[object]]:
    """Stops a server under load and returns the gRPC tasks that remain."""
    options = ServerOptions(
        coordinator=CoordinatorOptions(job="reef"), listen="127.0.0.1:0", metrics_port=0
    )
    server = CoordinatorServer(options)
    port = await server.start()
    answered = [threading.Event() for _ in range(CALLERS)]
    callers = [threading.Thread(target=call_until_stopped, args=(port, e)) for e in answered]
    for caller in callers:
        caller.start()
    for event in answered:
        assert await asyncio.to_thread(event.wait, TIMEOUT_S)
    await server.stop()
    left = [t for t in asyncio.all_tasks() if "rpc" in getattr(t.get_coro(), "__name__", "")]
    await asyncio.to_thread(lambda: [caller.join() for caller in callers])
    return left


@pytest.mark.integration
def test_the_loop_can_be_closed_right_after_stop():
    """A call hits the race in about one run of a hundred, hence the repetitions."""
    for _ in range(TIMES):
        assert asyncio.run(stop_under_load()) == []


@pytest.mark.parametrize("ends", [True, False])
def test_the_wait_for_calls_is_bounded(monkeypatch, ends):
    monkeypatch.setattr(channel, "CALLS_END_S", TIMEOUT_S if ends else 0.05)

    async def _schedule_rpc_coro(finished):  # gRPC's name for the task
        await finished.wait()

    async def stopped():
        finished = asyncio.Event()
        task = asyncio.create_task(_schedule_rpc_coro(finished))
        if ends:
            asyncio.get_running_loop().call_later(0.01, finished.set)
        await channel.wait_for_call_tasks()
        return task.done()

    assert asyncio.run(stopped()) == ends
