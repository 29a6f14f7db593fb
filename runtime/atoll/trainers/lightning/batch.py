"""Has Lightning take an island's part of the job's batch, in as many batches as that needs.

A step still advances the count of batches as it does alone, so that `batch_idx` and intervals in
batches keep their meaning.

Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from atoll.system.libraries.overrides import Overrides
    from atoll.trainers.rounds import TrainerRounds


class StepBatches:
    """It acts only in steps that have another number of batches than the script's."""

    def __init__(
        self,
        trainer: Trainer,
        rounds: TrainerRounds,
        overrides: Overrides,
        validated_at: Callable[[], int],
    ) -> None:
        """`validated_at` returns the step of the last validation."""
        self._trainer, self._rounds, self._loop = trainer, rounds, trainer.fit_loop.epoch_loop
        self._validated_at = validated_at
        self._alone, self._first = trainer.accumulate_grad_batches, 0
        self._is_changed, self._epoch_batches = False, trainer.fit_loop.max_batches
        overrides.set(trainer, "accumulate_grad_batches", self._alone)
        overrides.wrap(self._loop, "_accumulated_batches_reached", self._is_complete)
        overrides.wrap(self._loop, "_should_check_val_fx", self._validates)
        overrides.wrap(self._loop.automatic_optimization, "_make_zero_grad_fn", self._zeroing)

    def before_batch(self) -> None:
        """Call it with each batch of the job, before Lightning counts that."""
        own, shape, alone = self._rounds.own_step, self._rounds.step_shape, self._alone
        self._is_changed = own is not None and own.accumulate != alone
        progress = self._loop.batch_progress
        if not shape.index:
            self._first = progress.current.ready
        if own is None or not self._is_changed:
            return
        self._trainer.accumulate_grad_batches = own.accumulate
        count = alone - 1 if self._is_last else min(shape.index, alone - 1)
        if self._first < self._epoch_batches:  # An epoch's last step may have fewer.
            count = min(count, self._epoch_batches - self._first - 1)
        jump = self._first + count - progress.current.ready
        for counts in (progress.current, progress.total):
            counts.ready += jump
            counts.started = counts.processed = counts.completed = counts.ready

    def after_step(self) -> None:
        self._trainer.accumulate_grad_batches = self._alone

    @property
    def _is_last(self) -> bool:
        return self._rounds.step_shape.index + 1 == self._rounds.step_shape.batches

    def _is_complete(self, is_reached: Callable[[], bool]) -> bool:
        return self._is_last if self._rounds.divides else is_reached()

    def _zeroing(self, make: Callable[..., Any], index: int, *more: Any) -> Any:
        if self._is_changed:  # Lightning zeroes the gradients at multiples of the step's batches.
            index = self._rounds.step_shape.index
        return make(index, *more)

    def _validates(self, is_due: Callable[..., bool], *args: Any) -> bool:
        """Validates only between steps. What is due within a step comes before it, where the
        weights are the same, or else after it."""
        trainer, loop = self._trainer, self._loop
        if not self._is_changed:
            return is_due(*args)
        if not self._is_last:
            return False
        every, ready = trainer.val_check_batch, loop.batch_progress.current.ready
        count = (
            loop.batch_progress.total.ready if trainer.check_val_every_n_epoch is None else ready
        )
        if not (every and loop._should_check_val_epoch()):
            return is_due(*args)
        step, since = trainer.global_step, count % every
        coming = 0 if step == trainer.max_steps else min(self._alone, self._epoch_batches - ready)
        is_missed = since < ready - self._first and self._validated_at() != step - 1
        return is_due(*args) or bool(every - since < coming or is_missed)
