"""One exchange and its outer step, chunk by chunk, with the same code on every device.

    measure     Delta = theta - model;  message = C(e + Delta);  encode and send to the host
    reduce      the message again, for the elements that this member sums
    step        e = e + Delta - message;  decode the mean;  theta, momentum = Nesterov(mean)

A *resident* state stays on the accelerator and is stepped in place. If the step is discarded, the
old version is still at its home. Otherwise the state is *paged*: each chunk comes from the host and
goes back there. If the host is the device, it is always paged, in chunks that fit a cache.

Thread: `stage`, `keep_model` and `launch` belong to the engine's caller, the rest to the exchange.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from atoll.model.flat import passes
from atoll.system.accelerator import host_memory
from atoll.system.accelerator.bus import chunks
from atoll.training.rounds.chunks.sample import sample_of
from atoll.training.rounds.chunks.sweep import Sweep

if TYPE_CHECKING:
    from collections.abc import Sequence

    import torch

    from atoll import _core
    from atoll.model.flat.model_values import ModelValues
    from atoll.training.rounds.device_mean import AcceleratorMean, Summed
    from atoll.training.rounds.state.state_buffer import StateBuffer, Vectors

_BEFORE = "momentum before"


class Feedback(Protocol):
    """A `methods.error_feedback.Residual`. Its `e` may be on either side of the bus."""

    e: torch.Tensor
    covers_mean: bool
    keeps_unchanged: bool

    def move_to(self, device: torch.device) -> None: ...
    def note_summed(self, summed: Summed) -> None: ...
    def factors(self, span: slice, now: Summed) -> list[tuple[slice, float]]: ...
    def feed(self, delta: torch.Tensor, e: torch.Tensor, weight: float) -> None: ...
    def left(
        self,
        delta: torch.Tensor,
        e: torch.Tensor,
        weight: float,
        mean: AcceleratorMean,
        span: slice,
    ) -> torch.Tensor: ...


@dataclass(slots=True, eq=False)
class Residence:
    """The accelerator's copy of a state with one fragment, once `is_allowed` is set."""

    device: torch.device | None
    """None for the host."""
    is_allowed: bool = False
    vectors: Vectors = field(default_factory=dict)
    holder: StateBuffer | None = None
    """The version that was last computed in `vectors`."""

    def allow(self, fits: bool) -> None:
        self.is_allowed = fits

    def load(self, buffer: StateBuffer) -> Vectors:
        import torch

        if self.holder is not None:
            self.holder.wait()
        for kind, home in buffer.host.items():
            if kind not in self.vectors:
                self.vectors[kind] = torch.empty(home.shape, dtype=home.dtype, device=self.device)
            self.vectors[kind].copy_(home)
        return self.vectors


class ChunkedOp:
    """Holds what one op needs on its device. Its methods are called in their order here."""

    square = 0.0
    """Delta's squared norm, as of `measure`."""
    products = (0.0, 0.0)
    """`norms.products` of samples of Delta and the mean, as of `step`."""

    def __init__(self, residence: Residence, state: Sequence[StateBuffer], fragment: int) -> None:
        """Frees the paged thetas in `state`, the current buffers, whose merges are over."""
        import torch

        for buffer in state:
            if buffer.on_device and buffer.on_device is not residence.vectors:
                buffer.leave_device()
        self._residence, self._device = residence, residence.device or torch.device("cpu")
        self._numel = numel = state[fragment].home["theta"].numel()
        self._chunks = chunks(numel, on_host=self._device.type == "cpu")
        self._samples: list[torch.Tensor] = []
        self._model: ModelValues | None = None
        self._feedback: Feedback | None = None
        self._is_model_kept = self._has_stepped = False
        self._vectors: Vectors = {}
        self._copied: torch.Tensor | None = None
        self._again = Sweep(numel)  # for Deltas that are computed a second time

    def stage(self, model: ModelValues, anchor: StateBuffer) -> None:
        """Defines Delta as anchor.theta - model."""
        self._model, self._anchor = model, anchor

    def keep_model(self) -> torch.Tensor | None:
        """Returns the staged copy of the model, if there is one, and promises not to change it."""
        self._is_model_kept = True
        return None if self._model is None else self._model.copy

    def launch(self, current: StateBuffer) -> None:
        """Takes the accelerator's vectors from the state, whose write-back must have begun."""
        self._current, self._is_resident = current, self._residence.is_allowed
        if (vectors := current.leave_device()) is self._residence.vectors:
            self._vectors = vectors

    def measure(
        self, mean: AcceleratorMean, feedback: Feedback | None, weight: float
    ) -> passes.DeltaInfo:
        """Checks and measures Delta, if one is staged, and puts the message into `mean`."""
        import torch

        self._mean, self._feedback, self._weight = mean, feedback, weight
        mean.open(self._device)
        if self._model is None:
            return passes.DeltaInfo()
        if feedback is not None and self._is_resident:
            feedback.move_to(self._device)
        sweep, norms = Sweep(self._numel), []
        for chunk in self._chunks:
            sweep.hash("theta", theta := self._read(self._anchor, "theta", chunk))
            delta = sweep.delta(theta, self._model, chunk)
            del theta
            norms.append(torch.linalg.vector_norm(delta))
            self._samples.append(sample_of(delta, chunk.start, self._numel))
            if weight > 0:
                mean.put(chunk, self._fed(delta, chunk), weight)
            del delta
        is_finite, digests = sweep.end()
        self.square = float(torch.stack(norms).square().double().sum()) if norms else 0.0
        return passes.DeltaInfo(finite=is_finite, theta=digests["theta"])

    def theta_digests(self) -> passes.Digests:
        """Hashes the theta that the step will read."""
        sweep = Sweep(self._numel)
        for chunk in self._chunks:
            sweep.hash("theta", self._read(self._current, "theta", chunk))
        return sweep.end()[1]["theta"]

    def reduce(self, *, weight: float, note: int, memo: bytes) -> _core.Outcome:
        """Runs the all-reduce, with the weight of `measure` or with 0."""
        feedback = self._feedback = self._feedback if weight > 0 else None
        waits = feedback is not None and feedback.covers_mean and feedback.keeps_unchanged
        self._mean.use_residual(self._copy_residual if waits else None)
        self._mean.open(self._device)
        return self._mean.reduce(self._message, self._numel, weight=weight, note=note, memo=memo)

    def mean_on_host(self) -> torch.Tensor:
        """Returns the mean until the next op: as it was sent (uint8), or in fp32."""
        import torch

        if not self._mean.is_own:
            return self._mean.as_sent()
        whole = host_memory.zeros(self._numel, dtype=torch.float32)
        for chunk in self._chunks:
            whole[chunk].copy_(self._mean_of(chunk))
        return whole

    def step(
        self, out: StateBuffer, *, eta: float, mu: float, holds_at_zero: bool
    ) -> passes.StepInfo:
        """Takes `passes.take_outer_step` along the mean, and updates the residual."""
        import torch

        from atoll.training.rounds.outliers import norms

        self._current.wait()  # The old version must be at home before it is overwritten.
        sweep, samples, self._has_stepped = Sweep(self._numel), [], True
        # A paged theta replaces the model's copy, so that the merge need not wait for the bus.
        is_spent = not (self._is_model_kept or self._is_resident)
        spent = self._model.copy if self._model is not None and is_spent else None
        for chunk in self._chunks:
            mean = self._mean_of(chunk)
            if self._samples:
                samples.append(sample_of(mean, chunk.start, self._numel))
            self._settle(chunk)
            state = {kind: self._read(self._current, kind, chunk, copy=True) for kind in out.home}
            if "momentum" in state:
                sweep.hash(_BEFORE, state["momentum"])
            sweep.step(
                state["theta"],
                state.get("momentum"),
                mean,
                eta=eta,
                mu=mu,
                holds_at_zero=holds_at_zero,
            )
            for kind, home in out.home.items():
                sweep.hash(kind, state[kind])
                if not self._is_resident:
                    home[chunk].copy_(state[kind], non_blocking=True)
            if spent is not None:
                spent[chunk].copy_(state["theta"])
            del mean, state
        is_finite, digests = sweep.end()
        if self._feedback is not None:
            self._feedback.note_summed(self._mean.summed)
        if samples:
            self.products = norms.products(torch.cat(self._samples), torch.cat(samples))
        if self._is_resident:
            out.hold_on_device(self._vectors, is_ahead=True)
            self._residence.holder = out
        elif spent is not None:
            out.hold_on_device({"theta": spent})
        new = {kind: digests[kind] for kind in out.home}
        return passes.StepInfo(finite=is_finite, digests=new, momentum=digests[_BEFORE])

    def end(self) -> None:
        """Frees the model's copy, and hands back vectors that no step has changed."""
        self._model, self._samples = None, []
        if self._vectors and not self._has_stepped:
            self._current.hold_on_device(self._vectors)

    def _read(
        self, version: StateBuffer, kind: str, span: slice, *, copy: bool = False
    ) -> torch.Tensor:
        """Returns a view of a resident vector, or the host's elements on the device. If that is the
        host, they may be changed only with `copy`."""
        if self._is_resident and version is self._current:
            self._vectors = self._vectors or self._residence.load(version)
            return self._vectors[kind][span]
        return version.host[kind][span].to(self._device, non_blocking=True, copy=copy)

    def _delta(self, span: slice) -> torch.Tensor:
        assert self._model is not None  # only a weight above 0 has a Delta
        return self._again.delta(self._read(self._anchor, "theta", span), self._model, span)

    def _message(self, span: slice) -> torch.Tensor:
        return self._fed(self._delta(span), span)

    def _fed(self, delta: torch.Tensor, span: slice) -> torch.Tensor:
        """Turns Delta into the message, in place."""
        self._mean.set_aside(span, delta)
        if (feedback := self._feedback) is not None:
            e, self._copied = self._copied, None
            feedback.feed(delta, self._residual(span) if e is None else e, self._weight)
        return delta

    def _settle(self, span: slice) -> None:
        """Keeps what the committed op has dropped of the message."""
        if (feedback := self._feedback) is not None:
            self._mean.set_aside(span, delta := self._delta(span))
            left = feedback.left(delta, self._residual(span), self._weight, self._mean, span)
            feedback.e[span].copy_(left, non_blocking=True)

    def _residual(self, span: slice, *, copy: bool = False) -> torch.Tensor:
        assert self._feedback is not None  # only an op with error feedback asks
        factors = self._feedback.factors(span, self._mean.summed)
        e = self._feedback.e[span].to(self._device, non_blocking=True, copy=copy or bool(factors))
        for part, factor in factors:
            e[part].mul_(factor)
        return e

    def _copy_residual(self, span: slice) -> torch.Tensor:
        """The next message reuses the copy, to spare the bus."""
        self._copied = self._residual(span, copy=True)
        return self._copied

    def _mean_of(self, chunk: slice) -> torch.Tensor:
        import torch

        out = torch.empty(chunk.stop - chunk.start, dtype=torch.float32, device=self._device)
        self._mean.read(chunk, out, self._message)
        return out
