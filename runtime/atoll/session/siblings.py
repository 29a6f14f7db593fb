"""Siblings are the peers that one process runs, one for each shard group that it serves.

A process usually serves one shard group. In a small island it serves several. Each sibling then
runs the user's call in a separate thread, because the peers of an island wait for one another. The
user's thread blocks meanwhile, so the model does not change concurrently.
"""

from __future__ import annotations

import queue
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent import futures
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from atoll import errors

_T = TypeVar("_T")
_R = TypeVar("_R")

_SAME_ERROR_S = 10.0
"""An error that all peers share, such as an aborted op, reaches all siblings within this time."""


def groups_of(process: int, processes: int, groups: int) -> range:
    """Returns the consecutive shard groups that a process serves. Requires processes <= groups."""
    return range(process * groups // processes, (process + 1) * groups // processes)


class _SiblingFailed(errors.SessionClosed):
    """A sibling raised an error before it reached the barrier."""


class SiblingThreads:
    """Owns one thread for each sibling of a process.

    Args:
        close_sessions: Closes all siblings' sessions, which unblocks the calls that wait in them.
    """

    def __init__(self, count: int, close_sessions: Callable[[], None]) -> None:
        self._close_sessions = close_sessions
        self._barrier = threading.Barrier(count)
        self._values: list[Any] = [None] * count
        self._result: Any = None
        self._running = threading.Lock()
        self._is_closed = False
        self._queues = [queue.SimpleQueue[Callable[[], None] | None]() for _ in range(count)]
        for work in self._queues:
            threading.Thread(target=_serve, args=(work,), name="atoll-sibling", daemon=True).start()

    def run(self, call: Callable[[_T], _R], siblings: Sequence[_T]) -> list[_R]:
        """Runs `call(sibling)` for all siblings concurrently and returns the results in order.

        If a call fails, raises the first sibling's error. Unless all calls failed with the same
        type of error, the siblings are out of step and their sessions are closed.
        """
        with self._running:
            if self._is_closed:
                raise errors.SessionClosed("the session is closed")
            calls = [
                _start(work.put, call, one)
                for work, one in zip(self._queues, siblings, strict=True)
            ]
            in_step = False
            try:
                futures.wait(calls, return_when=futures.FIRST_EXCEPTION)
                if not _errors_of(calls):
                    in_step = True
                    return [one.result() for one in calls]
                self._barrier.abort()
                futures.wait(calls, _SAME_ERROR_S)
                failures = _errors_of(calls)
                in_step = len(failures) == len(calls) and len(set(map(type, failures))) == 1
                if in_step:
                    self._barrier.reset()
                raise min(failures, key=lambda error: isinstance(error, _SiblingFailed))
            finally:
                if not in_step:  # Ctrl-C gets here, too.
                    self.close()
                    self._close_sessions()
                    futures.wait(calls, _SAME_ERROR_S)

    def together(self, index: int, value: _T, combine: Callable[[list[_T]], _R]) -> _R:
        """Implements `Sibling.together` for sibling number `index`."""
        self._values[index] = value
        try:
            self._barrier.wait()
            if index == 0:
                values, self._values = self._values, [None] * len(self._values)
                self._result = combine(values)
            self._barrier.wait()
        except threading.BrokenBarrierError:
            raise _SiblingFailed("another peer of this process has failed") from None
        return cast("_R", self._result)

    def close(self) -> None:
        """Stops the threads once their current calls have returned."""
        self._is_closed = True
        self._barrier.abort()
        for work in self._queues:
            work.put(None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sibling:
    """Identifies a peer within its process and island.

    Attributes:
        process: The process's index in its island.
        processes: The number of processes in the island.
        index: The peer's index in its process.
        threads: The siblings' threads, or None unless the island is small.
    """

    process: int
    processes: int
    index: int = 0
    threads: SiblingThreads | None = None

    @property
    def is_first(self) -> bool:
        """Whether this peer is responsible for per-process objects, such as the optimizer."""
        return self.index == 0

    def together(self, value: _T, combine: Callable[[list[_T]], _R]) -> _R:
        """Waits for all siblings; the first one combines their values, and all get the result."""
        if self.threads is None:
            return combine([value])
        return self.threads.together(self.index, value, combine)

    def once(self, work: Callable[[], _R]) -> _R:
        """Waits for all siblings; the first one runs `work`, and all get the result."""
        return self.together(None, lambda _: work())


def run_in_new_threads(call: Callable[[_T], _R], siblings: Sequence[_T]) -> list[_R]:
    """Runs `call(sibling)` for all siblings, even while their usual threads are blocked."""

    def submit(run: Callable[[], None]) -> None:
        threading.Thread(target=run, name="atoll-sibling", daemon=True).start()

    calls = [_start(submit, call, one) for one in siblings]
    futures.wait(calls)
    return [one.result() for one in calls]


def _serve(work: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    for call in iter(work.get, None):
        call()


def _start(
    submit: Callable[[Callable[[], None]], None], call: Callable[[_T], _R], sibling: _T
) -> futures.Future[_R]:
    future = futures.Future[_R]()
    # torch keeps the current device and stream for each thread; siblings must use the caller's.
    cuda = sys.modules.get("torch.cuda")
    stream = cuda.current_stream() if cuda is not None and cuda.is_initialized() else None

    def run() -> None:
        try:
            if cuda is not None and stream is not None:
                cuda.set_device(stream.device)
                cuda.set_stream(stream)
            future.set_result(call(sibling))
        except BaseException as error:  # noqa: BLE001 - the user's thread raises it
            future.set_exception(error)

    submit(run)
    return future


def _errors_of(calls: Sequence[futures.Future[_R]]) -> list[BaseException]:
    return [error for call in calls if call.done() and (error := call.exception()) is not None]
