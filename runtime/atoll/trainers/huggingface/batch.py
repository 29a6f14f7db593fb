"""Has a Trainer take an island's part of the job's batch, in as many batches as that needs.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import contextlib
import inspect
import itertools
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from atoll.model.optimizers import stepped_by
from atoll.restoring import frames
from atoll.system.libraries.overrides import Overrides
from atoll.trainers.state.attributes import is_of_script

if TYPE_CHECKING:
    from types import FrameType

    import torch
    from transformers import Trainer

    from atoll.trainers.loop.job_loop import JobLoop

_COMPARING = ("KTOTrainer", "BCOTrainer", "EmbeddingTrainer", "RerankerTrainer")
"""The trainers of TRL and ms-swift whose loss for a sample depends on the others in its batch."""
_SORTING = {"aot", "aot_pair", "aot_unpaired"}
"""These losses of DPO match the quantiles of a batch."""


class StepBatches:
    """Gives the Trainer's arguments the values of this island's step while it is taken."""

    def __init__(
        self,
        trainer: Trainer,
        loop: JobLoop,
        overrides: Overrides,
        frame: Callable[[], FrameType],
    ) -> None:
        self._trainer, self._loop, self._frame = trainer, loop, frame
        self._meanwhile = overrides.enter_context(Overrides())
        self.targets: torch.Tensor | int | None = None
        """The tokens that the last step's loss is a mean over, if the Trainer has counted them."""
        if loop.supply:
            overrides.wrap(trainer, "get_batch_samples", self._batches)
        divides = loop.supply and loop.supply.divides
        if divides and any(map(_acts_before_steps, trainer.callback_handler.callbacks)):
            overrides.wrap(trainer.callback_handler, "on_step_begin", self._on_step_begin)

    def after_step(self) -> None:
        """Puts the script's arguments back."""
        self._meanwhile.close()

    def _batches(
        self, get: Callable[..., Any], batches: Iterator[Any], count: int, *more: Any
    ) -> Any:
        first = [*itertools.islice(batches, 1)]  # The job says with it how many follow.
        if first and (own := self._loop.last_step).batches is not None:
            count, changes = own.batches, dict(own.arguments)
            # The newer loop ends a short step by itself, as it does alone.
            is_short = own.scale == 1 and count < self._trainer.args.gradient_accumulation_steps
            if not (is_short and self._frame().f_code.co_name == "_run_epoch"):
                changes["gradient_accumulation_steps"] = count
            for name, value in changes.items():
                self._meanwhile.set(self._trainer.args, name, value)
            frames.set_part(self._frame(), "step", -1)  # The loop divides it by that count.
        samples, self.targets = get(itertools.chain(first, batches), count, *more)
        return samples, self.targets

    def _on_step_begin(self, call: Callable[..., Any], *args: Any) -> Any:
        """The islands take one step together, so what a callback draws for it is the same."""
        draws = self._loop.session.draws
        with contextlib.ExitStack() as stack:
            stack.callback(draws.enter)
            draws.leave(f"step {self._loop.now.steps}")
            return call(*args)


def why_whole(trainer: Trainer) -> str:
    """Says why a process's batch must not be cut, if the trainer's or the model's type tells."""
    kinds, losses = type(trainer).__mro__, getattr(trainer.args, "loss_type", None) or ()
    names = [
        kind.__name__
        for kind in kinds
        if kind.__name__ in _COMPARING or kind.__module__.startswith("sentence_transformers.")
    ]
    names += sorted(_SORTING.intersection([losses] if isinstance(losses, str) else losses))
    names += [  # Such as CLIP, which needs no labels.
        type(one).__name__
        for one in trainer.model.modules()
        if hasattr(one, "logit_scale")
        and "return_loss" in inspect.signature(one.forward).parameters
    ]
    return f"{names[0]} compares the samples of a batch" if names else ""


def may_train(
    model: torch.nn.Module, optimizer: Any, trainable: Sequence[torch.Tensor]
) -> list[torch.Tensor]:
    """Returns the parameters that a callback may unfreeze: those that were `trainable` when the
    training was started, and all that the optimizer holds. An adapter's base model stays frozen."""
    has_adapter = isinstance(model, getattr(sys.modules.get("peft"), "PeftModel", ()))
    has_adapter |= bool(getattr(model, "_hf_peft_config_loaded", False))
    return [*trainable, *(() if has_adapter else stepped_by(optimizer))]


def _acts_before_steps(callback: object) -> bool:
    hook = getattr(type(callback), "on_step_begin", None)
    return hook is not None and is_of_script(hook)
