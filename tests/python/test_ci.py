"""`.ci/run` fails when a stage does, and names the tests that needed a second try.

It runs here in a tiny project, with the real make, ctest, pytest and conftest.py.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MAKEFILE = f"""
lint test-tools compile-tools compile-native compile-asan compile-tsan:
\ttest ! -e broken-$@
test-native: compile-native
test-sanitize: compile-asan compile-tsan
test-native test-sanitize:
\ttest ! -e broken-$@ && ctest $(CTEST_ARGS)
test-python:
\ttest ! -e broken-$@ && "{sys.executable}" -m pytest --slowest 1
test-rest:
\t"{sys.executable}" -m pytest --rest
"""
NATIVE = """
add_test(Link.steady true)
add_test(Link.fails_once sh -c "! rm broken-native-once")
add_test(Link.dies_once sh -c "! rm broken-process-once || kill -KILL $$")
add_test(Link.late_once sh -c "! rm late-native || exec sleep 60")
set_tests_properties(Link.late_once PROPERTIES TIMEOUT 3)
"""
PYTHON = """
import os, time
def test_steady():
    assert not os.path.exists("broken-assertion")
def test_other():
    pass
def test_fails_once():
    assert os.system("rm broken-assertion-once")
def test_late_once():
    if not os.system("rm late-error"):
        raise TimeoutError
def test_waits_once():
    deadline = time.monotonic() + (60 if os.system("rm late-wait") else -1)
    assert time.monotonic() < deadline
"""


@pytest.fixture
def run_ci(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    for name in ("conftest.py", "variants.py"):
        shutil.copy(ROOT / "tests/python" / name, tmp_path)
    files = {"Makefile": MAKEFILE, "CTestTestfile.cmake": NATIVE, "test_it.py": PYTHON}
    for name, text in (files | {"pytest.ini": "[pytest]"}).items():
        (tmp_path / name).write_text(text)
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    env = {"PATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return lambda: subprocess.run(tmp_path / ".ci/run", env=env, capture_output=True, text=True)


def test_it_names_each_second_try(run_ci, tmp_path):
    (tmp_path / "late-error").touch()
    (tmp_path / "late-wait").touch()
    done = run_ci()
    assert done.returncode == 0, done.stdout + done.stderr
    named = done.stdout.partition("needed a second try:")[2].split()
    assert named == ["test_it.py::test_late_once", "test_it.py::test_waits_once"]
    assert re.search(r"slowest files.*\n +\d+ +\d+  test_it.py\n.* all 1 files", done.stdout)


def test_three_missed_deadlines_fail_the_run(run_ci, tmp_path):
    for late in ("native", "error", "wait"):
        (tmp_path / f"late-{late}").touch()
    done = run_ci()
    assert done.returncode != 0
    assert "three or more" in done.stdout
    assert "Link.late_once" in done.stdout.partition("needed a second try:")[2]


@pytest.mark.parametrize(
    "broken",
    [
        *("lint", "test-native", "test-tools", "test-python", "assertion", "test-sanitize"),
        *("compile-asan", "assertion-once", "native-once", "process-once"),
    ],
)
def test_no_second_try_hides_a_failure(run_ci, tmp_path, broken):
    earlier = tmp_path / ".pytest_cache/v/atoll/passed"
    earlier.parent.mkdir(parents=True)
    earlier.write_text('["test_it.py::test_steady"]')
    (tmp_path / f"broken-{broken}").touch()
    assert run_ci().returncode != 0


def test_the_files_that_tsan_leaves_out_use_nothing_that_starts_a_thread():
    def text_of(path):
        """Returns a test's code with the tests' own headers."""
        if not path.exists() or path in seen:
            return ""
        seen.add(path)
        text = re.sub("//.*", "", path.read_text())
        return text + "".join(text_of(native / one) for one in re.findall('#include "(.*)"', text))

    native, seen = ROOT / "tests/native", set()
    names = re.search(
        r"set\(atoll_single_threaded(.*?)\)", (ROOT / "CMakeLists.txt").read_text(), re.S
    )
    threads = r"<thread>|::j?thread|pthread|<future>|Workers"
    threads += r"|/(engine|death_watch|lookup|parallel|outer|sparse)\.h"
    for name in names[1].split():
        assert (native / f"{name}_test.cpp").exists()
        assert not re.findall(threads, text_of(native / f"{name}_test.cpp")), name
    assert re.findall(threads, text_of(native / "link_test.cpp"))
