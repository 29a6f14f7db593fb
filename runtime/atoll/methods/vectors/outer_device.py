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

_STATE_BUFFERS = 2
"""The outer state has a current buffer, and a spare one for the next step."""

_TRAINING_BYTES = 12
"""Bytes per parameter for the gradient and two optimizer moments, which are allocated later."""


def device_for(
    wanted: str | torch.device | None,
    layout: Layout,
    *,
    kinds: Sequence[str],
    extra_bytes: float,
    why_not: str = "",
) -> torch.device | None:
    """Returns the accelerator for the outer state, or None for the host.

    It falls back to the host if the state would not fit on the accelerator alongside training.

    Args:
        wanted: The user's `outer_device`.
        layout: The model's fragments.
        kinds: The vectors of the state.
        extra_bytes: Additional bytes needed per parameter.
        why_not: If not empty, the reason why the state must stay on the host.

    Raises:
        MisuseError: The model is not on the `wanted` accelerator.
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
    # Delta reuses the spare momentum, if there is one.
    vectors = len(kinds) * _STATE_BUFFERS + ("momentum" not in kinds)
    needed = (4 * vectors + extra_bytes + _TRAINING_BYTES) * layout.numel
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


class ExchangeStream:
    """A CUDA stream for exchanges, so that they and training do not wait for each other.

    One stream serves all exchanges, because torch caches freed memory per stream.
    """

    def __init__(self, device: torch.device | None) -> None:
        """`device` holds the outer state. For None (the host), `wrap` has no effect."""
        import torch

        self._stream: torch.cuda.Stream | None = None
        if device is not None and device.type == "cuda":
            self._stream = torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]

    def wrap(self, work: Callable[[], T]) -> Callable[[], T]:
        """Wraps `work` so that any thread can run it on this stream.

        Its kernels run after those that the caller has queued so far, which may still use the spare
        buffer. They have finished when the wrapper returns.
        """
        import torch

        if (stream := self._stream) is None:
            return work
        queued = torch.cuda.current_stream(stream.device).record_event()

        def in_stream() -> T:
            with torch.cuda.device(stream.device), torch.cuda.stream(stream):
                stream.wait_event(queued)
                try:
                    return work()
                finally:
                    stream.synchronize()

        return in_stream
