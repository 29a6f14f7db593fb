"""Runs the examples' commands exactly as the manual and the docstrings write them.

Together they take some twenty minutes of one core, so only `make test-gpu` runs them. Commands with
a placeholder or another machine's address are left out; the demo has a joiner.
"""

import functools
import os
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).resolve().parents[3]
SCRIPTS = sorted((ROOT / "examples").rglob("*.py"))
COMMAND = re.compile(r"(?:python|atoll run)(?: [^\s`]+)*? examples/[\w/]+\.py(?: [^\s`#]+)*")
LONG = ("train_gpt", "demo", "train_ddp", "pretrain", "elastic_gpt")
LIBRARIES = ("transformers", "lightning", "accelerate", "torchtitan", "peft", "trl", "datasets")
MODEL = r'"--model", default="(.+?)"'
LIMIT_S = 400


def documented():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *SCRIPTS]
    found = {command for page in pages for command in COMMAND.findall(page.read_text())}
    commands = {command for command in found if not re.search(r"--join|[A-Z$]|\.\.\.", command)}
    # The texts give these in words.
    commands |= {f"{one} --device cuda --bf16" for one in commands if "elastic_gpt" in one}
    commands |= {f"python examples/migrating/{s.name}" for s in SCRIPTS if "migrating" in s.parts}
    return sorted(commands, key=lambda command: ([name not in command for name in LONG], command))


def lacks(command):
    """Returns what the command needs and this machine does not have."""
    source = (ROOT / re.search(r"examples/\S+", command)[0]).read_text()
    imported = re.findall(r"^(?:from|import) (\w+)", source, re.MULTILINE)
    missing = [name for name in LIBRARIES if name in imported and not find_spec(name)]
    if "finetune" in command and not missing and not has_model(re.search(MODEL, source)[1]):
        missing.append("the Hugging Face hub")
    return missing + ["an accelerator"] * ("cuda" in command and not torch.cuda.is_available())


@functools.cache
def has_model(name):
    from huggingface_hub import snapshot_download

    try:
        return bool(snapshot_download(name, allow_patterns="config.json"))
    except OSError:
        return False


def run(command, folder):
    (folder / "examples").symlink_to(ROOT / "examples")
    program, *words = command.split()
    words = ["-m", "atoll_launcher", *words] if program == "atoll" else words
    began_s = time.monotonic()
    with (folder / "output").open("w") as log:
        limited = ["timeout", "--kill-after=20", str(LIMIT_S), sys.executable, *words]
        code = subprocess.call(limited, cwd=folder, stdout=log, stderr=log)
    return code, (folder / "output").read_text(), time.monotonic() - began_s


@pytest.fixture(scope="module")
def runs(request, tmp_path_factory):
    """Runs the selected commands side by side, the long ones first."""
    tests = [item for item in request.session.items if item.function is test_the_command_succeeds]
    commands = [test.callspec.params["command"] for test in tests]
    with ThreadPoolExecutor(max(1, len(os.sched_getaffinity(0)) // 2)) as pool:
        yield {
            command: pool.submit(run, command, tmp_path_factory.mktemp("example"))
            for command in commands
            if not lacks(command)
        }


def test_every_example_has_a_command():
    programs = [
        script for script in SCRIPTS if re.search(r"atoll\.(join|trainers)", script.read_text())
    ]
    commands = " ".join(documented())
    assert [script.name for script in programs if script.name not in commands] == []


@pytest.mark.skipif("GPU_TESTS" not in os.environ, reason="make test-gpu runs it")
@pytest.mark.processes
@pytest.mark.timeout(LIMIT_S + 30)
@pytest.mark.parametrize("command", documented())
def test_the_command_succeeds(command, runs):
    if missing := lacks(command):
        pytest.skip(f"NOT RUN: `{command}` needs {', '.join(missing)}")
    code, output, seconds = runs[command].result()
    print(f"{seconds:.0f} s\n{output[-3000:]}")
    assert code == 0
    assert not re.search(r"Traceback|loss nan", output)
