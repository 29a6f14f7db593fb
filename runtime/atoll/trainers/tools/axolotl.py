"""axolotl."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from atoll.system.libraries.after_import import around

_steps_of_epochs: set[int] = set()


def module_for(command: str, arguments: list[str]) -> tuple[str, list[str]]:
    """Returns the module that trains in this process, and its arguments."""
    return "axolotl.cli.main", [command, "--launcher", "python", *arguments]


def axolotl_arguments(make: Callable[..., Any], builder: Any, total_num_steps: int) -> Any:
    """Surrounds axolotl's choice of the Trainer's arguments. It turns `num_epochs` into the steps
    of one machine, which are too many for a job with a larger batch."""
    arguments, others = make(builder, total_num_steps)
    _steps_of_epochs.clear()
    if not builder.cfg.max_steps and (steps := arguments["max_steps"]) > 0:
        _steps_of_epochs.add(steps)
        if builder.cfg.warmup_steps is None and 1 <= arguments["warmup_steps"] < steps:
            # A fraction is of the job's steps, and is rounded up.
            arguments["warmup_steps"] = (arguments["warmup_steps"] - 0.5) / steps
    return arguments, others


def stands_for_epochs(max_steps: int) -> bool:
    """Returns whether axolotl has computed the Trainer's `max_steps` from `num_epochs`."""
    return max_steps in _steps_of_epochs


def axolotl_config(validate: Callable[..., Any], cfg: Any, *args: Any, **kwargs: Any) -> Any:
    """Surrounds axolotl's check of its YAML. Without a seed each site would shuffle and split the
    data in its own way, and would seem to have other data."""
    if cfg.get("seed") is None:
        cfg["seed"] = 42  # Its Trainer's default.
    return validate(cfg, *args, **kwargs)


HOOKS: dict[str, Callable[[Any], None]] = {
    "axolotl.core.builders.base": lambda module: around(
        module.TrainerBuilderBase, "_set_base_training_args", axolotl_arguments
    ),
    "axolotl.utils.config": lambda module: around(module, "validate_config", axolotl_config),
}
"""For `AfterImport`."""
