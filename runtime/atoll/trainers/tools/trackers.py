"""Lets only one island open a run with the trackers of `report_to`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from atoll.system.libraries.after_import import around

_OPENING = ("on_init_end", "on_train_begin")


def guard_trackers(integration_utils: Any, publishes: Callable[[], bool | None]) -> None:
    """Wraps the trackers' callbacks. Their events wait while `publishes` is None. Those that open
    a run also wait while it is False, because this island may take over from a lost one."""
    held: defaultdict[object, list[tuple[str, Callable[[], Any]]]] = defaultdict(list)

    def on(name: str, event: Callable[..., Any], tracker: Any, *args: Any, **kwargs: Any) -> Any:
        if is_publisher := publishes():
            for _, earlier in held.pop(tracker, ()):
                earlier()
            return event(tracker, *args, **kwargs)
        held[tracker].append((name, partial(event, tracker, *args, **kwargs)))
        if is_publisher is False:
            held[tracker] = [call for call in held[tracker] if call[0] in _OPENING]
        if name == "on_train_end":
            del held[tracker]
        return None

    for kind in integration_utils.INTEGRATION_TO_CALLBACK.values():
        for name in dir(kind):
            if name.startswith("on_"):
                around(kind, name, partial(on, name))
