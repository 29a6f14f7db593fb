"""Checks and preparations before any island starts. Each error is one line with a remedy."""

from __future__ import annotations

import importlib.util
import os
import re
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.inside import tools
from atoll_launcher.machine.accelerators import accelerators

_OWN_LAUNCH = ("--", "--launcher", "--cloud", "--num-processes")
"""With these, axolotl starts processes by itself."""


def command_of(script: str, arguments: Sequence[str], *, is_module: bool) -> tuple[str, ...]:
    """Returns the arguments of an island's Python. Raises LauncherError if it could not start."""
    if tools.is_tool(script):
        _check_tool(script, arguments)
        return ("-m", "atoll_launcher.inside", script, *arguments)
    (check_module if is_module else check_script)(script)
    return (*(["-m"] if is_module else []), script, *arguments)


def _check_tool(name: str, arguments: Sequence[str]) -> None:
    tool = tools.TOOLS[name]
    if not arguments or arguments[0] not in tool.commands:
        wanted = "|".join(tool.commands)
        raise LauncherError(f"expected {name} {wanted} FILE.yaml; run other commands without atoll")
    if own := [word for word in arguments if word.partition("=")[0] in _OWN_LAUNCH]:
        raise LauncherError(
            f"{name} {own[0]}: atoll starts the processes; leave it out, and pass --nproc-per-node"
        )
    if not importlib.util.find_spec(tool.package):
        raise LauncherError(
            f"{tool.distribution} is not installed for {sys.executable}; install atoll into the "
            f"environment that has {name}"
        )


def check_script(script: str) -> None:
    """Raises LauncherError unless `script` is a file that can be read."""
    path = Path(script)
    if not path.exists():
        raise LauncherError(f"script not found: {script}; check the path (this is {Path.cwd()})")
    if path.is_dir():
        raise LauncherError(f"script is a folder: {script}; name the Python file in it")
    if not os.access(path, os.R_OK):
        raise LauncherError(f"script cannot be read: {script}; check its permissions")


def check_module(module: str) -> None:
    """Raises LauncherError unless `python -m` finds the module's top package. Imports nothing."""
    if "/" in module or module.endswith(".py") or not all(module.split(".")):
        raise LauncherError(f"-m {module}: expected a name like package.train; a file needs no -m")
    top = module.partition(".")[0]
    if not (
        PathFinder.find_spec(top, [os.getcwd()])
        or top in sys.modules
        or importlib.util.find_spec(top)
    ):
        raise LauncherError(
            f"module not found: {top}; it is neither in {Path.cwd()} nor installed for "
            f"{sys.executable}"
        )


def check_environment(env: Mapping[str, str]) -> None:
    """Raises LauncherError if an environment variable would make the islands hang."""
    value = env.get("GRPC_ENABLE_FORK_SUPPORT", "")
    if value.lower() in {"1", "true", "yes", "on"}:
        raise LauncherError(
            "GRPC_ENABLE_FORK_SUPPORT=1 makes data loading processes hang; "
            "unset it (unset GRPC_ENABLE_FORK_SUPPORT)"
        )


def check_accelerators(wanted: int | None, env: Mapping[str, str]) -> None:
    """Raises LauncherError if `--accelerators` asks for some, and this machine shows none."""
    if wanted and not (found := accelerators(env)).seen:
        value = env.get(found.variable)
        hidden = "" if value is None else f" with {found.variable}={value!r}"
        raise LauncherError(
            f"--accelerators is {wanted}, but no GPU is visible{hidden}; check the driver "
            "(nvidia-smi), and in a container that it was given GPUs and has the driver's "
            "libraries on LD_LIBRARY_PATH; to train on CPUs, leave the option out"
        )


def job_name(script: str) -> str:
    """Returns the default job name, derived from the script's file name."""
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", Path(script).stem).strip("-.") or "job"
