"""Hugging Face's Trainer as an island of a job.

    trainer = Trainer(model, args, train_dataset=..., callbacks=[AtollCallback(sync_every=50)])

Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from accelerate.data_loader import SeedableRandomSampler
from transformers import TrainerCallback

from atoll.trainers.rounds import TrainerRounds

if TYPE_CHECKING:
    import torch
    from transformers import TrainerControl, TrainerState, TrainingArguments

    from atoll.methods.method import Method


class AtollCallback(TrainerCallback):
    """Runs a Hugging Face Trainer as an island.

    It joins the job when training begins, steps the method after each optimizer step, stops the
    trainer after the job's last round, and leaves the job's parameters in the model.

    Unless `data_seed` is set, each island shuffles with its own seed, derived from the trainer's.
    On an island that joins late, a learning-rate schedule of transformers resumes at the job's
    step.
    """

    def __init__(
        self,
        method: type[Method] | None = None,
        *,
        rounds: int | None = None,
        settings: Mapping[str, object] | None = None,
        **options: Any,
    ) -> None:
        """Raises MisuseError if `rounds` is below 1.

        Args:
            method: The method's class. Defaults to `atoll.DiLoCo`.
            rounds: The job's total rounds. Defaults to the trainer's steps divided by `sync_every`.
            settings: Passed to `atoll.join`.
            options: Passed to the method, for example `sync_every`.
        """
        self.rounds = TrainerRounds(method, rounds=rounds, settings=settings, options=options)
        """Gives access to the job's `method` and `session` during training."""
        self._loss: torch.Tensor | None = None
        self._losses = 0
        self._hook: torch.utils.hooks.RemovableHandle | None = None

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        model, optimizer = kwargs["model"], kwargs["optimizer"]
        inner = getattr(optimizer, "optimizer", optimizer)  # accelerate wraps it
        self.rounds.begin(model, inner, steps=state.max_steps)
        self._hook = model.register_forward_hook(self._record_loss, with_kwargs=True)
        if args.data_seed is None:
            _shuffle_by(kwargs["train_dataloader"], self.rounds.seed(args.seed))
        self.rounds.catch_up(kwargs["lr_scheduler"])

    def on_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        loss = None if self._loss is None else self._loss / max(1, self._losses)
        self._loss, self._losses = None, 0
        if not self.rounds.step(loss):
            control.should_training_stop = True

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        loss = kwargs["metrics"].get("eval_loss")
        if loss is not None and self._hook is not None:
            self.rounds.report_validation(loss)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        # The trainer has loaded the best model before it calls this.
        has_best = args.load_best_model_at_end and state.best_model_checkpoint is not None
        self.rounds.end(kwargs["model"], keeps_model=has_best)

    def _record_loss(self, model: torch.nn.Module, _: Any, kwargs: Any, output: Any) -> None:
        """Records a micro-batch's loss, which the trainer does not pass to callbacks."""
        loss = output.get("loss") if isinstance(output, dict) else None
        if loss is None or not model.training:
            return
        # With num_items_in_batch, the losses are already scaled and must be summed, not averaged.
        self._losses += kwargs.get("num_items_in_batch") is None
        self._loss = loss.detach() if self._loss is None else self._loss + loss.detach()


def _shuffle_by(loader: Any, seed: int) -> None:
    """Reseeds the loader's sampler if it shuffles."""
    find = getattr(loader, "get_sampler", None)
    sampler = None if find is None else find()
    if isinstance(sampler, SeedableRandomSampler):
        sampler.initial_seed = seed
