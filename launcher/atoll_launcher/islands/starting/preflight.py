"""Checks and preparations before any island starts. Each error is one line with a remedy."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.inside import tools
from atoll_launcher.machine.accelerators import accelerators
from atoll_launcher.settings import RunSettings

_OWN_LAUNCH = ("--", "--launcher", "--cloud", "--num-processes")
"""With these, axolotl starts processes by itself."""
_OWN_LAYOUT = ("NPROC_PER_NODE", "NNODES", "FORCE_TORCHRUN")
"""With these, ms-swift and LLaMA-Factory do."""
_LAUNCHERS = (
    *("torch.distributed.run", "torch.distributed.launch", "deepspeed.launcher.runner"),
    *("accelerate.commands.launch", "accelerate.commands.accelerate_cli"),
)


def command_of(script: str, arguments: Sequence[str], *, is_module: bool) -> tuple[str, ...]:
    """Returns the arguments of an island's Python. Raises LauncherError if it could not start."""
    if tools.is_tool(script):
        _check_tool(script, arguments)
        return ("-m", "atoll_launcher.inside", script, *arguments)
    if _is_own_python(script, arguments):
        is_module = arguments[0] == "-m"
        return command_of(arguments[is_module], arguments[is_module + 1 :], is_module=is_module)
    if is_module or not is_program(script):
        (check_module if is_module else check_script)(script)
    return (*(["-m"] if is_module else []), script, *arguments)


def hands_over(script: str, arguments: Sequence[str], is_module: bool, run: RunSettings) -> bool:
    """Returns whether the command runs by itself until it starts a training (`own_command`).

    A script, and a tool whose number of processes is known, start as islands at once.
    """
    if tools.is_tool(script):
        _check_tool(script, arguments)
        if any(word.partition("=")[0] in _OWN_LAUNCH for word in arguments):
            return True
        has_choice = len(accelerators(os.environ).seen) > 1 or os.environ.keys() & _OWN_LAYOUT
        return run.nproc_per_node is None and bool(has_choice)
    words = command_of(script, arguments, is_module=is_module)
    return words[1] in _LAUNCHERS if words[0] == "-m" else is_program(words[0])


def starts_training(words: Sequence[str]) -> bool:
    """Returns whether the command is one launch, which the user has thereby named as a training."""
    is_launcher = Path(words[0]).name in (
        "torchrun",
        "accelerate",
        "deepspeed",
        "trl",
        *tools.TOOLS,
    )
    return is_launcher or (len(words) > 2 and words[1] == "-m" and words[2] in _LAUNCHERS)


def program_of(script: str, arguments: Sequence[str], is_module: bool) -> tuple[str, ...]:
    """Returns the words with which a command runs alone."""
    if is_module and not tools.is_tool(script):
        return (sys.executable, "-m", script, *arguments)
    return (_found(script) or script, *arguments)


def is_program(name: str) -> bool:
    """Returns whether it is a program, and not a Python script that atoll's own Python runs."""
    if name.endswith(".py") or _found(name) is None:
        return False
    if not os.path.isfile(name) or is_installed(name):
        return "/" in name or not os.path.isfile(name)
    with open(name, "rb") as file:
        first = file.readline(256)
    return first.startswith((b"#!", b"\x7fELF")) and not re.match(rb"#!.*python", first)


def is_installed(path: str) -> bool:
    """Returns whether the file's name alone would start the same program."""
    found = _found(path)
    return found is not None and _found(os.path.basename(path)) == os.path.abspath(found)


def _found(name: str) -> str | None:
    """Also looks beside atoll's Python, whose environment a service has not activated."""
    return shutil.which(name) or shutil.which(name, path=os.path.dirname(sys.executable))


def _is_own_python(name: str, arguments: Sequence[str]) -> bool:
    """Returns whether the command is `python SCRIPT` or `python -m MODULE` in this environment."""
    found = Path(_found(name) or "")
    is_own = found.absolute().parent == Path(sys.executable).parent
    script = arguments[1:2] if "-m" in arguments[:1] else arguments[:1]
    return (
        is_own
        and any(not word.startswith("-") for word in script)
        and found.samefile(sys.executable)
    )


def _check_tool(name: str, arguments: Sequence[str]) -> None:
    tool = tools.TOOLS[name]
    if not arguments or arguments[0] not in tool.commands:
        wanted = "|".join(tool.commands)
        raise LauncherError(f"expected {name} {wanted} FILE.yaml; run other commands without atoll")
    if not importlib.util.find_spec(tool.package):
        raise LauncherError(
            f"{tool.distribution} is not installed for {sys.executable}; install atoll into the "
            f"environment that has {name}"
        )


def check_script(script: str) -> None:
    """Raises LauncherError unless `script` is a file that can be read."""
    path = Path(script)
    if not path.exists():
        what = "script" if "/" in script or path.suffix else "script or program"
        raise LauncherError(f"{what} not found: {script}; check the path (this is {Path.cwd()})")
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


def job_name(script: str, arguments: Sequence[str] = ()) -> str:
    """Returns the default job name, derived from the file name of the script or a program's."""
    if is_program(script) and not tools.is_tool(script):
        script = next((word for word in arguments if word.endswith((".py", ".sh"))), script)
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", Path(script).stem).strip("-.") or "job"
