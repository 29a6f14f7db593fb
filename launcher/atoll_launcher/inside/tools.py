"""Runs a fine-tuning tool's command, such as `swift sft lora.yaml`, as one process of an island.

These commands would start torchrun or accelerate. The launcher has started the processes already,
so each runs what the tool would have started, and `hooks` gives its trainer the callback.
"""

from __future__ import annotations

import importlib
import os
import runpy
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Tool:
    """`run` trains in this process. It gets one of the `commands`, and then its arguments."""

    package: str
    distribution: str
    commands: tuple[str, ...]
    run: Callable[[str, list[str]], None]


def _run_module(name: str, arguments: Sequence[str]) -> None:
    sys.argv[1:] = arguments
    runpy.run_module(name, run_name="__main__", alter_sys=True)


def _llamafactory(command: str, arguments: list[str]) -> None:
    if os.environ.get("USE_V1", "").lower() in ("1", "y", "true"):
        sys.exit("USE_V1 trains without Transformers' Trainer, so it cannot join a job; unset it")
    if os.environ.get("OPTIM_TORCH", "1").lower() in ("1", "y", "true"):  # As for its torchrun.
        os.environ.setdefault("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
        os.environ.setdefault("TORCH_NCCL_AVOID_RECORD_STREAMS", "1")
    _run_module("llamafactory.launcher", arguments)


def _swift(command: str, arguments: list[str]) -> None:
    importlib.import_module("swift.cli.main").parse_yaml_args(arguments)
    _run_module(f"swift.cli.{command}", arguments)


def _axolotl(command: str, arguments: list[str]) -> None:
    _run_module("axolotl.cli.main", [command, "--launcher", "python", *arguments])


def axolotl_arguments(make: Callable[..., Any], builder: Any, total_num_steps: int) -> Any:
    """Surrounds axolotl's choice of the Trainer's arguments. It turns `num_epochs` into the steps
    of one machine, and every island would take them all."""
    arguments, others = make(builder, total_num_steps)
    if not builder.cfg.max_steps and (steps := arguments["max_steps"]) > 0:
        arguments["max_steps"] = -1
        if builder.cfg.warmup_steps is None and 1 <= arguments["warmup_steps"] < steps:
            arguments["warmup_steps"] /= steps  # A fraction is of the job's steps.
    return arguments, others


def axolotl_config(validate: Callable[..., Any], cfg: Any, *args: Any, **kwargs: Any) -> Any:
    """Surrounds axolotl's check of its YAML. Without a seed each site would shuffle and split the
    data in its own way, and would seem to have other data."""
    if cfg.get("seed") is None:
        cfg["seed"] = 42  # Its Trainer's default.
    return validate(cfg, *args, **kwargs)


_LLAMAFACTORY = Tool(
    package="llamafactory", distribution="llamafactory", commands=("train",), run=_llamafactory
)
TOOLS = {
    "llamafactory-cli": _LLAMAFACTORY,
    "lmf": _LLAMAFACTORY,
    "swift": Tool(
        package="swift", distribution="ms-swift", commands=("sft", "pt", "rlhf"), run=_swift
    ),
    "axolotl": Tool(package="axolotl", distribution="axolotl", commands=("train",), run=_axolotl),
}


def is_tool(script: str) -> bool:
    """Returns whether the name is a tool's, and not that of a script in this folder."""
    return script in TOOLS and not any(map(os.path.isfile, (script, f"{script}.py")))
