"""Knows the programs that run a command beyond the launcher's reach: in a container, or on a node.

The launcher finds them among the command's processes. By then a container would have started, so
the command's PATH first has a script of each name, which only waits to be found.
"""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Sequence
from pathlib import Path

_ENGINES = ("docker", "podman", "nerdctl", "docker-compose")
_STARTS = ("run", "exec", "start", "up")
"""The engines' commands that start a process."""
_SLURM = ("srun", "sbatch")
_SHELLS = ("sh", "bash", "dash")


def refusal_of(words: Sequence[str], options: str) -> str:
    """Returns why this command line cannot be part of a job, or "". `options` are atoll's."""
    is_script = len(words) > 1 and os.path.basename(words[0]) in _SHELLS
    name, *arguments = words[is_script:] or [""]
    name = os.path.basename(name)
    if name in _SLURM:
        return (
            f"{name} would start its command outside the job. Start atoll on each node, and leave "
            f"{name} out of the command: srun atoll {options} COMMAND"
        )
    if name in _ENGINES and any(word in _STARTS for word in arguments):
        return (
            f"{name} would start its command outside the job. Install atoll in the image, and run "
            f"it inside, with your mounts and GPUs: {name.partition('-')[0]} run --init "
            f"--stop-timeout 60 --network host IMAGE atoll {options} COMMAND. Start a container "
            "that does not train before atoll"
        )
    return ""


def hold_back(folder: Path, path: str) -> str:
    """Writes those scripts for the programs on a `path`, and returns the new one."""
    found = {name: real for name in (*_ENGINES, *_SLURM) if (real := shutil.which(name, path=path))}
    for name, real in found.items():
        starts = "*" if name in _SLURM else "|".join(_STARTS)
        folder.mkdir(exist_ok=True)
        (folder / name).write_text(
            f"#!/bin/sh\nfor word; do case $word in {starts}) sleep 60; exit 2;; esac; done\n"
            f'exec {shlex.quote(real)} "$@"\n'
        )
        (folder / name).chmod(0o700)
    return f"{folder}{os.pathsep}{path}" if found else path
