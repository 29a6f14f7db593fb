"""Measures how far a process's batch can be cut, by the losses of real batches and of their parts.

Most losses are a mean over the samples or their targets, or a sum, and any parts add up to them.
Others, as with batch normalization or class weights, only come near. Those are cut for as long as
the difference is small beside that between two batches. bench/results/cut_harms.md has both harms.

Some losses compare samples only once the model has moved, as KTO's does. So the model is also
tried with a fixed pattern added to the output of each layer that is trained.

Thread: the user's. All processes of an island make the same calls, on the same samples.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from statistics import fmean, variance
from typing import Any

import torch

from atoll.data.batch_cut import RULES, Rule, Verdict
from atoll.data.generators import seeded, undisturbed
from atoll.data.spare import batch_parts
from atoll.data.tokens import targets_of
from atoll.restoring.frames import variables_of
from atoll.system.libraries.overrides import Overrides
from atoll.trainers.loaders import TrainerData, gathered
from atoll.trainers.loop.traceless import Reached, traceless

logger = logging.getLogger(__name__)

TOLERANCE = 0.5
"""Parts may miss a batch's loss by this many standard deviations of that loss among batches."""
BATCHES = 8
"""The check compares this many batches, which gives their standard deviation to about a third."""
_MOST_PARTS = 16
"""A loss that is not exact is tried in so many parts at most, which bounds the check's time."""
_CHANCE = 2.5
"""A random loss hardly ever misses itself by this many times its usual difference."""
_SHIFTS = (0.0, 1.0, -1.0)
"""The pattern has the size of a normalized activation. A clamp may hide one of its signs."""
_FEW = 4
"""The check tries the pattern on this many samples, enough to see a loss that compares them."""

Run = Callable[[Any, float], None]
"""Takes a batch, and the part of a whole one that it is. Raises `Reached` with the loss."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """How a trainer computes a batch's loss.

    Attributes:
        prepare: Replaces the trainer's methods for the time of the check. It is called again for a
            second try, if the first batch fails.
        holders: The objects that it may change, apart from the model and the data.
        has_count: Whether the trainer may give the loss a count of the step's targets.
    """

    prepare: Callable[[Overrides, bool], Run]
    holders: Callable[[], Sequence[object]] = tuple
    has_count: bool = False


class _Fails(Exception):
    """The script's code gives no loss for a batch."""


@dataclass(frozen=True, slots=True)
class _Part:
    loss: float
    samples: int
    targets: int


@dataclass(frozen=True, slots=True)
class _Comparison:
    """A batch, and its parts."""

    whole: _Part
    parts: Sequence[_Part]

    def miss(self, rule: Rule) -> float:
        """Returns by how much the parts' weighted losses exceed the batch's."""
        weights = [
            1 if rule == "sum" else part.targets if rule == "targets" else part.samples
            for part in self.parts
        ]
        total = 1 if rule == "sum" else sum(weights) or math.inf
        added = sum(weight * part.loss for weight, part in zip(weights, self.parts, strict=True))
        return added / total - self.whole.loss

    def noise(self, rule: Rule) -> float:
        """Returns the standard deviation of a batch's loss, as its equal parts show it."""
        count, spread = len(self.parts), variance(part.loss for part in self.parts)
        return math.sqrt(spread * count if rule == "sum" else spread / count)


def checked(model: torch.nn.Module, data: TrainerData, trial: Trial, *holders: object) -> Verdict:
    """Returns the verdict on a trainer's loss. It leaves no trace, as `traceless` says."""
    size = data.arguments["batch_size"]
    if size == 1 and not trial.has_count:
        return Verdict()
    with (
        undisturbed(data.holders, variables_of),
        traceless(model, [*trial.holders(), *holders, data.holders]),
        Overrides() as meanwhile,
    ):
        losses = Losses(model, data, meanwhile)
        try:
            first = losses.begin(partial(trial.prepare, meanwhile))
            uses_count = not trial.has_count or losses.of(0, 0, size, weight=2.0) != first
            verdict = Verdict() if size == 1 else _exact(losses) or _near(losses)
        except _Fails as error:
            return Verdict(least=0, why=f"atoll cannot try its loss on parts: the whole {error}")
        finally:
            losses.end()
    return replace(verdict, uses_count=uses_count)


def _exact(losses: Losses) -> Verdict | None:
    """Tries unequal parts, one of which is a single sample."""
    tried = []
    try:
        for at, shift in enumerate(_SHIFTS):
            size = min(losses.size, _FEW) if shift else losses.size
            tried.append(losses.compared(at, sorted({0, 1, 1 + size // 3, size}), shift))
    except _Fails:
        return None
    rule = _best_rule(tried, losses.rounding)
    if _change(tried, rule) <= losses.rounding:
        return Verdict(rule=rule)
    losses.is_shifted = _change(tried[:1], _best_rule(tried[:1], 0)) <= losses.rounding
    return None


def _near(losses: Losses) -> Verdict:
    """Tries ever smaller equal parts."""
    size, verdict = losses.size, Verdict(least=0)
    shifts = [_SHIFTS[1 + at % 2] * losses.is_shifted for at in range(BATCHES)]
    again = [losses.compared(at, (0, size), shift) for at, shift in enumerate(shifts)]
    chance = _CHANCE * _rms([tried.miss("sum") for tried in again])
    for least in _sizes(size):
        ends = range(0, size + 1, least)
        try:
            tried = [losses.compared(at, ends, shift) for at, shift in enumerate(shifts)]
        except _Fails as error:
            return replace(verdict, why=f"a batch of {least} {error}")
        rule = verdict.rule if verdict.least else _best_rule(tried, losses.rounding)
        (miss, noise), change = miss_and_noise(tried, rule), _change(tried, rule)
        is_real = miss > chance and change > losses.rounding
        if is_real and miss > TOLERANCE * noise + chance:
            return replace(verdict, why=f"parts of {least} change a batch's loss by {change:.2%}")
        verdict = Verdict(least=least, rule=rule, change=change * is_real)
    return verdict


def miss_and_noise(tried: Sequence[_Comparison], rule: Rule) -> tuple[float, float]:
    """Returns how far parts are from their batch's loss, and how far batches are from the mean."""
    return _rms([batch.miss(rule) for batch in tried]), _rms([batch.noise(rule) for batch in tried])


def _sizes(size: int) -> Iterator[int]:
    """Yields divisors of a batch's size, each about half of the one before."""
    last = size
    for least in (divisor for divisor in range(size // 2, 0, -1) if not size % divisor):
        if last == size or (2 * least <= last and size <= _MOST_PARTS * least):
            yield (last := least)


def _best_rule(tried: Sequence[_Comparison], rounding: float) -> Rule:
    """A mean over the samples wins unless another rule is clearly better."""
    best = min(RULES, key=lambda rule: _change(tried, rule))
    is_clear = _change(tried, "samples") > max(2 * _change(tried, best), rounding)
    return best if is_clear else "samples"


def _change(tried: Sequence[_Comparison], rule: Rule) -> float:
    """Returns the parts' miss as a fraction of the loss."""
    return _rms([batch.miss(rule) / (abs(batch.whole.loss) or 1) for batch in tried])


def _rms(values: Sequence[float]) -> float:
    return math.sqrt(fmean(value * value for value in values))


class Losses:
    """Computes the losses of some batches of `size` samples, and of their parts."""

    def __init__(self, model: torch.nn.Module, data: TrainerData, meanwhile: Overrides) -> None:
        self.size: int = data.arguments["batch_size"]
        self._load = batch_parts(data.holders[0], data.arguments)
        self._shift, self._seed = 0.0, 0
        self._has_gradients = self._has_raised = self.is_shifted = False
        self._wholes: dict[tuple[int, int, float], _Part] = {}
        self._dtypes = {parameter.dtype for parameter in model.parameters()}
        for layer in model.modules():
            if not layer._modules and any(own.requires_grad for own in layer.parameters()):
                meanwhile.callback(layer.register_forward_hook(self._shifted).remove)

    @property
    def rounding(self) -> float:
        """The fraction by which an exact loss may differ with the batch's shape."""
        return 4e-3 if any(dtype.itemsize < 4 for dtype in self._dtypes) else 2e-5

    def begin(self, prepare: Callable[[bool], Run]) -> _Part:
        """Returns the first batch's loss. A few losses need autograd even for their value."""
        self._run = prepare(False)
        try:
            self._wholes[0, self.size, 0.0] = self.of(0, 0, self.size)
        except _Fails:
            self._run, self._has_gradients = prepare(True), True
            self._wholes[0, self.size, 0.0] = self.of(0, 0, self.size)
        return self._wholes[0, self.size, 0.0]

    def end(self) -> None:
        """A whole pass resets what FSDP and ZeRO-3 have left open in one that has raised."""
        with contextlib.suppress(_Fails):
            if self._has_raised:
                self.of(0, 0, self.size)

    def compared(self, number: int, ends: Sequence[int], shift: float) -> _Comparison:
        self._shift, self._seed = shift, self._seed + 1
        if (whole := (number, ends[-1], shift)) not in self._wholes:
            self._wholes[whole] = self.of(number, 0, ends[-1])
        self._seed += 1
        parts = [self.of(number, *span) for span in pairwise(ends)]
        return _Comparison(self._wholes[whole], parts)

    def of(self, number: int, begin: int, end: int, weight: float = 0.0) -> _Part:
        """Returns the same on all processes. Raises _Fails."""
        found: _Part | str = "reaches no backward pass"
        try:
            with seeded(hash((self._seed, begin))), torch.set_grad_enabled(self._has_gradients):
                targets = targets_of(batch := self._load(number, begin, end))
                self._run(batch, weight or (end - begin) / self.size)
        except Reached as reached:
            found = _Part(float(reached.loss.double().mean()), end - begin, targets)
            found = found if math.isfinite(found.loss) else f"has the loss {found.loss}"
        except Exception as error:  # The script's code may raise anything.
            logger.debug("a batch of %d raises", end - begin, exc_info=True)
            found, self._has_raised = f"raises {type(error).__name__}", True
        every = gathered((found, self._dtypes))
        self._dtypes = every[0][1]
        for result, _ in every:
            if isinstance(result, str):
                raise _Fails(result)
        first: _Part = every[0][0]
        return first

    def _shifted(self, layer: torch.nn.Module, inputs: Any, output: Any) -> Any:
        if type(output) is not torch.Tensor or not output.is_floating_point():
            return None
        self._dtypes.add(output.dtype)
        if not self._shift or output.ndim < 2:
            return None
        pattern = torch.arange(output.shape[-1], device=output.device).square().cos()
        return output + (self._shift * pattern).to(output.dtype)
