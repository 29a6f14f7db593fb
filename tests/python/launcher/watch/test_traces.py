"""Finding the cause of an exit, and its location, in an island's output."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from atoll_launcher.watch.traces import TracebackFolder, parse_failure, traceback_lines

TRACE = [
    "Traceback (most recent call last):",
    '  File "a.py", line 1, in <module>',
    "    import x",
    "ModuleNotFoundError: No module named 'x'",
]
SYNTAX = ['  File "a.py", line 1', "    def (:", "        ^", "SyntaxError: invalid syntax"]


def test_the_error_line_and_traceback_are_extracted():
    assert parse_failure(["before", *TRACE, "after"]).error == TRACE[-1]
    assert parse_failure(SYNTAX).error == SYNTAX[-1]
    assert parse_failure(["all", "is", "well"]) is None
    assert traceback_lines(["before", *TRACE]) == TRACE
    assert traceback_lines(["x", *SYNTAX]) == SYNTAX
    assert traceback_lines([str(number) for number in range(9)]) == ["4", "5", "6", "7", "8"]


def test_equal_tracebacks_are_folded_and_lines_between_pass():
    folder = TracebackFolder()
    shown = []
    for line_a, line_b in zip(TRACE, TRACE, strict=True):
        shown += folder.feed("a", line_a)
        shown += folder.feed("c", "hello")
        shown += folder.feed("b", line_b)
    assert shown == ["hello"] * 3 + [*TRACE, "hello", f"{TRACE[-1]} (same traceback as a)"]


def test_a_traceback_that_was_cut_off_is_shown_at_the_end():
    folder = TracebackFolder()
    assert [folder.feed("a", line) for line in TRACE[:2]] == [[], []]
    assert folder.flush("a") == TRACE[:2]
    assert folder.flush("a") == []


def printed_by(path: Path, text: str) -> list[str]:
    path.write_text(text)
    ended = subprocess.run([sys.executable, path], capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    return ended.stderr.splitlines()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("text", "error", "line"),
    [
        ("import json\n\njson.loads('{')\n", "json.decoder.JSONDecodeError: Expecting", 3),
        ("try:\n    x\nexcept NameError:\n    raise OSError('y')\n", "OSError: y", 4),
        (
            # An exception during interpreter shutdown is not the cause.
            "class A:\n    def __del__(self): raise KeyError\na = A()\nraise ValueError\n",
            "ValueError",
            4,
        ),
        (
            "import torch.utils.data as d\n"
            "class Set(d.Dataset):\n"
            "    def __len__(self): return 1\n"
            "    def __getitem__(self, i): return 1 / i\n"
            "if __name__ == '__main__':\n"
            "    list(d.DataLoader(Set(), num_workers=1))\n",
            "ZeroDivisionError: division by zero",
            4,
        ),
        (
            "import torch.distributed as dist\n"
            "dist.init_process_group('gloo', store=dist.HashStore(), rank=0, world_size=1)\n"
            "raise ValueError('bad')\n",
            "ValueError: bad",
            3,
        ),
    ],
    ids=["library", "chained", "ignored", "data loader", "torch.distributed"],
)
def test_the_cause_is_located_in_the_users_program(text, error, line, tmp_path):
    path = tmp_path / "train.py"
    parsed = parse_failure(printed_by(path, text))
    assert parsed is not None
    assert parsed.error.startswith(error)
    assert parsed.place == f"{path}:{line}"


def test_an_errors_site_ignores_its_message():
    def site(message, line):
        parsed = parse_failure(
            [TRACE[0], f'  File "a.py", line {line}, in f', f"ValueError: {message}"]
        )
        assert parsed is not None
        return parsed.site

    assert site("17 is odd", 3) == site("19 is odd", 3) != site("17 is odd", 4)


def test_network_errors_count_as_secondary():
    def is_secondary(error):
        parsed = parse_failure([*TRACE[:3], error])
        assert parsed is not None
        return parsed.is_secondary

    assert is_secondary("atoll.errors.PeerLost: lost island-1 (died) after 0.1 s")
    assert is_secondary("RuntimeError: [pair.cc:534] Connection closed by peer [127.0.0.1]:42")
    assert is_secondary("ConnectionResetError")
    assert not is_secondary("RuntimeError: CUDA error: an illegal memory access was encountered")
