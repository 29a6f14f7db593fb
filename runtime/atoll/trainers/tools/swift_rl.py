"""Lets islands divide a generation of ms-swift's GRPO, where that differs from TRL's.

It computes advantages with functions of its own. It also reads further loaders, for prompts that
replace others and for CHORD's answers, which give every island the same rows.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import functools
import itertools
import math
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from atoll.system.libraries.releases import member_of
from atoll.trainers.loaders import gathered
from atoll.trainers.trl.generations import Generations, normalized

if TYPE_CHECKING:
    from torch import Tensor

    from atoll.system.libraries.overrides import Overrides
    from atoll.trainers.loop.job_loop import JobLoop


def divide_generations(
    trainer: Any, loop: JobLoop, generations: Generations, overrides: Overrides
) -> None:
    """Leaves any other trainer alone."""
    for name in ("dynamic_resample_iterator", "truncated_resample_iterator", "chord_sft_iterator"):
        if (batches := getattr(trainer, name, None)) is not None:
            is_block = name == "dynamic_resample_iterator"
            own = _own_prompts(batches, trainer, loop) if is_block else _in_turns(batches, loop)
            overrides.set(trainer, name, own)
    module = sys.modules.get("swift.rlhf_trainers.grpo_trainer")
    for name in ("compute_advantages", "compute_advantages_dynamic"):
        if hasattr(module, name):
            overrides.wrap(module, name, functools.partial(_advantages, generations))


def mix_of_reference(callback: object, trainer: Any) -> Callable[[float], object] | None:
    """Returns the function by which this callback mixes the model into the reference, if any."""
    module = sys.modules.get("swift.rlhf_trainers.rollout_mixin")
    is_mixing = isinstance(callback, getattr(module, "SyncRefModelCallback", ()))
    if not is_mixing or trainer.ref_model is None:
        return None
    return member_of(trainer, "_sync_ref_model_weights")


def _own_prompts(blocks: Iterator[list[Any]], trainer: Any, loop: JobLoop) -> Iterator[list[Any]]:
    """Yields the process's rows of the island's part of each block, as many as it trains on."""
    group, args = trainer.num_generations, trainer.args
    for block in blocks:
        step, rows = loop.last_step, [*itertools.chain(*gathered(block))]
        size = args.generation_batch_size // args.world_size
        first = round(step.offset * len(rows) / group) * group + args.process_index * size
        yield [rows[at % len(rows)] for at in range(first, first + size)]


def _in_turns(batches: Iterator[Any], loop: JobLoop) -> Iterator[Any]:
    """Yields the island's batch of each turn, in which every island could have one."""
    while True:
        step = loop.last_step
        turn = [*itertools.islice(batches, math.ceil(step.scale))]
        yield turn[int(step.offset * len(turn) + 0.5) % len(turn)]


def _advantages(
    generations: Generations, compute: Callable[..., tuple[Tensor, Tensor]], **given: Any
) -> tuple[Tensor, Tensor]:
    """Returns the advantages and the rewards of all the island's rows."""
    scale = given["scale_rewards"] if generations.is_part else ""
    is_of_advantages = given["advantage_estimator"] == "reinforce_plus_plus"
    if scale == "batch":
        plain, rewards = compute(**given | {"scale_rewards": "none"})
        return plain / generations.divisor(plain if is_of_advantages else rewards), rewards
    advantages, rewards = compute(**given)
    if scale == "gdpo" and "num_generations" in given and not is_of_advantages:
        each = normalized(given["rewards_per_func"], given["num_generations"])
        advantages = advantages * generations.factor((each * given["reward_weights"]).nansum(dim=1))
    return advantages, rewards
