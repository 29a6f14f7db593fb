"""Divides a Trainer's evaluations among the islands, by recording its `prediction_step`.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from accelerate.utils import send_to_device
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer
from transformers.trainer_utils import has_length

from atoll.restoring import frames
from atoll.system.libraries.overrides import Overrides
from atoll.trainers.loop.evaluation import Evaluation

if TYPE_CHECKING:
    from atoll.trainers.loop.job_loop import JobLoop

_KNOWN = {"transformers.trainer", "transformers.trainer_seq2seq"}
_KNOWN |= {f"trl.trainer.{name}_trainer" for name in ("sft", "dpo", "kto", "reward")}
"""The modules whose `prediction_step` and `compute_loss` only return values and add to TRL's lists
of metrics."""


def why_whole(trainer: Trainer) -> str:
    """Says why every island must evaluate all rows, as far as the trainer's class tells."""
    for name in ("evaluation_loop", "prediction_step", "compute_loss"):
        owner = next(kind for kind in type(trainer).__mro__ if name in vars(kind))
        is_watched = name == "compute_loss" and frames.is_of_script(owner)  # as a model is
        is_known = owner is Trainer or (owner.__module__ in _KNOWN and name != "evaluation_loop")
        if not (is_known or is_watched):
            return f"{owner.__name__} has its own {name}"
    return "prediction_step is replaced" if "prediction_step" in vars(trainer) else ""


def divide_evaluations(trainer: Trainer, loop: JobLoop, overrides: Overrides) -> None:
    why = why_whole(trainer) or "evaluation_loop is replaced" * ("evaluation_loop" in vars(trainer))
    overrides.wrap(trainer, "evaluation_loop", partial(_evaluate, trainer, loop, why))


def _evaluate(
    trainer: Trainer,
    loop: JobLoop,
    why: str,
    run: Callable[..., Any],
    dataloader: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    name, run = kwargs.get("metric_key_prefix", ""), partial(run, dataloader, *args, **kwargs)
    is_sized = isinstance(dataloader, DataLoader) and has_length(dataloader)
    if not is_sized or isinstance(dataloader.dataset, IterableDataset):
        why = why or "a stream may not be read twice"
    if not loop.evaluations.may_divide(name, why):
        return run()
    evaluation = Evaluation(loop.evaluations, name, [trainer], dataloader)
    recorder = _Recorder(trainer, evaluation)
    evaluation.divide(partial(recorder.scan, run, dataloader), len(dataloader))
    return recorder.replay(run)


class _Recorder:
    """A batch's result has what `prediction_step` returns, and TRL's metrics of that batch."""

    def __init__(self, trainer: Any, evaluation: Evaluation) -> None:
        self._trainer, self._evaluation = trainer, evaluation
        self._shrink = trainer.preprocess_logits_for_metrics
        is_of_trl = any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__)
        self._metrics = getattr(trainer, "_metrics", {}) if is_of_trl else {}

    def scan(self, run: Callable[[], object], loader: Any) -> None:
        """Runs the Trainer's loop, which prepares the model, without any output or callback."""
        with Overrides() as meanwhile:
            meanwhile.wrap(self._trainer, "prediction_step", self._visit)
            handler = self._trainer.callback_handler
            meanwhile.set(handler, "on_prediction_step", lambda args, state, control: control)
            meanwhile.callback(getattr(loader, "end", bool))  # Accelerate's, if the scan ends early
            run()

    def replay(self, run: Callable[[], Any]) -> Any:
        with Overrides() as meanwhile:
            meanwhile.wrap(self._trainer, "prediction_step", self._replayed)
            meanwhile.set(self._trainer, "preprocess_logits_for_metrics", None)
            return run()

    def _visit(
        self, step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> tuple[None, None, None]:
        compute = partial(self._record, partial(step, model, inputs, *args, **kwargs))
        self._evaluation.visit(inputs, compute)
        return None, None, None

    def _replayed(
        self, step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any
    ) -> Any:
        compute = partial(self._record, partial(step, model, inputs, *args, **kwargs))
        outputs, metrics = self._evaluation.result(inputs, compute)
        for name, values in metrics.items():
            self._metrics["eval"][name].extend(values)
        return send_to_device(outputs, self._trainer.args.device)

    def _record(self, step: Callable[[], Any]) -> tuple[Any, dict[str, list[float]]]:
        with self._own_metrics() as metrics:
            loss, logits, labels = step()
        if self._shrink is not None and logits is not None:  # as the Trainer's loop would
            pad = partial(self._trainer.accelerator.pad_across_processes, dim=1, pad_index=-100)
            labels = None if labels is None else pad(labels)
            logits = self._shrink(pad(logits), labels)
        return (loss, logits, labels), dict(metrics)

    @contextmanager
    def _own_metrics(self) -> Iterator[dict[str, list[float]]]:
        before, self._metrics["eval"] = self._metrics.get("eval"), defaultdict(list)
        try:
            yield self._metrics["eval"]
        finally:
            self._metrics["eval"] = before
