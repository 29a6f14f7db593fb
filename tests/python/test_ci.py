"""`.ci/run` fails when a stage does, repeats only missed deadlines, and fills its time.

It runs here in a tiny project, with the real make, ctest, pytest and conftest.py.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from filling import package_of

ROOT = Path(__file__).parents[2]
MAKEFILE = f"""
lint test-tools compile-tools compile-native compile-asan compile-tsan:
\ttest ! -e broken-$@
test-native: compile-native
test-sanitize: compile-asan compile-tsan
test-native test-sanitize:
\ttest ! -e broken-$@ && ctest $(CTEST_ARGS)
test: lint test-native test-python
test-integration: test-tools
test-python test-integration test-turn test-full:
\ttest ! -e broken-$@ && "{sys.executable}" -m pytest -v --slowest 1 $(PYTEST_ARGS)
test-rest:
\t"{sys.executable}" -m pytest --rest $(PYTEST_ARGS)
"""
NATIVE = """
add_test(Link.steady true)
add_test(Link.fails_once sh -c "! rm broken-native-once")
add_test(Link.dies_once sh -c "! rm broken-process-once || kill -KILL $$")
add_test("Link.late/(1, 2)" sh -c "! rm late-native || exec sleep 60")
set_tests_properties("Link.late/(1, 2)" PROPERTIES TIMEOUT 3)
"""
PYTHON = """
import os, threading, time
import pytest
def test_steady():
    assert not os.path.exists("broken-assertion")
def test_fails_once():
    assert os.system("rm broken-assertion-once")
def test_late_once():
    if not os.system("rm late-error"):
        raise TimeoutError
def test_waits_once():
    deadline = time.monotonic() + (60 if os.system("rm late-wait") else -1)
    assert time.monotonic() < deadline
@pytest.mark.processes
def test_real_job():
    assert not os.path.exists("broken-integration")
@pytest.mark.full
def test_other():
    pass
@pytest.mark.full
def test_long():
    assert os.system("rm broken-filling-once")
    event = threading.Event()
    if os.system("rm late-filling"):
        event.set()
    assert event.wait(0)
@pytest.mark.full
@pytest.mark.in_turn
def test_tool():
    assert os.system("rm broken-turn-once")
    if not os.system("rm late-turn"):
        raise TimeoutError
@pytest.mark.full
@pytest.mark.unsteady
def test_unsteady():
    assert False
"""
ENVIRONMENT = {
    "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
}


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs a command in the project, after making the named files."""
    for folder in (
        ".ci",
        "csrc",
        "tests/native",
        "tests/fuzz",
        "tests/wan/emulator",
    ):
        (tmp_path / folder).mkdir(parents=True)
    shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    for name in ("conftest.py", "filling.py", "stages.py", "variants.py"):
        shutil.copy(ROOT / "tests/python" / name, tmp_path)
    files = {"Makefile": MAKEFILE, "CTestTestfile.cmake": NATIVE, "test_it.py": PYTHON}
    for name, text in (files | {"pytest.ini": "[pytest]", "CMakeLists.txt": ""}).items():
        (tmp_path / name).write_text(text)

    def run(command, *names):
        for name in names:
            (tmp_path / name).touch()
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        return subprocess.run(command, shell=True, cwd=tmp_path, env=ENVIRONMENT, **options)

    return run


def late_tests(done):
    return done.stdout.partition("Tests that missed a deadline:\n")[2].splitlines()


@pytest.mark.processes
def test_it_names_each_second_try(run):
    done = run(".ci/run", "late-error", "late-filling")
    assert done.returncode == 0, done.stdout + done.stderr
    assert late_tests(done) == ["test_it.py::test_late_once", "test_it.py::test_long"]
    assert re.search(r"slowest files.*\n +\d+ +\d+  test_it.py\n.* all 1 files", done.stdout)


@pytest.mark.processes
def test_the_turn_gets_a_second_try_and_does_not_fill_the_time(run):
    done = run(".ci/run", "late-turn")
    assert done.returncode == 0, done.stdout + done.stderr
    assert late_tests(done) == ["test_it.py::test_tool"]
    assert done.stdout.count("::test_tool PASSED") == 1


@pytest.mark.processes
def test_three_missed_deadlines_fail_the_run(run):
    done = run(".ci/run", "late-native", "late-error", "late-wait")
    assert done.returncode != 0
    assert "three or more" in done.stdout
    assert "Link.late/(1, 2)" in late_tests(done)


@pytest.mark.sampled(
    "lint", "test-python", "assertion-once", "native-once", "integration", "turn-once"
)
@pytest.mark.parametrize(
    "broken",
    [
        *("lint", "test-native", "test-tools", "test-python", "assertion", "test-sanitize"),
        *("compile-asan", "assertion-once", "native-once", "process-once", "filling-once"),
        *("integration", "turn-once"),
    ],
)
@pytest.mark.processes
def test_no_second_try_hides_a_failure(run, tmp_path, broken):
    earlier = tmp_path / ".pytest_cache/v/atoll/passed"
    earlier.parent.mkdir(parents=True)
    earlier.write_text('["test_it.py::test_steady"]')
    beside = ["late-error"] if broken.startswith("assertion") else []
    assert run(".ci/run", f"broken-{broken}", *beside).returncode != 0


@pytest.mark.processes
def test_sanitizers_run_until_they_have_passed_with_these_files(run):
    def stages(*names):
        return re.findall(
            r"==> make (?!test-turn)(\S+),", run("CI_MINUTES=0 .ci/run", *names).stdout
        )

    assert stages()[-1] == "test-sanitize"
    assert stages()[-1] == "test-integration"
    assert stages("csrc/new.h", "broken-test-sanitize")[-1] == "test-sanitize"
    assert stages()[-1] == "test-sanitize"


def test_the_filling_begins_with_the_last_change_and_ends_in_time(run, tmp_path):
    """The first test moves the clock past the end."""
    commit = "git add . && git -c user.name=a -c user.email=a@example.org commit -qm change"
    for name in ("data", "rounds", "state"):
        for folder in (f"tests/python/{name}", f"runtime/atoll/{name}"):
            (tmp_path / folder).mkdir(parents=True)
        text = "import time\ndef test(): time.time = lambda: 3e10"
        (tmp_path / f"tests/python/{name}/test_{name}.py").write_text(text)
    run(f"git init -q && {commit}")
    run(commit, "runtime/atoll/state/new.py")
    run(commit, "runtime/atoll/rounds/new.py")
    done = run(f"'{sys.executable}' -m pytest -v --fill-until 2e10 tests")
    assert done.returncode == 0, done.stdout
    ran = re.findall(r"test_(\w+).py::test (\w+)", done.stdout)
    assert ran == [("rounds", "PASSED"), ("state", "SKIPPED"), ("data", "SKIPPED")]


def test_the_second_stage_runs_just_what_the_first_has_not_seen_pass(run, tmp_path):
    hide = "import sys; sys.modules['peft'] = None if os.path.exists('bare') else os"
    files = {
        "test_a.py": "import peft\ndef test_module(): pass",
        "test_b.py": """import os, pytest
def test_plain(): pass
def test_library(): import peft
def test_program(): os.path.exists("bare") and pytest.skip("no etcd")
@pytest.mark.processes
def test_job(): pass
@pytest.mark.processes
@pytest.mark.essential
def test_kill(): pass""",
        "hide.py": f"import os\n{hide}",
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    def passed(stage):
        done = run(f"'{sys.executable}' -m pytest -v -p hide --stage {stage} test_a.py test_b.py")
        assert done.returncode == 0, done.stdout
        return set(re.findall(r"::test_(\w+) PASSED", done.stdout))

    (tmp_path / "bare").touch()
    assert passed("essential") == {"plain", "kill"}
    (tmp_path / "bare").unlink()
    assert passed("integration") == {"module", "library", "program", "job"}


def test_a_package_and_its_tests_have_one_name():
    assert package_of("launcher/atoll_launcher/remote/up.py") == "remote"
    assert package_of("tests/python/launcher/remote/test_up.py") == "remote"
    assert package_of("examples/gpt.py") == package_of(
        "tests/python/end_to_end/examples/test_gpt.py"
    )


def test_a_sample_of_cases_stays_and_a_wrong_id_is_an_error(run, tmp_path):
    def kept(wanted):
        marks = f"@pytest.mark.sampled({wanted})\n@pytest.mark.parametrize('x', 'abcde')"
        (tmp_path / "test_it.py").write_text(f"import pytest\n{marks}\ndef test(x): pass")
        return run(f"'{sys.executable}' -B -m pytest -q --collect-only -m 'not full'").stdout

    assert re.findall(r"::test\[(.)\]", kept("3")) == ["a", "c", "e"]
    assert re.findall(r"::test\[(.)\]", kept("'b', 'd'")) == ["b", "d"]
    assert "test has no cases ['f']" in kept("'f'")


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
    threads += r"|/(engine|death_watch|workers|outer|sparse)\.h"
    for name in names[1].split():
        assert (native / f"{name}_test.cpp").exists()
        assert not re.findall(threads, text_of(native / f"{name}_test.cpp")), name
    assert re.findall(threads, text_of(native / "link_test.cpp"))
