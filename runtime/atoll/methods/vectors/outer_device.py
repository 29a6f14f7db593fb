"""Decides where the outer state lives: on the host, or on the accelerator that has the model.

Thread: any.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from atoll.errors import MisuseError

if TYPE_CHECKING:
    import torch

    from atoll.methods.layout import Layout

logger = logging.getLogger(__name__)

T = TypeVar("T")

_SLOTS = 2
"""The outer state has a present slot, and a spare one for the next step."""

_TRAINING_BYTES = 12
"""A parameter's gradient and two moments of an inner optimizer, which come later."""


def device_for(
    wanted: str | torch.device | None,
    layout: Layout,
    *,
    kinds: Sequence[str],
    more_bytes: float,
    why_not: str = "",
) -> torch.device | None:
    """Returns the accelerator, or None for the host. kinds: the vectors of a slot. more_bytes: what
    else a parameter takes. why_not: names work that must be done on the host.

    The host is chosen when it is not `wanted` otherwise, when the accelerator has no room for the
    outer state beside training, and for `why_not`. Raises MisuseError when the model is elsewhere.
    """
    import torch

    if wanted is None or torch.device(wanted).type == "cpu":
        return None
    wanted = torch.device(wanted)
    devices = {part.device for part in layout.fragments if part.device is not None}
    device = devices.pop() if len(devices) == 1 else torch.device("cpu")
    if device.type != wanted.type or wanted.index not in (None, device.index):
        raise MisuseError(f"outer_device is {wanted}, but the model's parameters are on {device}")
    if why_not:
        logger.warning("the outer state stays on the host: %s", why_not)
        return None
    vectors = len(kinds) * _SLOTS + ("momentum" not in kinds)  # Delta lies in a spare momentum.
    needed = (4 * vectors + more_bytes + _TRAINING_BYTES) * layout.numel
    free, _ = torch.cuda.mem_get_info(device)
    free += torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    if needed > free:
        logger.warning(
            "the outer state stays on the host: with gradients and moments %s would need %.1f GiB, "
            "and has %.1f",
            device,
            needed / 2**30,
            free / 2**30,
        )
        return None
    return device


class BesideTraining:
    """Runs exchanges in a stream of their own, so that they and the training do not wait for each
    other. It is always the same stream, because torch caches freed memory by stream."""

    def __init__(self, device: torch.device | None) -> None:
        """device: holds the outer state; None: the host does."""
        import torch

        self._stream: torch.cuda.Stream | None = None
        if device is not None and device.type == "cuda":
            self._stream = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]

    def wrap(self, work: Callable[[], T]) -> Callable[[], T]:
        """Returns `work` for any thread to run. Its kernels follow those that the calling thread
        has queued so far, which may still use the spare slot, and are done when it returns."""
        import torch

        if (stream := self._stream) is None:
            return work
        queued = torch.cuda.current_stream(stream.device).record_event()

        def in_stream() -> T:
            with torch.cuda.stream(stream):
                stream.wait_event(queued)
                try:
                    return work()
                finally:
                    stream.synchronize()

        return in_stream
