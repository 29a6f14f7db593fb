"""Lightning's Trainer as an island of a job.

    trainer = Trainer(max_steps=1000, callbacks=[AtollCallback(sync_every=50)])

Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import torch
from lightning.pytorch import Callback
from torch.utils.data import DataLoader, RandomSampler

from atoll import errors
from atoll.trainers.rounds import TrainerRounds

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

    from atoll.methods.method import Method


class AtollCallback(Callback):
    """Runs a Lightning Trainer as an island. The module must have exactly one optimizer.

    It joins the job when training begins, steps the method after each optimizer step, stops the
    trainer after the job's last round, and leaves the job's parameters in the module.

    A loader that shuffles without a generator gets a different seed on each island. On an island
    that joins late, a LambdaLR that steps with the optimizer resumes at the job's step.
    """

    def __init__(
        self,
        method: type[Method] | None = None,
        *,
        rounds: int | None = None,
        validation: str = "val_loss",
        settings: Mapping[str, object] | None = None,
        **options: Any,
    ) -> None:
        """Raises MisuseError if `rounds` is below 1.

        Args:
            method: The method's class. Defaults to `atoll.DiLoCo`.
            rounds: The job's total rounds. Defaults to the trainer's steps divided by `sync_every`.
            validation: The metric to report as the validation loss.
            settings: Passed to `atoll.join`.
            options: Passed to the method, for example `sync_every`.
        """
        self.rounds = TrainerRounds(method, rounds=rounds, settings=settings, options=options)
        """Gives access to the job's `method` and `session` during training."""
        self._validation = validation
        self._losses: list[torch.Tensor] = []
        self._steps = 0
        self._is_training = False

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if len(trainer.optimizers) != 1:
            raise errors.MisuseError(
                f"the module has {len(trainer.optimizers)} optimizers; an outer method takes one"
            )
        optimizer = getattr(trainer.optimizers[0], "optimizer", trainer.optimizers[0])
        self.rounds.begin(pl_module, optimizer, steps=trainer.estimated_stepping_batches)
        self._is_training = True
        self._steps = trainer.global_step
        seed = self.rounds.seed(torch.initial_seed())
        for loader in _loaders(trainer.train_dataloader):
            sampler = loader.sampler
            if isinstance(sampler, RandomSampler) and sampler.generator is None:
                sampler.generator = torch.Generator().manual_seed(seed)
        for config in trainer.lr_scheduler_configs:
            if config.interval == "step" and config.frequency == 1:
                self.rounds.catch_up(config.scheduler)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any
    ) -> None:
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, torch.Tensor):
            self._losses.append(loss.detach())
        if trainer.global_step == self._steps:  # still accumulating gradients
            return
        self._steps = trainer.global_step
        if not self.rounds.step(self._loss(pl_module.automatic_optimization)):
            trainer.should_stop = True

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        loss = trainer.callback_metrics.get(self._validation)
        if loss is not None and self._is_training:
            self.rounds.report_validation(float(loss))

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._is_training = False
        self.rounds.end(pl_module)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        self._is_training = False
        self.rounds.end(pl_module, exception)

    def _loss(self, is_scaled: bool) -> torch.Tensor | None:
        """Returns the step's loss. If `is_scaled`, Lightning has already divided each micro-batch's
        loss by their count."""
        if not self._losses:
            return None
        losses = torch.stack(self._losses)
        self._losses.clear()
        return losses.sum() if is_scaled else losses.mean()


def _loaders(loaders: Any) -> Iterator[DataLoader[Any]]:
    """Yields the DataLoaders in any nesting of lists, tuples and dictionaries."""
    match loaders:
        case DataLoader():
            yield loaders
        case Mapping():
            for item in loaders.values():
                yield from _loaders(item)
        case list() | tuple():
            for item in loaders:
                yield from _loaders(item)
