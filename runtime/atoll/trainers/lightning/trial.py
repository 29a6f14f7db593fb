"""Lets the check of a loss run a module's `training_step`. Thread: the user's."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from atoll.trainers.lightning.classes import classes
from atoll.trainers.loop.cutting import Run, Trial
from atoll.trainers.loop.traceless import stop_at

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from atoll.system.libraries.overrides import Overrides


def trial_of(trainer: Trainer) -> Trial:
    """No callback is called, and nothing is logged. The module's hooks before a step are called
    only if the step fails without them."""
    module, strategy = trainer.lightning_module, trainer.strategy

    def prepare(meanwhile: Overrides, is_second_try: bool) -> Run:
        if not is_second_try:
            meanwhile.set(module, "log", lambda *_, **__: None)
            meanwhile.set(strategy, "backward", stop_at)
            meanwhile.set(strategy, "optimizer_step", lambda _, closure, *__, **___: closure())
            dummy = classes("loggers.logger:DummyLogger")[0]
            meanwhile.callback(setattr, trainer, "loggers", trainer.loggers)
            trainer.loggers = [dummy() for _ in trainer.loggers]
        else:
            module.on_train_start()
            module.on_train_epoch_start()
        return partial(run, has_hooks=is_second_try)

    def run(batch: Any, weight: float, *, has_hooks: bool) -> None:
        batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
        batch = strategy.batch_to_device(batch)
        if has_hooks:
            module.on_train_batch_start(batch, 0)
        module._current_fx_name = "training_step"
        arguments = trainer.fit_loop.epoch_loop._build_kwargs(OrderedDict(), batch, 0)
        output = strategy.training_step(*arguments.values())
        if (loss := output.get("loss") if isinstance(output, Mapping) else output) is not None:
            stop_at(loss)

    return Trial(prepare=prepare)
