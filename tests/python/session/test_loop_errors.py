"""The sessions of a process share gRPC's poller, whose harmless errors are not printed."""

from types import SimpleNamespace

import pytest

from atoll.control.rpc.channel import on_loop_error

POLLER = "Exception in callback PollerCompletionQueue._handle_events()"


@pytest.mark.parametrize(
    ("message", "error", "is_printed"),
    [
        (POLLER, BlockingIOError(), False),
        (POLLER, RuntimeError("Event loop is closed"), False),
        (POLLER, RuntimeError("another fault"), True),
        ("Exception in callback report()", RuntimeError("Event loop is closed"), True),
    ],
)
def test_only_events_that_were_meant_for_another_session_are_ignored(message, error, is_printed):
    printed = []
    loop = SimpleNamespace(default_exception_handler=printed.append)
    on_loop_error(loop, {"message": message, "exception": error})
    assert bool(printed) == is_printed
