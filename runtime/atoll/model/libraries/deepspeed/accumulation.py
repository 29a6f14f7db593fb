"""Changes the number of batches that a DeepSpeed engine accumulates. Thread: the user's."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from deepspeed import DeepSpeedEngine


def accumulate(engine: DeepSpeedEngine, batches: int) -> None:
    """Has the engine's next step take so many batches. Call it between two steps."""
    if engine.gradient_accumulation_steps() != batches:
        each = engine.train_micro_batch_size_per_gpu() * engine.dp_world_size
        engine.set_train_batch_size(batches * each)
        # ZeRO's offload has its own copy, by which older releases decide whether to add up.
        engine.optimizer.gradient_accumulation_steps = batches
    engine.micro_steps += -engine.micro_steps % batches
