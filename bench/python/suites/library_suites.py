"""Runs a library's own trainer tests with atoll's callback, and reports those that it loses.

    python bench/python/suites/library_suites.py CHECKOUT [TEST...]

CHECKOUT is one of Lightning, TRL or Transformers. Only its tests are used, on the installed
release. They run under the hooks of `atoll run`, as one island without a coordinator. Those that
fail then run alone. A test is lost if it passes there, and the exit code is 1 unless
accepted_losses.txt has a line for it.

Results are kept, so a run goes on where it was stopped. A test runs alone once for each release,
and with the callback once for each state of atoll's source. One that never trains is not repeated.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from importlib import metadata, util
from pathlib import Path

from suite_records import TIMED_OUT, Order, Record, is_among, latest

from atoll_launcher.inside.request import CallbackRequest

HERE = Path(__file__).resolve().parent
_PROGRESS_S = 30
_FAILS_WITH = " -> "


@dataclass(frozen=True, slots=True, kw_only=True)
class Library:
    """`tests` are patterns of paths in a checkout, which is recognized by the first of them.
    `callback` is the module of atoll's callback for it."""

    package: str
    tests: Sequence[str]
    callback: str = ""


LIBRARIES = (
    Library(
        package="lightning", tests=["tests/tests_pytorch"], callback="atoll.trainers.lightning"
    ),
    Library(
        package="trl",
        tests=["tests/test_sft_trainer.py", "tests/test_*_trainer.py", "tests/test_callbacks.py"],
        callback="atoll.trainers.huggingface",
    ),
    Library(
        package="transformers",
        tests=["tests/trainer/test_trainer*.py"],
        callback="atoll.trainers.huggingface",
    ),
)


class Suite:
    """The tests of one checkout, and what is known of them."""

    def __init__(self, library: Library, options: argparse.Namespace) -> None:
        self._library, self._options = library, options
        self.name = f"{library.package}-{metadata.version(library.package)}"
        self._folder = options.cache.resolve() / self.name
        self._folder.mkdir(parents=True, exist_ok=True)
        self.source = source_digest()
        self.uncollected: list[str] = []

    def records(self, mode: str) -> dict[str, Record]:
        """Returns the last results of the mode "alone" or "callback"."""
        return latest(self._folder / f"{mode}.jsonl")

    def losses(self) -> dict[str, Record]:
        """Returns the tests that were lost when they last ran."""
        passed = {test for test, run in self.records("alone").items() if run.outcome == "passed"}
        runs = self.records("callback")
        return {test: run for test, run in runs.items() if test in passed and _is_suspect(run)}

    def compare(self, selected: Sequence[str]) -> list[str]:
        """Brings the records of the selected tests up to date, and returns those tests."""
        alone = {test: run for test, run in self.records("alone").items() if self._holds(run)}
        settled = [
            test
            for test, run in self.records("callback").items()
            if self._holds(run) and not self._may_change(run, alone.get(test))
        ]
        tests = self._run("callback", selected, settled)
        runs = self.records("callback")
        if suspects := [test for test in tests if _is_suspect(runs[test]) and test not in alone]:
            self._run("alone", suspects, ())
        return tests

    def _holds(self, run: Record) -> bool:
        """Whether a test would be left out or cut short again, if it was."""
        options = self._options
        if run.reason == TIMED_OUT and run.wall_s < options.timeout_s:
            return False
        holds = {"spawns": options.one_process, "downloads": not options.online}
        return not options.again and holds.get(run.outcome, True)

    def _may_change(self, run: Record, alone: Record | None) -> bool:
        """Whether a test's verdict depends on atoll's source, and that has changed."""
        if run.source == self.source or run.outcome in ("spawns", "downloads"):
            return False
        if alone is not None and alone.outcome != "passed":
            return False
        return run.has_callback or run.outcome == "failed"

    def _run(self, mode: str, selected: Sequence[str], settled: Sequence[str]) -> list[str]:
        options, library, has_hooks = self._options, self._library, mode == "callback"
        env = {name: value for name, value in os.environ.items() if not name.startswith("ATOLL_")}
        env |= {} if options.online else {"HF_HUB_OFFLINE": "1"}
        env |= CallbackRequest().variables(env) if has_hooks else {}
        with tempfile.TemporaryDirectory(prefix="suite-") as scratch:
            order = Order(
                package=library.package,
                imports=["atoll:join", library.callback] if has_hooks and library.callback else [],
                selected=selected,
                keywords=options.keywords,
                cases=options.cases,
                settled=settled,
                source=self.source if has_hooks else "",
                timeout_s=options.timeout_s,
                one_process=options.one_process,
                online=options.online,
                hub=str(options.hub.resolve()) if options.hub else "",
                scratch=scratch,
                records=str(self._folder / f"{mode}.jsonl"),
                collected=f"{scratch}/collected.json",
                progress=f"{scratch}/progress.txt",
            )
            collected = _work(order, options.checkout, env, mode)
        self.uncollected += collected["uncollected"]
        return collected["tests"]


def _work(order: Order, checkout: Path, env: Mapping[str, str], mode: str) -> dict[str, list[str]]:
    """Runs the worker, and returns what it has collected. Exits if it fails."""
    request, log = Path(order.scratch, "order.json"), Path(order.scratch, "log.txt")
    progress = Path(order.progress)
    request.write_text(json.dumps(asdict(order)))
    progress.touch()
    words = [sys.executable, str(HERE / "suite_worker.py"), str(request)]
    with log.open("w") as output:
        # In a group of its own it gets one interrupt, and can end the running test.
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        worker = subprocess.Popen(words, cwd=checkout, env=env, process_group=0, **streams)
    try:
        while worker.returncode is None:
            try:
                worker.wait(_PROGRESS_S)
            except subprocess.TimeoutExpired:
                last = progress.read_text().strip().rpartition("\n")[2]
                print(f"{mode}: {last or 'collecting'}", file=sys.stderr, flush=True)
    finally:
        worker.send_signal(signal.SIGINT)
        worker.wait()
    if not Path(order.collected).exists():
        print(f"{log.read_text()[-4000:]}\npytest has not come to its end", file=sys.stderr)
        sys.exit(2)
    return json.loads(Path(order.collected).read_text())


def _is_suspect(run: Record) -> bool:
    return run.outcome == "failed" or (run.outcome == "skipped" and run.has_callback)


def source_digest() -> str:
    digest = hashlib.sha256()
    for package in ("atoll", "atoll_launcher"):
        for path in sorted(Path(util.find_spec(package).origin).parent.rglob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


def accepted_losses(text: str, package: str) -> dict[str, str]:
    """Returns the reason for each pattern in a library's section. Raises ValueError."""
    reasons, section = {}, ""
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if heading := re.fullmatch(r"\[(\w+)\]", line):
            section = heading[1]
        elif line and not line.startswith("#"):
            pattern, _, reason = map(str.strip, line.partition(" # "))
            if not (reason and section):
                raise ValueError(f"line {number} must be `TEST # reason`, below a `[library]`")
            if section == package:
                reasons[pattern] = reason
    return reasons


def matching(pattern: str, tests: Collection[str]) -> list[str]:
    """Returns the tests that a pattern names. accepted_losses.txt describes its form."""
    parts = map(re.escape, pattern.partition(_FAILS_WITH)[0].split("*"))
    wanted = re.compile(r"(.*/)?" + ".*".join(parts) + r"(\[.*\])?")
    return [test for test in tests if wanted.fullmatch(test)]


def excused_by(pattern: str, losses: Mapping[str, Record]) -> list[str]:
    failure = pattern.partition(_FAILS_WITH)[2]
    return [test for test in matching(pattern, losses) if failure in losses[test].reason]


def report(
    suite: Suite, tests: Sequence[str], accepted: Mapping[str, str], options: argparse.Namespace
) -> int:
    """Prints the verdicts on `tests`, and returns the exit code."""
    runs, alone, losses = suite.records("callback"), suite.records("alone"), suite.losses()
    lost = [test for test in tests if test in losses]
    excused = {test for pattern in accepted for test in excused_by(pattern, losses)} & {*lost}
    for test in lost:
        if test not in excused or options.verbose:
            print(f"{'accepted' if test in excused else 'LOST'} {test}\n    {losses[test].reason}")
        if options.verbose > 1:
            print(losses[test].details, end="\n\n")
    narrowing = options.tests, options.keywords, options.cases, options.losses, suite.uncollected
    for pattern in accepted:
        named = matching(pattern, tests)
        is_judged = not named or any(runs[test].outcome in ("passed", "failed") for test in named)
        if any(narrowing):  # A wildcard may stand for tests that have not run.
            is_judged &= bool(named) and "*" not in pattern
        if is_judged and not excused_by(pattern, losses):
            print(f"no longer needed: {pattern}")
    for line in suite.uncollected:
        print(f"not collected: {line}")

    def verdict(test: str) -> str:
        run = runs[test]
        if test in losses:
            return "lost, and accepted" if test in excused else "LOST without a line"
        if run.outcome == "passed":
            return "pass with the callback" if run.has_callback else "pass without training"
        outcome = alone[test].outcome if _is_suspect(run) else run.outcome
        words = {"failed": "fail alone too", "skipped": "skipped"}
        return words.get(outcome, f"left out: each {outcome}")

    print(f"{suite.name}, {len(tests)} tests:")
    for name, count in Counter(map(verdict, tests)).most_common():
        print(f"{count:6} {name}")
    return int(len(lost) > len(excused))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        fromfile_prefix_chars="@",
    )
    add = parser.add_argument
    add("checkout", type=Path)
    add(
        "tests", nargs="*", help="folders, files or ids in the checkout; @FILE has one on each line"
    )
    add("-k", dest="keywords", default="", help="selects as pytest's -k does")
    add("-v", dest="verbose", action="count", default=0, help="accepted losses too; -vv tracebacks")
    add("--losses", action="store_true", help="only the tests that were lost when they last ran")
    add("--cases", type=int, metavar="N", help="only N cases of each parametrized test")
    add("--again", action="store_true", help="forget the kept results of the selected tests")
    add("--one-process", action="store_true", help="leave out tests that start an interpreter")
    add("--online", action="store_true", help="let tests download")
    add("--hub", type=Path, help="a folder whose OWNER/NAME stand in for the Hub's repositories")
    add("--timeout-s", type=float, default=180.0, help="for each test (%(default)s)")
    add("--cache", type=Path, default=HERE.parents[2] / "build-suites", help="keeps the results")
    add("--accepted", type=Path, default=HERE / "accepted_losses.txt")
    return parser


def main(arguments: Sequence[str], libraries: Sequence[Library] = LIBRARIES) -> int:
    parser = _parser()
    options = parser.parse_intermixed_args(arguments)
    checkout = options.checkout
    library = next((known for known in libraries if any(checkout.glob(known.tests[0]))), None)
    if library is None:
        parser.error(f"{checkout} has none of {', '.join(known.tests[0] for known in libraries)}")
    try:
        accepted = accepted_losses(options.accepted.read_text(), library.package)
    except (OSError, ValueError) as error:
        parser.error(f"{options.accepted}: {error}")
    suite = Suite(library, options)
    paths = sorted({path for pattern in library.tests for path in checkout.glob(pattern)})
    selected = [name.rstrip("/") for name in options.tests if name]
    selected = selected or [str(path.relative_to(checkout)) for path in paths]
    if options.losses:
        selected = [test for test in suite.losses() if is_among(test, selected)]
        if not selected:
            print(f"{suite.name}: no selected test is known as lost")
            return 0
    tests = suite.compare(selected)
    code = report(suite, tests, accepted, options)
    if not tests:
        parser.error("no test is selected")
    return code


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit("stopped; the same command goes on from here")
