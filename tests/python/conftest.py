"""Settings for all tests, and the options --stage, --rest, --slowest and --fill-until."""

from __future__ import annotations

import gc
import itertools
import os
import queue
import re
import subprocess
from collections import Counter
from contextlib import ExitStack

# The bits of a sum depend on the number of threads, and set_num_threads does not reach all threads
# of a test. The variable must be set before torch is imported; child processes inherit it.
os.environ.setdefault("OMP_NUM_THREADS", "1")
# In CI pytest prints full diffs. For two long lists of hashes that takes minutes, and a timeout
# during the diff ends the whole run.
os.environ.pop("CI", None)
os.environ.pop("BUILD_NUMBER", None)
# The processes that tests start share atoll's compiled modules, and import torch sooner.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [os.path.join(os.path.dirname(__file__), "startup"), os.getenv("PYTHONPATH")])
)
# Without a GPU the kernels run in Triton's interpreter, which is chosen when Triton is imported.
if not os.path.exists("/dev/nvidiactl"):
    os.environ.setdefault("TRITON_INTERPRET", "1")
    os.environ.setdefault("DS_ACCELERATOR", "cpu")  # DeepSpeed would say so on stdout.
# Without keys, the driver for S3 would ask the cloud's metadata service.
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

import variants
from filling import Filling
from stages import Essential, Integration, deselect

# Every run draws the same examples. They have no deadline, because the machine may be loaded.
settings.register_profile("seeded", deadline=None, derandomize=True)
settings.load_profile("seeded")
# Hypothesis would also draw the constants of the loaded modules, which depend on earlier tests.
providers.is_local_module_file = lambda _: False

_PASSED = "atoll/passed"
# The assertions with which tests wait: for a time, for an event, or for a thread that was joined.
_WAIT = re.compile(
    r"assert (time\.monotonic\(\) <|[\w.]+\.wait\([\w.]+\)(,|$)|not [\w.]+\.is_alive\(\))"
)


@pytest.fixture
def form():
    """Creates fresh islands, for tests that break them."""
    from island_group import form_islands

    with ExitStack() as stack:
        yield lambda count: form_islands(stack, count)


@pytest.fixture(autouse=True)
def _host_in_memory(request):
    """Runs the jobs of a test with the mark `in_memory` on a simulated host, each with the next
    seed, and a day after the one before. With the mark `processes` too, or with REAL_JOBS=1, they
    get real links and real time."""
    marks = {mark.name for mark in request.node.iter_markers()}
    if "in_memory" in marks and not ("processes" in marks or os.environ.get("REAL_JOBS")):
        from in_memory.host import Host

        seeds = itertools.count()

        def host(**options):
            return Host(seed=(seed := next(seeds)), unix_s=1.8e9 + 86400 * seed, **options)

        request.getfixturevalue("monkeypatch").setattr("harness.Coordinator", host)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--stage",
        choices=["essential", "integration"],
        help="only the tests of `make test`, or only those that its last run has not seen pass",
    )
    parser.addoption(
        "--rest",
        action="store_true",
        help="only tests that have not passed since the last run without --rest began",
    )
    parser.addoption(
        "--slowest",
        type=int,
        default=0,
        metavar="N",
        help="list the N files that took longest, with their processor time",
    )
    parser.addoption(
        "--fill-until",
        type=float,
        metavar="UNIX_TIME",
        help="first the packages that changed last; skip the tests that have not begun by then",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.pluginmanager.has_plugin("cacheprovider"):  # It can be turned off.
        config.pluginmanager.register(Rest(config), "atoll-rest")
    if stage := config.getoption("stage"):
        plugin = Essential(config) if stage == "essential" else Integration()
        config.pluginmanager.register(plugin, "atoll-stage")
    if count := config.getoption("slowest"):
        config.pluginmanager.register(Slowest(count), "atoll-slowest")
    if until_s := config.getoption("fill_until"):
        config.pluginmanager.register(Filling(until_s), "atoll-filling")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Modules and tests live to the end of the run; the garbage collector need not walk them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    cases = yield
    if isinstance(cases, list) and cases and (mark := cases[0].get_closest_marker("sampled")):
        variants.sample(cases, mark.args)
    return cases


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Runs the files with long tests first, so that no worker is left alone with one at the end."""
    marks = {"slow", "processes", "simulation", "in_memory", "training", "wan"}
    long = {item.path for item in items if marks & {mark.name for mark in item.iter_markers()}}
    items.sort(key=lambda item: item.path not in long)


def pytest_unconfigure() -> None:
    gc.unfreeze()  # Triton would report frozen objects as leaks.


def _missed_a_deadline(failure: pytest.ExceptionInfo[BaseException]) -> bool:
    if failure.errisinstance(AssertionError):
        statement = str(failure.traceback[-1].statement).strip()
        return _WAIT.match(statement) is not None
    if failure.errisinstance(pytest.fail.Exception):
        return str(failure.value).startswith("Timeout")  # From pytest-timeout.
    # Some tests run without atoll, so its DeadlineExceeded is known by its name.
    late = any(kind.__name__ == "DeadlineExceeded" for kind in failure.type.__mro__)
    return late or failure.errisinstance((TimeoutError, subprocess.TimeoutExpired, queue.Empty))


class Rest:
    """Records the passed and skipped tests in pytest's cache, and tells `.ci/run` which failures
    were missed deadlines. With xdist only the controller writes."""

    def __init__(self, config: pytest.Config) -> None:
        assert config.cache is not None
        self._cache = config.cache
        self._rest = bool(config.getoption("rest"))
        self._writes = not hasattr(config, "workerinput")
        self._finished: set[str] = set()
        self._failed: set[str] = set()
        self._wrong: set[str] = set()
        self._passed_earlier = set(self._cache.get(_PASSED, []) if self._rest else [])
        if self._rest and not self._passed_earlier:
            raise pytest.UsageError("--rest: nothing has passed before; run the tests without it")

    def pytest_collection_modifyitems(
        self, config: pytest.Config, items: list[pytest.Item]
    ) -> None:
        deselect(config, items, lambda item: item.nodeid not in self._passed_earlier)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]):
        report = yield
        if report.failed and call.excinfo is not None:
            report.late = _missed_a_deadline(call.excinfo)  # xdist sends it along.
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)
            if not getattr(report, "late", False):  # A crash has none.
                self._wrong.add(report.nodeid)
        elif report.when == "teardown":
            self._finished.add(report.nodeid)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for test in sorted(self._failed - self._wrong):
            terminalreporter.write_line(f"missed a deadline: {test}")
        for test in sorted(self._wrong):
            terminalreporter.write_line(f"not for a deadline: {test}")

    def pytest_sessionfinish(self) -> None:
        if self._writes:
            passed = self._passed_earlier | (self._finished - self._failed)
            self._cache.set(_PASSED, sorted(passed))


class Slowest:
    """Adds up the time of each file. Processor time includes the processes that a test has waited
    for, and theirs."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._reported_s = 0.0
        self._wall_s: Counter[str] = Counter()
        self._processor_s: Counter[str] = Counter()

    def pytest_collection_finish(self) -> None:
        self._reported_s = sum(os.times()[:4])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        before_s, self._reported_s = self._reported_s, sum(os.times()[:4])
        report.processor_s = self._reported_s - before_s  # xdist sends it along.
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = report.nodeid.partition("::")[0]
        self._wall_s[file] += report.duration
        self._processor_s[file] += getattr(report, "processor_s", 0.0)  # A crash has none.

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section("slowest files: seconds, and seconds of processor time")
        for file, wall_s in self._wall_s.most_common(self._count):
            terminalreporter.write_line(f"{wall_s:6.0f} {self._processor_s[file]:6.0f}  {file}")
        totals = f"{self._wall_s.total():6.0f} {self._processor_s.total():6.0f}"
        terminalreporter.write_line(f"{totals}  all {len(self._wall_s)} files")
