"""A question that is asked again and again, over one lasting call.

gRPC's Python server takes new calls one at a time and in order, also those whose callers have given
up. On a busy machine it takes about 15 a second. If eight sites polled with a call each, it would
fall behind, and then answer nobody in time, not even an island that has to reconnect.

Thread: the loop of the caller, or that of the server.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from atoll.system.tasks import running

_EOF = grpc.aio.EOF  # type: ignore[attr-defined]


class Dialogue:
    """The asking end. `begin` opens a call, such as a stub's `Poll`."""

    def __init__(self, begin: Callable[[], Any]) -> None:
        self._begin = begin
        self._call: Any = None
        self._turn = asyncio.Lock()

    async def ask(self, question: Any, timeout_s: float) -> Any:
        """Returns the answer, or None if none comes in time."""
        try:
            async with asyncio.timeout(timeout_s), self._turn:
                return await self._ask_now(question)
        except (TimeoutError, grpc.aio.AioRpcError, asyncio.InvalidStateError):
            return None

    async def _ask_now(self, question: Any) -> Any:
        if self._call is None or self._call.done():
            self._call = self._begin()
        try:
            await self._call.write(question)
            answer = await self._call.read()
        except BaseException:
            self.close()  # A late answer would pass for that to the next question.
            raise
        return None if answer is _EOF else answer

    def close(self) -> None:
        if self._call is not None:
            self._call.cancel()


def answering(
    answer: Callable[[Any, Any], Awaitable[Any]], has_stopped: asyncio.Event
) -> Callable[[Any, Any], Awaitable[None]]:
    """Returns the handler of the answering end. It calls `answer` with each question and gRPC's
    context, until the caller leaves or the server `has_stopped`."""

    async def handle(_questions: Any, context: Any) -> None:
        while True:
            async with running(context.read(), has_stopped.wait()) as (reading, stopping):
                await asyncio.wait([reading, stopping], return_when=asyncio.FIRST_COMPLETED)
                if not reading.done() or reading.result() is _EOF:
                    return
            await context.write(await answer(reading.result(), context))

    return handle
