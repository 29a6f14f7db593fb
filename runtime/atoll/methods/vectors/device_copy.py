"""Vectors on their way between an accelerator and the host."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import torch

    Views = Callable[[torch.Tensor], list[torch.Tensor]]


class DeviceCopy:
    """Copies one fragment between an accelerator and the host: pinned memory, a stream of its own.

    The training stream only copies inside the accelerator. The copy over the bus runs beside it, so
    neither the host nor the next training step waits for it. Thread: the user's, but for what
    `to_host` returns, which is for any.
    """

    def __init__(self, numel: int, device: torch.device) -> None:
        """numel: of the longest vector."""
        import torch

        self._device = device
        self._flat = torch.empty(numel, dtype=torch.float32, device=device)
        self._stream: torch.cuda.Stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._on_device: torch.cuda.Event = torch.cuda.Event()  # type: ignore[no-untyped-call]
        self._last: torch.cuda.Event | None = None

    def to_host(
        self,
        views: Views,
        parameters: Sequence[torch.Tensor],
        flat: torch.Tensor,
        more: Sequence[torch.Tensor] | None = None,
    ) -> Callable[[], None]:
        """Copies parameters (+ more), as they are now, into `flat` on the host (better pinned).

        Returns what waits for the copy.
        """
        import torch

        if self._last is not None:
            self._last.synchronize()  # of a period ago: `_flat` is to be written again
        self._on_device.synchronize()
        now = torch.cuda.current_stream(self._device)
        now.wait_stream(self._stream)
        ours = self._flat[: flat.numel()]
        torch._foreach_copy_(views(ours), list(parameters))
        if more is not None:
            torch._foreach_add_(views(ours), list(more))
        self._stream.wait_stream(now)
        with torch.cuda.stream(self._stream):
            flat.copy_(ours, non_blocking=True)
            copied = torch.cuda.Event()  # type: ignore[no-untyped-call]
            copied.record(self._stream)
        self._last = copied
        return copied.synchronize

    def to_device(self, flat: torch.Tensor) -> torch.Tensor:
        """`flat`, from the host, in the accelerator's memory, for the training stream: until the
        next call. `flat` must not change before the next `to_host` or `wait`, which wait for it."""
        import torch

        now = torch.cuda.current_stream(self._device)
        self._stream.wait_stream(now)
        with torch.cuda.stream(self._stream):
            ours = self._flat[: flat.numel()]
            ours.copy_(flat, non_blocking=True)
            self._on_device.record(self._stream)
        now.wait_event(self._on_device)
        return ours

    def wait(self) -> None:
        """Waits until the last `to_device` has read its source."""
        self._on_device.synchronize()
