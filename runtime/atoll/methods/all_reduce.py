"""The exchange of DiLoCo: an all-reduce gives every member the weighted mean of all Deltas."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

from atoll.accelerator import bus
from atoll.collectives.options import PLANS, codec_name, one_of
from atoll.course.settings import HOLDS_AT_ZERO, LEAD
from atoll.methods import traffic
from atoll.methods.batch_size import squared_norm
from atoll.methods.error_feedback import Residual
from atoll.rounds.device_mean import AcceleratorMean
from atoll.rounds.exchange import Exchange, Exchanged, Mean, Staged
from atoll.rounds.options import restrict
from atoll.vectors.encoded import CODECS, decode, encode
from atoll.vectors.exact import BLOCK, ExactNumbers, exact_ranges

if TYPE_CHECKING:
    from collections.abc import Callable

    import torch

    from atoll import _core
    from atoll.course.settings import Settings
    from atoll.methods.batch_size import AdaptiveBatchSize
    from atoll.rounds.shared import SharedOuter
    from atoll.state.parity import Vote
    from atoll.vectors.passes import DeltaInfo

_HOOKS = ("run", "take_delta", "read_delta", "delta_buffer", "after_outer_step", "extra_payload")
"""A subclass that overrides one of these gets whole vectors."""


class AllReduce(Exchange[Mean]):
    """Averages the outer gradients. Each member sends 2 (N - 1) / N times the encoded fragment."""

    residual_type = Residual
    spares_small_tensors = False
    """Whether they travel in fp32, beside a codec that has kernels for accelerators."""
    exact_zeros = frozenset({"two_bit"})
    """In these codecs a mean of 0 counts as a number that no island has changed, which the outer
    step then holds. With any other it is the paper's step."""

    def __init__(
        self,
        codec: str | None = None,
        plan: str = "auto",
        *,
        error_feedback: bool = False,
        adaptive_batch: AdaptiveBatchSize | None = None,
    ) -> None:
        """See `DiLoCo` for the arguments. Raises MisuseError if they conflict."""
        super().__init__({} if codec is None else {"codec": codec_name(codec)})
        one_of("plan", plan, PLANS)
        restrict(
            self, codec=codec, error_feedback=bool(error_feedback), adaptive_batch=adaptive_batch
        )
        if adaptive_batch is not None:
            adaptive_batch.constrain(self)
        if error_feedback and codec not in CODECS:
            self.why_on_host = f"error feedback with {codec} is computed there"
        # Per parameter: two fp32 residuals (current and pending), and up to 1 encoded byte.
        self.own_bytes = 8.0 * error_feedback + (codec in CODECS)
        self.works_in_slabs = all(getattr(type(self), x) is getattr(AllReduce, x) for x in _HOOKS)
        self._given_plan = plan
        self._set_codec(codec)
        self.residuals: list[Residual] = []
        self.exact: list[ExactNumbers] = []
        self._keeps_unchanged = False  # The job's rules are known once it has been joined.
        self._has_feedback, self._adaptive = error_feedback, adaptive_batch
        self._on_accelerator: AcceleratorMean | None = None

    def open(self, shared: SharedOuter) -> None:
        super().open(shared)
        name = codec_name(self.codec)
        sizes = [fragment.numel for fragment in shared.layout.fragments]
        shared.keep_past_steps(None if self.codec is None else name)
        if self._has_feedback:
            device = shared.device if shared.residence is None else None
            pin = shared.device is not None and shared.device.type == "cuda"
            self.residuals = [self.residual_type(size, name, device, pin=pin) for size in sizes]
        if self.spares_small_tensors:
            shapes = [fragment.shapes for fragment in shared.layout.fragments]
            self.exact = [*map(ExactNumbers, exact_ranges(shapes, shards=shared.session.shards))]
        self._open_accelerator()

    @property
    def settings(self) -> Settings:
        # Residuals and extra payloads suit only some codecs.
        return {} if self._has_feedback or self._has_extra else {"codec": self.codec}

    @property
    def _has_extra(self) -> bool:
        return bool(self._adaptive) or type(self).extra_payload is not AllReduce.extra_payload

    def moves_unchanged(self) -> bool:
        has_ternary = self.shared.course.rules > 1 and self.plan == "direct" and not self._has_extra
        return not has_ternary if self.codec == "two_bit" else "minmax" in codec_name(self.codec)

    def op_settings(self, planned: Settings) -> Settings:
        is_exact = codec_name(planned.get("codec", self.codec)) in self.exact_zeros
        holds = is_exact and self.shared.course.rules > 1
        return {**planned, HOLDS_AT_ZERO: True} if holds else planned

    def adjust(self, changed: Settings) -> None:
        codec, keeps = changed.get("codec", self.codec), self.shared.course.rules > 1
        if (codec, keeps) != (self.codec, self._keeps_unchanged):
            self._set_codec(codec)
            self._keeps_unchanged = keeps
            for residual in self.residuals:
                residual.keeps_unchanged = keeps
            self._open_accelerator()
        if self._on_accelerator is not None and keeps and codec == "two_bit":
            self._on_accelerator.lead = changed.get(LEAD, 1.0)

    def _set_codec(self, codec: str | None) -> None:
        self.codec, plan = codec, self._given_plan
        # A ring would round at every hop, whereas the papers round an outer gradient once.
        self.plan = "direct" if codec is not None and plan == "auto" else plan

    def _open_accelerator(self) -> None:
        self._on_accelerator = None
        needs_sums = any(one.covers_mean and one.codec == self.codec for one in self.residuals)
        keeps, has_extra = self._keeps_unchanged, self._has_extra
        exact = self.exact if keeps and self.codec in CODECS else []
        ternary = keeps and self.codec == "two_bit" and self.plan == "direct" and not has_extra
        needs_sums |= ternary or any(one.count for one in exact)
        if (shared := self.shared).device is not None or needs_sums:
            self._on_accelerator = AcceleratorMean(
                shared.session,
                max(fragment.numel for fragment in shared.layout.fragments),
                codec=self.codec,
                plan=self.plan,
                channel=shared.channel,
                ternary=ternary,
                exact=exact,
            )

    def take_delta(self, staged: Staged, theta: torch.Tensor) -> Callable[[], DeltaInfo]:
        if (slabs := staged.slabs) is None:
            return self.shared.layout.fragments[staged.fragment].subtract_from(theta, staged.delta)
        # A cycle through `staged.ready` would delay the end of its lease.
        contribution = weakref.proxy(staged)

        def measure() -> DeltaInfo:
            assert self._on_accelerator is not None  # slabs exist only there
            self._on_accelerator.fragment = contribution.fragment
            residual = self.residual_for(contribution)
            return slabs.measure(self._on_accelerator, residual, contribution.weight)

        return measure

    def run(self, staged: Staged, vote: Vote) -> tuple[Exchanged, Mean]:
        if self._on_accelerator is not None:
            self._on_accelerator.fragment = staged.fragment
        if (slabs := staged.slabs) is not None:
            outcome = self._reduce(staged.delta, staged.delta, staged, vote)
            exchanged = self.describe(outcome, outcome.weights, result=slabs.mean_on_host)
            return exchanged, Mean(total=staged.delta, weight=outcome.total_weight, slabs=slabs)
        if self._on_accelerator is not None and staged.weight > 0:
            self._on_accelerator.set_aside(slice(0, staged.delta.numel()), staged.delta)
        residual = self.residual_for(staged)
        if residual is not None:
            residual.fed(staged.delta, staged.weight, out=staged.delta)
        mean, extra = staged.spare.theta, self.extra_payload(staged)
        if extra is None:
            outcome = self._reduce(staged.delta, mean, staged, vote)
            exchanged = self.describe(outcome, outcome.weights, result=self._sent(mean, outcome))
        else:
            import torch

            message = torch.cat([staged.delta, extra])
            outcome = self._reduce(message, total := torch.empty_like(message), staged, vote)
            mean, extra = torch.split(total, [mean.numel(), extra.numel()])
            exchanged = self.describe(outcome, outcome.weights, result=mean)
            self.receive_extra(staged, exchanged, mean, extra)
        if residual is not None and staged.weight > 0:
            self._settle(residual, staged.delta)
        return exchanged, Mean(total=mean, weight=outcome.total_weight)

    def rounds_alone(self) -> bool:
        """Returns whether a lone member rounds its mean, as it would in company. An exact mean is
        too large for a joiner to catch up with."""
        return self.shared.is_join_long

    def _sent(
        self, mean: torch.Tensor, outcome: _core.Outcome
    ) -> torch.Tensor | Callable[[], torch.Tensor]:
        """Returns the mean's encoding if that is at hand, or else the mean."""
        import torch

        from atoll import _core

        if (staging := self._on_accelerator) is not None:
            return mean if staging.is_own else staging.as_sent
        if outcome.members > 1 or self.codec is None or not self.rounds_alone():
            return mean
        name = codec_name(self.codec)
        wire = mean.new_empty(_core.encoded_bytes(name, len(mean)), dtype=torch.uint8)
        encode(name, mean, wire)
        decode(name, wire, mean)
        return wire

    def _settle(self, residual: Residual, message: torch.Tensor) -> None:
        if not residual.covers_mean:
            residual.delivered()
            return
        assert self._on_accelerator is not None  # see `_open_accelerator`
        for slab in bus.slabs(message.numel(), on_host=not message.is_cuda):
            e = residual.e[slab]
            e.copy_(self._on_accelerator.rounding(slab, message[slab].clone(), e))

    def residual_for(self, staged: Staged) -> Residual | None:
        """Returns the residual to feed into this contribution, if any."""
        return self.residuals[staged.fragment] if self.residuals and staged.weight else None

    def extra_payload(self, staged: Staged) -> torch.Tensor | None:
        """Returns a vector to average in the same op as Delta, or None. Its length must be the same
        on every member."""
        if self._adaptive is None:
            return None
        return staged.delta.new_tensor([squared_norm(staged.delta) if staged.weight else 0.0])

    def receive_extra(
        self, staged: Staged, exchanged: Exchanged, mean: torch.Tensor, extra: torch.Tensor
    ) -> None:
        """Handles `extra`, the mean of the members' extra payloads."""
        assert self._adaptive is not None  # otherwise there was no extra payload
        exchanged.batch_size = self._adaptive.decide(self.shared, exchanged, mean, float(extra))

    def _reduce(
        self, message: torch.Tensor, total: torch.Tensor, staged: Staged, vote: Vote
    ) -> _core.Outcome:
        """Averages the messages, and does so again without the outliers if there are any."""
        outcome = self._reduce_once(message, total, staged, vote)
        while self.outliers(staged, outcome, outcome.weights):
            staged.is_oldest.wait()  # a joiner between the attempts needs the state before this op
            self.shared.repeat_op()
            outcome = self._reduce_once(message, total, staged, vote)
        return outcome

    def _reduce_once(
        self, message: torch.Tensor, total: torch.Tensor, staged: Staged, vote: Vote
    ) -> _core.Outcome:
        weight, note, memo = staged.weight, staged.note(vote), staged.memo
        if self._on_accelerator is not None:
            self._on_accelerator.rounds_alone = weight > 0 and self.rounds_alone()
            self._on_accelerator.residual = self._waiting_residual(staged)
            if staged.slabs is not None:
                return staged.slabs.reduce(
                    self._on_accelerator, weight=weight, note=note, memo=memo
                )
            return self._on_accelerator.mean(message, total, weight=weight, note=note, memo=memo)
        return self.shared.session.all_reduce(
            message,
            total,
            op="avg",
            weight=weight,
            codec=self.codec,
            plan=self.plan,
            note=note,
            memo=memo,
            channel=self.shared.channel,
        ).wait()

    def _waiting_residual(self, staged: Staged) -> Callable[[slice], torch.Tensor] | None:
        residual = self.residual_for(staged)
        if residual is None or not (residual.covers_mean and residual.keeps_unchanged):
            return None
        if staged.slabs is not None:
            return staged.slabs.copy_residual
        return lambda slab: residual.e[slab].clone()

    def drop_work(self) -> None:
        """A residual belongs to weights that the job has left behind, and is not screened."""
        super().drop_work()
        for residual in self.residuals:
            residual.e.zero_()

    def own_tensors(self) -> dict[str, torch.Tensor]:
        return {f"residual.{n}": residual.e for n, residual in enumerate(self.residuals)}

    def bytes_per_round(self, members: int) -> float:
        from atoll import _core

        name, extra = codec_name(self.codec), int(self._adaptive is not None)
        fragments = self.shared.layout.fragments
        encoded = sum(_core.encoded_bytes(name, fragment.numel + extra) for fragment in fragments)
        if self.codec in CODECS and self.shared.course.rules > 1:
            encoded += sum(_core.encoded_bytes(name, BLOCK * x.blocks(name)) for x in self.exact)
        return traffic.all_reduce_bytes(encoded, members)
