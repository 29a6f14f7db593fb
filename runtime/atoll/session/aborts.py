"""Lets a process store its last round before C++ code ends it by an uncaught exception.

NCCL's watchdog does that a minute after a collective has failed or timed out, which a large state
outlasts. atoll changes none of torch's time-outs, so a collective hangs no longer than it does
alone. It only holds back `std::terminate`, which runs on the failing thread and is no signal
handler. torch's monitor still aborts after TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC.

Thread: any.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import os
from collections.abc import Callable
from functools import cache

_Handler = ctypes.CFUNCTYPE(None)

_sessions: dict[object, tuple[Callable[[], None], Callable[[], None]]] = {}


def hold(session: object, store: Callable[[], None], wait: Callable[[], None]) -> None:
    """Has an abort call `store` and then `wait`, until `release`."""
    _sessions[session] = store, wait
    with contextlib.suppress(OSError):  # The machine has another C++ library.
        _install()


def release(session: object) -> None:
    _sessions.pop(session, None)


@cache
def _install() -> object:
    """Returns the handler, which the cache keeps alive."""

    def on_terminate() -> None:
        try:
            for calls in zip(*_sessions.copy().values(), strict=True):  # Parts await each other.
                for call in calls:
                    call()
        finally:
            previous()  # It prints the exception, and aborts.

    set_terminate = ctypes.CDLL("libstdc++.so.6")["_ZSt13set_terminatePFvvE"]
    set_terminate.restype = _Handler
    previous = set_terminate(handler := _Handler(on_terminate))
    atexit.register(set_terminate, previous)  # An interpreter that has ended cannot run it.
    os.register_at_fork(after_in_child=lambda: set_terminate(previous))
    return handler
