"""A part of a model as one flat fp32 vector, on the host or where the model is.

The vector is fp32, but any parameter may be bf16 or fp16. Such a parameter starts a round from the
vector's value rounded to its dtype, and Delta is measured from that rounded value. Otherwise every
exchange would pull the vector towards its rounding, and small changes would never add up.

Thread: the user's, unless stated otherwise. A fragment holds references to the parameters, never
copies of them.
"""

from __future__ import annotations

import threading
import weakref
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Any

import torch

from atoll.errors import TensorError
from atoll.model import remote
from atoll.model.flat import passes
from atoll.model.flat.device_copy import DeviceCopy
from atoll.model.flat.passes import Placement
from atoll.model.flat.slices import Band, whole
from atoll.model.tensors import copy_each, local_of
from atoll.storage.checkpoint.strips import Rows

_Remainders = list[torch.Tensor] | None
"""The rounding error that `mix` left in each parameter. None after `scatter`, whose rounding error
follows from the vector."""


class Strip:
    """Presents some rows of a parameter as a parameter (see `atoll.storage.checkpoint.strips`).
    It mimics a DTensor whose local part is this process's share of the rows."""

    def __init__(self, parameter: torch.Tensor, rows: Rows) -> None:
        self.parameter, self.name, self.shape = parameter, rows.name, parameter.shape
        band = whole(tuple(local_of(parameter).shape))
        own = rows.among(band.length)
        self.band = replace(band, begin=own.start, length=len(own))

    def to_local(self) -> torch.Tensor:
        return self.band.of(local_of(self.parameter).data)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class FragmentEntry:
    """One parameter of a fragment.

    Attributes:
        band: The rows that the fragment covers, or None for all local rows.
        begin: The offset in the vector, or None to follow the previous parameter.
    """

    name: str
    parameter: torch.nn.Parameter
    band: Band | None = None
    begin: int | None = None

    @property
    def local(self) -> torch.Tensor:
        """A view of the parameter. Autograd does not see writes, so a pending backward pass
        survives `show`."""
        own: torch.Tensor | Strip = self.parameter
        local = own.to_local() if isinstance(own, Strip) else local_of(own).data
        return local if self.band is None else self.band.of(local)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ModelValues:
    """A fragment's parameters at one moment, from which any range of Delta can be computed.

    The parameters and the rounding errors that `Fragment.mix` left are in the vector's order.
    `parameters` are views of `copy`, fp32 [numel], if there is one, and else the model's own.
    """

    parameters: Sequence[Placement]
    remainders: Sequence[Placement]
    copy: torch.Tensor | None

    def placements_in(self, span: slice) -> list[Placement]:
        """Returns the parameters' parts within `span`, with offsets from its start."""
        return _clipped(self.parameters, span)

    def subtract_remainders(self, span: slice, delta: torch.Tensor) -> None:
        """Subtracts the rounding errors from `delta`, which holds the elements `span`."""
        for values, begin, count, *_ in _clipped(self.remainders, span):
            delta[begin : begin + count].sub_(values)


def _clipped(placements: Sequence[Placement], span: slice) -> list[Placement]:
    first, last = (
        bisect_right(placements, at, key=itemgetter(1)) for at in (span.start, span.stop)
    )
    parts = []
    for values, begin, count, stored, precision in placements[max(0, first - 1) : last]:
        low, high = max(begin, span.start), min(begin + count, span.stop)
        if low < high:
            part = values.view(-1)[low - begin : high - begin]
            parts.append((part, low - span.start, high - low, stored, precision))
    return parts


class Fragment:
    """Maps the parameters of a part of the model to a flat vector of `numel` elements.

    The vector holds only this process's part of a DTensor.
    """

    def __init__(
        self, entries: Sequence[FragmentEntry], *, numel: int = 0, copy: DeviceCopy | None = None
    ) -> None:
        """`numel` makes the vector longer than its parameters. `copy` shares the staging memory of
        another fragment. Raises TensorError for parameters on different devices."""
        self._entries = tuple(entries)
        own = [entry.parameter for entry in entries]
        self._has_strips = any(isinstance(part, Strip) for part in own)
        self._parameters_read = [
            part.parameter if isinstance(part, Strip) else part for part in own
        ]
        self._parts: list[tuple[str, tuple[int, ...], slice]] = []
        end = 0
        for entry, local in zip(entries, self._locals(), strict=True):
            begin = end if entry.begin is None else entry.begin
            end = begin + local.numel()
            self._parts.append((entry.name, tuple(local.shape), slice(begin, end)))
        self.numel = max(end, numel)
        devices = {local.device for local in self._locals()}
        if len(devices) > 1:
            raise TensorError(f"a fragment's parameters are on {len(devices)} devices; use one")
        is_whole = bool(entries) and not entries[0].begin and end == self.numel
        self._is_fp32 = is_whole and all(local.dtype == torch.float32 for local in self._locals())
        self._remainders: _Remainders = None
        self._gathered: tuple[weakref.ref[torch.Tensor], _Remainders] | None = None
        self.on_host = all(device.type == "cpu" for device in devices)
        self.device = next(iter(devices), None)
        """The parameters' device."""
        self._copies = copy

    @property
    def _copy(self) -> DeviceCopy:
        """Copies between the parameters' accelerator and vectors on the host. Its buffer pays
        only if every exchange uses it, so only the reads for a Delta make it."""
        if self._copies is None:
            assert self.device is not None  # a fragment without parameters counts as on the host
            self._copies = DeviceCopy(self.numel, self.device)
        return self._copies

    def _is_on_same_device(self, flat: torch.Tensor) -> bool:
        return self.on_host or flat.is_cuda

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The parameters' shapes, in their order in the vector."""
        return [shape for _, shape, _ in self._parts]

    def named(self, flat: torch.Tensor) -> dict[str, torch.Tensor]:
        """Returns views of `flat` with the parameters' names and shapes."""
        return {name: flat[part].view(shape) for name, shape, part in self._parts}

    def rows_of(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Returns the rows that this fragment covers, of tensors named and shaped like the
        parameters."""
        return {
            entry.name: tensors[entry.name]
            if entry.band is None
            else entry.band.of(tensors[entry.name])
            for entry in self._entries
            if entry.name in tensors
        }

    def gather(self, flat: torch.Tensor) -> None:
        """Copies the parameters into `flat` (numel fp32 elements).

        Scattering the same tensor later restores the parameters and their rounding errors.
        """
        self._gathered = (weakref.ref(flat), self._remainders)
        with torch.no_grad():
            if self._is_on_same_device(flat):
                torch._foreach_copy_(self._views(flat), self._locals())
            elif self._copies is None:
                for view, local in zip(self._views(flat), self._locals(), strict=True):
                    view.copy_(local.float())
            else:
                self._copy.to_host(self._views, self._locals(), flat)()

    def values(
        self, allocate: Callable[[int], torch.Tensor], *, may_change: bool, to_host: bool = False
    ) -> ModelValues:
        """Returns what `subtract_from` would subtract now. If the model `may_change` while that is
        in use, or must go `to_host`, it is copied into a vector from `allocate`."""
        locals_, copy = self._locals(), None
        precisions = [x.dtype if self._remainders is None else torch.float32 for x in locals_]
        remainders = [remainder.contiguous() for remainder in self._remainders or ()]
        if to_host and not self.on_host:
            self._copy.to_host(self._views, locals_, copy := allocate(self.numel))()
            locals_, remainders = self._views(copy), [remainder.cpu() for remainder in remainders]
        elif locals_ and (may_change or not all(local.is_contiguous() for local in locals_)):
            torch._foreach_copy_(views := self._views(copy := allocate(self.numel)), locals_)
            locals_ = views
        return ModelValues(
            parameters=self._placements(locals_, precisions),
            remainders=self._placements(remainders) if remainders else (),
            copy=copy,
        )

    def subtract_from(
        self,
        flat: torch.Tensor,
        out: torch.Tensor,
        *,
        residual: torch.Tensor | None = None,
        decay: float = 1.0,
        reversed_: bool = False,
    ) -> Callable[[], passes.DeltaInfo]:
        """Starts computing out = start - parameters + decay * residual.

        `start` is `flat` rounded to each parameter's dtype, as `scatter` or `mix` left it. With
        `reversed_` the difference is parameters - start, to which only an accelerator adds a
        residual. All vectors are fp32 [numel] on one device. The parameters may change after this
        returns, and it never waits for an accelerator's copy.

        Returns:
            A function that must be called, from any thread, before `out` is read or `flat` changes.
        """
        remainders, locals_ = self._remainders, self._locals()
        precisions = [local.dtype if remainders is None else torch.float32 for local in locals_]
        options: dict[str, Any] = {"residual": residual, "decay": decay, "reversed_": reversed_}

        def subtract_remainders() -> None:
            if remainders is not None:
                torch._foreach_sub_(self._views(out), remainders)

        if self._is_on_same_device(flat):
            with torch.no_grad():
                placed = self._placements([local.contiguous() for local in locals_], precisions)
                return passes.begin_delta(flat, placed, out, then=subtract_remainders, **options)
        with torch.no_grad():
            copied = self._copy.to_host(self._views, locals_, out, remainders)
        once, result = threading.Lock(), list[passes.DeltaInfo]()

        def subtract() -> passes.DeltaInfo:
            with once:
                if not result:
                    copied()
                    placed = self._placements(self._views(out), precisions)
                    result.append(passes.take_delta(flat, placed, out, **options))
            return result[0]

        return subtract

    def scatter(self, flat: torch.Tensor) -> None:
        """Copies `flat` into the parameters."""
        self.mix(flat, 0.0)
        if self._gathered is not None and self._gathered[0]() is flat:
            self._remainders, self._gathered = self._gathered[1], None

    def scatter_work(self, flat: torch.Tensor, theta: torch.Tensor) -> None:
        """Works like `scatter`, for values that differ from the shared parameters `theta`."""
        self.scatter(flat)

    def mix(self, flat: torch.Tensor, alpha: float) -> None:
        """Sets parameters = alpha * parameters + (1 - alpha) * flat.

        The rounding error of a 16-bit parameter is kept, and the next Delta includes it.
        """
        remote.edit(self._parameters_read, overwrites=alpha == 0 and not self._has_strips)
        same_device, locals_ = self._is_on_same_device(flat), self._locals()
        if alpha == 0 and same_device and all(local.is_contiguous() for local in locals_):
            passes.hand_out(flat, self._placements(locals_))
            self._remainders = None
            return
        if not same_device and self._copies is not None:
            flat, same_device = self._copies.to_device(flat), True
        views, remainders = self._views(flat), []
        # Without a buffer for copies, the parameters cross the bus one by one.
        for part in [slice(None)] if same_device else [slice(i, i + 1) for i in range(len(views))]:
            own, new = locals_[part], [view.to(self.device) for view in views[part]]
            with torch.no_grad():
                if alpha == 0:
                    copy_each(own, new)
                elif self._is_fp32:
                    torch._foreach_mul_(own, alpha)
                    torch._foreach_add_(own, new, alpha=1 - alpha)
                else:
                    before: Sequence[torch.Tensor | float] = (
                        self._remainders[part] if self._remainders else [0.0] * len(own)
                    )
                    remainders += [_mixed(*x, alpha) for x in zip(own, before, new, strict=True)]
        self._remainders = remainders or None

    def whole(self, flat: torch.Tensor) -> dict[str, torch.Tensor]:
        """Returns the whole parameters by name, as views of `flat`."""
        return self.named(flat)

    def show(self, flat: torch.Tensor) -> Callable[[], object]:
        """Copies `flat` into the parameters. Returns a function that restores them."""
        own = torch.empty(self.numel, dtype=torch.float32, device="cpu")
        self.gather(own)
        self.scatter(flat)
        return lambda: self.scatter(own)

    def _locals(self) -> list[torch.Tensor]:
        remote.read(self._parameters_read)
        return [entry.local for entry in self._entries]

    def _placements(
        self, values: Sequence[torch.Tensor], precisions: Sequence[torch.dtype] | None = None
    ) -> list[Placement]:
        """Describes `values` to the kernels. `precisions` are the model's dtypes if they differ
        from those of the values."""
        in_model = precisions or [value.dtype for value in values]
        return [
            passes.place(value, part.start, precision)
            for value, (_, _, part), precision in zip(values, self._parts, in_model, strict=True)
        ]

    def _views(self, flat: torch.Tensor) -> list[torch.Tensor]:
        return [flat[part].view(shape) for _, shape, part in self._parts]


def _mixed(
    local: torch.Tensor, remainders: torch.Tensor | float, new: torch.Tensor, alpha: float
) -> torch.Tensor:
    """Sets local = alpha * (local + remainders) + (1 - alpha) * new. Returns the rounding error."""
    exact = (local.float() + remainders).mul_(alpha).add_(new, alpha=1 - alpha)
    local.copy_(exact)
    return exact.sub_(local).to(local.dtype)
