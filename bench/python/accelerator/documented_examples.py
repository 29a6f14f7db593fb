"""Runs the examples' commands exactly as the manual and the docstrings write them, side by side.

    documented_examples.py [--seconds 400] [--one-each] [--only WORD]

Commands with a placeholder or another machine's address are left out; the demo has a joiner.
Nothing is downloaded: an example whose model is not in the hub's cache is not run.
"""

from __future__ import annotations

import argparse
import functools
import os
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import figures

ROOT = Path(__file__).resolve().parents[3]
SCRIPTS = sorted((ROOT / "examples").rglob("*.py"))
COMMAND = re.compile(r"(?:python|atoll run)(?: [^\s`]+)*? examples/[\w/]+\.py(?: [^\s`#]+)*")
LONG = ("train_gpt", "demo", "train_ddp", "pretrain", "elastic_gpt")
LIBRARIES = ("transformers", "lightning", "accelerate", "torchtitan", "peft", "trl", "datasets")
MODEL = r'"--model", default="(.+?)"'
TROUBLE = re.compile(r"Traceback|loss nan")
LIMIT_S = 400
_KILL_AFTER_S = 4


def documented() -> list[str]:
    """Returns the commands, the long ones first."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *SCRIPTS]
    found = {command for page in pages for command in COMMAND.findall(page.read_text())}
    commands = {command for command in found if not re.search(r"--join|[A-Z$]|\.\.\.", command)}
    # The texts give these in words.
    on_cuda = "--device cuda --bf16"
    commands |= {
        f"{one} {on_cuda}" for one in commands if "elastic_gpt" in one and "cuda" not in one
    }
    commands |= {f"python examples/migrating/{s.name}" for s in SCRIPTS if "migrating" in s.parts}
    return sorted(commands, key=lambda command: ([name not in command for name in LONG], command))


def one_each(commands: list[str]) -> list[str]:
    """Keeps one command for each script, and another for its elastic form. It prefers those that
    name the accelerator, and then those that start islands."""
    chosen: dict[tuple[str, bool], str] = {}
    for command in sorted(commands, key=lambda one: ("cuda" not in one, one)):
        script, _, options = command.partition("examples/")[2].partition(" ")
        chosen.setdefault((script, "--elastic" in options), command)
    return [command for command in commands if command in chosen.values()]


def lacks(command: str, *, may_download: bool = True) -> list[str]:
    """Returns what the command needs and this machine does not have."""
    source = (ROOT / re.findall(r"examples/\S+", command)[0]).read_text()
    imported = re.findall(r"^(?:from|import) (\w+)", source, re.MULTILINE)
    missing = [name for name in LIBRARIES if name in imported and not find_spec(name)]
    models = (
        re.findall(MODEL, source) if re.search("finetune|grpo", command) and not missing else []
    )
    missing += [f"the model {name}" for name in models if not _has_model(name, may_download)]
    if "cuda" in command:
        import torch

        missing += ["an accelerator"] * (not torch.cuda.is_available())
    return missing


@functools.cache
def _has_model(name: str, may_download: bool) -> bool:
    from huggingface_hub import snapshot_download

    try:
        options = {"allow_patterns": "config.json", "local_files_only": not may_download}
        return bool(snapshot_download(name, **options))
    except OSError:
        return False


def run(command: str, folder: Path, limit_s: float = LIMIT_S) -> tuple[int | None, str, float]:
    """Returns the exit code, or None if the time ran out, and the output and the seconds so far."""
    (folder / "examples").symlink_to(ROOT / "examples")
    program, *words = command.split()
    words = ["-m", "atoll_launcher", *words] if program == "atoll" else words
    words[3:3] = ["--plain"] * (program == "atoll")  # Any island's trouble counts.
    began_s, path = time.monotonic(), folder / "output"
    env = {**os.environ, "PYTHONUNBUFFERED": "1"}
    with path.open("w") as log:
        process = subprocess.Popen(
            [sys.executable, *words], cwd=folder, stdout=log, stderr=log, env=env
        )
    try:
        code: int | None = process.wait(limit_s)
    except subprocess.TimeoutExpired:
        code = None
    result = code, path.read_text(errors="replace"), time.monotonic() - began_s
    process.terminate()
    try:
        process.wait(_KILL_AFTER_S)
    except subprocess.TimeoutExpired:
        process.kill()  # A launcher takes its islands along.
        process.wait()
    return result


def try_one(command: str, deadline_s: float) -> bool:
    """Runs a command, and notes its outcome. Returns False if it has failed."""
    outcome, detail, output, seconds = "not run", "no time was left", "", 0.0
    if missing := lacks(command, may_download=False):
        detail = f"it needs {', '.join(missing)}"
    elif (left_s := deadline_s - time.monotonic()) > 5:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            code, output, seconds = run(command, Path(folder), left_s)
        lines = output.strip().splitlines() or [""]
        if code or TROUBLE.search(output):
            outcome = "failed"
            detail = ([line for line in lines if "Error" in line] or lines)[-1]
        else:
            outcome, detail = ("passed", "") if code == 0 else ("unfinished", lines[-1])
    figures.note(command=command, outcome=outcome, detail=detail, seconds=seconds)
    shown = "" if outcome == "passed" else output[-6000:]
    print(f"{outcome} after {seconds:.0f} s: {command}; {detail}\n{shown}", end="", flush=True)
    return outcome != "failed"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=LIMIT_S, help="for all together (400)")
    parser.add_argument("--only", default="", metavar="WORD", help="run commands that contain it")
    parser.add_argument("--one-each", action="store_true", help="one command for each script")
    args = parser.parse_args()
    deadline_s = time.monotonic() + args.seconds - _KILL_AFTER_S
    commands = [command for command in documented() if args.only in command]
    commands = one_each(commands) if args.one_each else commands
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ.setdefault("HF_HUB_OFFLINE", "1")
    # The short ones come first, since they make room for the next.
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        passed = list(pool.map(functools.partial(try_one, deadline_s=deadline_s), commands[::-1]))
    if not all(passed):
        raise SystemExit(f"error: {passed.count(False)} of {len(passed)} commands have failed")


if __name__ == "__main__":
    main()
