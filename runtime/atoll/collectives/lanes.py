"""Copies between an accelerator and the host, beside the stream that computes.

The host neither waits for a copy when it begins one, nor does the accelerator compute nothing
meanwhile. Whoever is to read what was copied waits for its event.

Thread: any; the current stream is the calling thread's.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import torch


class Event(Protocol):
    """Marks the end of a copy, like torch's events."""

    def query(self) -> bool: ...
    def synchronize(self) -> None: ...


class Lane(Protocol):
    """Copies of one accelerator, one after the other."""

    def came(self) -> None:
        """The current stream is making something that is to be copied."""

    def collect(self, tensors: Sequence[torch.Tensor]) -> None:
        """The current stream may read these, whichever stream has made them; they are free then."""

    def run(self, copy: Callable[[], object]) -> Event:
        """Runs the copy after all work that is queued on the current stream. Its source must not
        change until the event."""

    def join(self, event: Event) -> None:
        """The current stream goes on when that copy is over; the host does not wait."""


class StreamLane:
    """A lane with a stream of its own."""

    def __init__(self, device: torch.device) -> None:
        import torch

        self._device = device
        self._stream = torch.Stream(device)
        self._makers: set[torch.Stream] = set()

    def came(self) -> None:
        # Autograd runs a hook on the stream that its parameter was used on, which need not be that
        # of others.
        self._makers.add(self._now())

    def collect(self, tensors: Sequence[torch.Tensor]) -> None:
        now = self._now()
        others = self._makers - {now}
        for stream in others:
            now.wait_stream(stream)
        for tensor in tensors if others else ():
            tensor.record_stream(now)  # its memory belongs to the stream that made it

    def run(self, copy: Callable[[], object]) -> Event:
        self._stream.wait_stream(self._now())
        with self._stream:
            copy()
        return self._stream.record_event()

    def join(self, event: Event) -> None:
        now: object = self._now()
        now.wait_event(event)  # type: ignore[attr-defined]

    def _now(self) -> torch.Stream:
        import torch

        return torch.accelerator.current_stream(self._device)


@cache
def lane_of(device: torch.device) -> Lane:
    """Returns this process's lane for an accelerator."""
    return StreamLane(device)
