"""Makes what TRL's trainers hold beside the model follow the job.

That is their place in a block of prompts, the weights and seeds of a generation engine, a reference
model that follows the policy, and the coefficient of an adaptive entropy bonus. A Trainer without
them is left alone.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import functools
import math
import random
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

from atoll.model.weights.finding import with_whole_state
from atoll.trainers.tools.swift_rl import divide_generations, mix_of_reference
from atoll.trainers.trl.generations import Generations

if TYPE_CHECKING:
    import torch
    from transformers import Trainer

    from atoll.system.libraries.overrides import Overrides
    from atoll.trainers.loop.job_loop import JobLoop

_ENTROPY = ("entropy_coef", "_last_world_entropy")
_BY_PROMPT = ("features", "images")
_REQUESTS = 64
"""TRL keeps this many connections to a vLLM server."""


class TrlState:
    """What a TRL trainer holds. The method must get `keep`, for joiners and checkpoints."""

    def __init__(self, trainer: Trainer, loop: JobLoop, overrides: Overrides) -> None:
        self._trainer, self._loop, self._overrides = trainer, loop, overrides
        self._reference: _Reference | None = None
        self.keep: dict[str, object] = {}
        for callback in trainer.callback_handler.callbacks:
            if (reference := _reference_of(callback, trainer)) is not None:
                self.keep["reference model"] = self._reference = reference
                overrides.set(callback, "on_step_end", lambda *_, **__: None)
        if getattr(trainer, "use_adaptive_entropy", False):
            self.keep["entropy bonus"] = _Attributes(trainer, _ENTROPY)
        if hasattr(trainer, "_buffered_inputs"):
            divide_generations(trainer, loop, Generations(trainer, loop, overrides), overrides)

    def seed_engine(self) -> None:
        """Gives the island its own seeds where an engine does not draw from the global generators.
        Call it once the job has begun."""
        trainer = self._trainer
        engine = getattr(trainer, "vllm_generation", trainer)
        options = getattr(engine, "generation_kwargs", None) or {}
        if (seed := self._loop.own_seed(options.get("seed") or trainer.args.seed)) is None:
            return
        seeds = random.Random(seed)
        if (client := getattr(engine, "vllm_client", None)) is not None:
            self._overrides.wrap(client, "generate", functools.partial(_seeded_requests, seeds))
        elif options.get("seed") is not None:
            own = {**options, "seed": seeds.getrandbits(31)}
            self._overrides.set(engine, "generation_kwargs", own)
        batching = getattr(trainer, "continuous_batching_config", None)
        if getattr(batching, "seed", None) is not None:
            self._overrides.set(batching, "seed", seeds.getrandbits(31))

    def before_step(self) -> None:
        """Call it before each optimizer step. The model may have changed since the last."""
        trainer, loop, repeats = self._trainer, self._loop, self._loop.last_step.repeats
        self.reload_engine()
        self.follow_job()
        if repeats > 1 and loop.now.is_between_steps and hasattr(trainer, "_step"):
            # A block begins here. Without buffered inputs TRL would derive its place from the step.
            trainer._step += -trainer._step % repeats
            trainer._buffered_inputs = []

    @property
    def has_reference(self) -> bool:
        return self._reference is not None

    def follow_job(self) -> None:
        """Call it after steps too, since the island may have no part in the job's next one."""
        if self._reference is not None and not self._loop.is_behind:
            self._reference.follow(self._loop)

    def reload_engine(self) -> None:
        """Has vLLM load the weights before it next generates. TRL does that only at another
        `global_step`, but exchanges and evaluations change the weights within one."""
        if hasattr(self._trainer, "_last_loaded_step"):
            self._trainer._last_loaded_step = -1

    def rewards(self) -> list[float]:
        """Returns the island's mean reward of each generation since the trainer last logged."""
        metrics = getattr(self._trainer, "_metrics", None)
        train = metrics.get("train") if isinstance(metrics, Mapping) else None
        rewards = train.get("reward", ()) if isinstance(train, Mapping) else ()
        return [reward for reward in rewards if isinstance(reward, float) and math.isfinite(reward)]


def _seeded_requests(
    seeds: random.Random,
    generate: Callable[..., dict[str, Any]],
    prompts: Sequence[Any],
    *args: Any,
    **options: Any,
) -> dict[str, Any]:
    """Asks a vLLM server for the completions with seeds, because every site's begins with 0.

    All prompts of a request draw the same numbers from its seed. They are therefore spread over
    many requests, and neighbors, which may be of one group, never share one.
    """
    if args or not (count := min(len(prompts), _REQUESTS)):
        return generate(prompts, *args, **options)

    def ask(first: int, seed: int) -> dict[str, Any]:
        own = {key: options[key][first::count] for key in _BY_PROMPT if options.get(key)}
        own["generation_kwargs"] = {**(options.get("generation_kwargs") or {}), "seed": seed}
        return generate(prompts=prompts[first::count], **options | own)

    def rows(name: str, prompt: int) -> list[Any]:
        at, first = divmod(prompt, count)
        each = len(answers[first][name]) // len(prompts[first::count])
        return list(answers[first][name][at * each : (at + 1) * each])

    with ThreadPoolExecutor(count, "atoll-generate") as threads:
        answers = [*threads.map(ask, range(count), [seeds.getrandbits(31) for _ in range(count)])]
    return {
        name: some and [row for prompt in range(len(prompts)) for row in rows(name, prompt)]
        for name, some in answers[0].items()
    }


def _reference_of(callback: Any, trainer: Any) -> _Reference | None:
    """Returns the reference model that this callback of TRL's or of ms-swift's updates."""

    def mix(part: float) -> None:
        model = trainer.accelerator.unwrap_model(trainer.model)
        callback.sync_target_model(model, callback.ref_model, part)

    if hasattr(callback, "sync_target_model") and callback.ref_model is not None:
        return _Reference(callback.ref_model, mix, trainer.args)
    swifts_mix = mix_of_reference(callback, trainer)
    return None if swifts_mix is None else _Reference(trainer.ref_model, swifts_mix, trainer.args)


class _Reference:
    """Mixes the job's model into the reference model, where the trainer would mix in the island's.

    It goes by committed steps, so islands mix in the same weights, and none misses its turn.
    """

    def __init__(self, model: torch.nn.Module, mix: Callable[[float], object], args: Any) -> None:
        self._model, self._mix, self._args, self._mixed = model, mix, args, 0

    def follow(self, loop: JobLoop) -> None:
        due = loop.now.committed // self._args.ref_model_sync_steps
        if due > self._mixed:
            with loop.shared_weights():
                self._mix(1 - (1 - self._args.ref_model_mixup_alpha) ** (due - self._mixed))
        self._mixed = due

    def state_dict(self) -> dict[str, Any]:
        return {"model": with_whole_state(self._model).state_dict(), "mixed": self._mixed}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        with_whole_state(self._model).load_state_dict(state["model"])
        self._mixed = int(state["mixed"])


class _Attributes:
    """Gives some attributes of an object a `state_dict`."""

    def __init__(self, owner: object, names: tuple[str, ...]) -> None:
        self._owner, self._names = owner, names

    def state_dict(self) -> dict[str, Any]:
        return {name: getattr(self._owner, name) for name in self._names}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for name in self._names:
            setattr(self._owner, name, state[name])
