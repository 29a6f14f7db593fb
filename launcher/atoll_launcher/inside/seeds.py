"""Seeds the global generators of Python, NumPy and torch with the job's seed."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from typing import Any

from atoll.system import job_seed
from atoll.system.libraries.after_import import around


def seeding_hooks(has_joined: Callable[[], bool]) -> dict[str, Callable[[Any], None]]:
    """Seeds Python's generator, and returns the hooks for the others."""
    if (seed := job_seed.take()) is None:
        return {}
    random.seed(seed)

    def shuffle(iterate: Callable[..., Any], sampler: Any) -> Any:
        """A loader of the script's own begins before the first step gives its island other numbers,
        and would read the same samples on all."""
        if sampler.generator is None and has_joined() and job_seed.is_in_force():
            sampler.generator = sys.modules["torch"].Generator()
            sampler.generator.seed()
        return iterate(sampler)

    def draw_apart(_: object) -> None:
        """The ranks of torch's backend take no steps of atoll's."""
        if job_seed.is_in_force():
            random.seed()
            sys.modules["torch"].seed()
            if numpy := sys.modules.get("numpy.random"):
                numpy.seed()

    return {
        "numpy.random": lambda numpy: numpy.seed(seed),
        "torch": lambda torch: torch.manual_seed(seed),
        "torch.utils.data.sampler": lambda module: around(
            module.RandomSampler, "__iter__", shuffle
        ),
        "atoll.distributed.group": draw_apart,
    }
