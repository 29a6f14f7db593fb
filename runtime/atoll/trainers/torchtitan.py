"""torchtitan's Trainer as an island of a job.

    from torchtitan.train import Trainer, main

    main(on_island(Trainer, sync_every=50))

This module does not import torchtitan; the caller passes the trainer's class.

Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from atoll import errors
from atoll.trainers.rounds import TrainerRounds

if TYPE_CHECKING:
    import torch

    from atoll.methods.method import Method


def on_island(
    trainer: type[Any],
    method: type[Method] | None = None,
    *,
    rounds: int | None = None,
    settings: Mapping[str, object] | None = None,
    **options: Any,
) -> type[Any]:
    """Returns a subclass of a torchtitan trainer that runs as an island.

    It joins the job when training begins, steps the method after each optimizer step, stops after
    the job's last round, and leaves the job's parameters in the model. During training, an instance
    exposes `rounds.method` and `rounds.session`.

    The model must have one part and one optimizer, so pipelines and optimizer steps in backward are
    not supported. On an island that joins late, the learning rate resumes at the job's step. The
    data set must give each island different data.

    Args:
        trainer: torchtitan's Trainer or a subclass of it.
        method: The method's class. Defaults to `atoll.DiLoCo`.
        rounds: The job's total rounds. Defaults to the trainer's steps divided by `sync_every`.
        settings: Passed to `atoll.join`.
        options: Passed to the method, for example `sync_every`.

    Raises:
        MisuseError: `rounds` is below 1.
    """
    TrainerRounds(method, rounds=rounds, settings=settings, options=options)  # checks the arguments

    class IslandTrainer(_OnIsland, trainer):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            self.rounds = TrainerRounds(method, rounds=rounds, settings=settings, options=options)
            self._losses: list[torch.Tensor] = []
            self._has_joined = False
            super().__init__(*args, **kwargs)

    IslandTrainer.__name__ = IslandTrainer.__qualname__ = trainer.__name__
    return IslandTrainer


class _OnIsland:
    """Overrides methods of torchtitan's Trainer, version 0.2 and later."""

    rounds: TrainerRounds
    model_parts: list[torch.nn.Module]
    optimizers: Any
    lr_schedulers: Any
    parallel_dims: Any
    step: int
    _losses: list[torch.Tensor]
    _has_joined: bool

    def train(self) -> None:
        trainer: Any = super()
        try:
            trainer.train()
        except BaseException as error:
            self.rounds.end(self.model_parts[0], error)
            raise
        self.rounds.end(self.model_parts[0])

    def should_continue_training(self) -> bool:
        """Joins the job on the first call, when setup is complete and any checkpoint is loaded."""
        trainer: Any = super()
        if not self._has_joined:
            self._begin()
            self._has_joined = True
        return bool(trainer.should_continue_training()) and not self.rounds.over

    def forward_backward_step(self, *args: Any, **kwargs: Any) -> Any:
        trainer: Any = super()
        loss = trainer.forward_backward_step(*args, **kwargs)
        self._losses.append(loss.detach().clone())  # a CUDA graph reuses the loss's memory
        return loss

    def train_step(self, *args: Any, **kwargs: Any) -> None:
        trainer: Any = super()
        self._losses.clear()
        trainer.train_step(*args, **kwargs)
        # torchtitan scales each loss to this process's part of the island's mean.
        loss = sum(self._losses[1:], self._losses[0]) * self._processes_with_data
        self.rounds.step(loss)

    def _begin(self) -> None:
        inners = list(self.optimizers)
        if len(self.model_parts) != 1 or len(inners) != 1:
            raise errors.MisuseError(
                f"the model has {len(self.model_parts)} parts and {len(inners)} optimizers; an "
                "outer method takes one of each: leave out pipeline_parallel_degree and "
                "early_step_in_backward"
            )
        steps = self._training_config.steps - self.step
        self.rounds.begin(self.model_parts[0], inners[0], steps=steps)
        for schedule in self.lr_schedulers:
            self.rounds.catch_up(schedule)

    @property
    def _training_config(self) -> Any:
        own: Any = self
        return (own.job_config if hasattr(own, "job_config") else own.config).training

    @property
    def _processes_with_data(self) -> int:
        mesh = self.parallel_dims.get_optional_mesh("loss")
        return 1 if mesh is None else int(mesh.size())
