"""Gives every island the same result of a Trainer's evaluation, and divides it where it can.

It is divided if a batch runs only a library's code, and gives only a loss. The Trainer then goes
through its loader as it does alone, and an island computes only its own batches.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from transformers.trainer_utils import has_length

from atoll.system.libraries.overrides import Overrides
from atoll.trainers.huggingface.known import why_evaluated_whole

if TYPE_CHECKING:
    from transformers import Trainer

    from atoll.trainers.loop.evaluation import Evaluation
    from atoll.trainers.loop.job_loop import JobLoop

Result = tuple[list[float], dict[str, list[float]]]
"""A batch's loss once for each of its rows, as the Trainer weighs it, and TRL's metrics."""


def divide_evaluations(trainer: Trainer, loop: JobLoop, overrides: Overrides) -> None:
    def evaluate(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with loop.drawing_alike("evaluation"):
            return run(*args, **kwargs)

    overrides.wrap(trainer, "evaluate", evaluate)
    overrides.wrap(trainer, "evaluation_loop", partial(_evaluate, trainer, loop))


def _evaluate(
    trainer: Trainer,
    loop: JobLoop,
    run: Callable[..., Any],
    dataloader: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    name, run = kwargs.get("metric_key_prefix", ""), partial(run, dataloader, *args, **kwargs)
    if not kwargs.get("prediction_loss_only"):
        why = "the script takes its predictions"
    elif not has_length(dataloader):
        why = "it reads a stream"
    else:
        why = why_evaluated_whole(trainer, dataloader, getattr(dataloader, "dataset", None))
    if (evaluation := loop.divide_evaluation(name, dataloader, why)) is None:
        return run()
    steps = _Steps(trainer, evaluation)
    with Overrides() as meanwhile:
        meanwhile.wrap(trainer, "prediction_step", steps.own)
        output = run()
    results = evaluation.results(partial(steps.make_up, dataloader))
    for _, metrics in results:
        for metric, values in metrics.items():
            steps.metrics["eval"][metric].extend(values)
    if losses := [loss for own, _ in results for loss in own]:
        output.metrics[f"{name}_loss"] = np.array(losses, np.float32).mean().item()
    return output


class _Steps:
    """Computes an island's batches, and keeps their results from the Trainer."""

    def __init__(self, trainer: Any, evaluation: Evaluation[Result]) -> None:
        self._trainer, self._evaluation = trainer, evaluation
        self.metrics = getattr(trainer, "_metrics", {})

    def own(
        self, step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> tuple[None, None, None]:
        """Surrounds `prediction_step`."""
        self._step: Callable[[Any], Any] = lambda batch: step(model, batch, *args, **kwargs)
        self._evaluation.visit(inputs, partial(self._result, inputs))
        return None, None, None

    def make_up(self, loader: Any) -> None:
        """Goes through the loader again, for the batches that no other island has given."""
        for inputs in loader:
            self._evaluation.visit(inputs, partial(self._result, inputs))

    def _result(self, inputs: Any) -> Result:
        with self._own_metrics() as metrics:
            loss = self._step(inputs)[0]
        if loss is None:
            return [], dict(metrics)
        each = self._trainer.gather_function(loss.repeat(self._trainer.args.eval_batch_size))
        return each.float().tolist(), dict(metrics)

    @contextmanager
    def _own_metrics(self) -> Iterator[dict[str, list[float]]]:
        before, self.metrics["eval"] = self.metrics.get("eval"), defaultdict(list)
        try:
            yield self.metrics["eval"]
        finally:
            self.metrics["eval"] = before
