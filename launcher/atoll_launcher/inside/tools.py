"""Runs a fine-tuning tool's command, such as `swift sft lora.yaml`, as one process of an island.

These commands would start torchrun or accelerate. The launcher has started the processes already,
so each runs what the tool would have started, and `hooks` gives its trainer the callback.
"""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Callable
from dataclasses import dataclass

from atoll.trainers.tools import axolotl, llamafactory, swift


@dataclass(frozen=True, slots=True, kw_only=True)
class Tool:
    """A tool, and those of its `commands` that train."""

    package: str
    distribution: str
    commands: tuple[str, ...]
    module_for: Callable[[str, list[str]], tuple[str, list[str]]]

    def run(self, command: str, arguments: list[str]) -> None:
        """Trains in this process."""
        name, sys.argv[1:] = self.module_for(command, arguments)
        runpy.run_module(name, run_name="__main__", alter_sys=True)


_LLAMAFACTORY = Tool(
    package="llamafactory",
    distribution="llamafactory",
    commands=("train",),
    module_for=llamafactory.module_for,
)
TOOLS = {
    "llamafactory-cli": _LLAMAFACTORY,
    "lmf": _LLAMAFACTORY,
    "swift": Tool(
        package="swift",
        distribution="ms-swift",
        commands=("sft", "pt", "rlhf"),
        module_for=swift.module_for,
    ),
    "axolotl": Tool(
        package="axolotl",
        distribution="axolotl",
        commands=("train",),
        module_for=axolotl.module_for,
    ),
}


def is_tool(script: str) -> bool:
    """Returns whether the name is a tool's, and not that of a script in this folder."""
    return script in TOOLS and not any(map(os.path.isfile, (script, f"{script}.py")))
