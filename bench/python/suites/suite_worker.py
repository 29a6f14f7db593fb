"""Runs pytest for `library_suites.py`, with each test in a process of its own.

The launcher's hooks remember what a script has done, and a refusal ends the process. So this one
only imports and collects, and forks for each test. Its argument is the file of an `Order`.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import pkgutil
import random
import re
import select
import shutil
import signal
import socket
import sys
import time
import traceback
from dataclasses import replace
from multiprocessing import context
from pathlib import Path
from typing import Any, NoReturn

import pytest
from _pytest.runner import runtestprotocol
from suite_records import TIMED_OUT, Order, Outcome, Record, append

from atoll_launcher.inside.request import ADOPTED

_OWN_HOST = re.compile(rf"|localhost|127\.[\d.]+|0\.0\.0\.0|::1?|{re.escape(socket.gethostname())}")
_INTERPRETER = re.compile(r"python[\d.]*|torchrun|accelerate|deepspeed|trl")
_COLOR = re.compile(r"\x1b\[[\d;]*m")
_MOST_CHARACTERS = 20_000


class Forking:
    """The plugin that takes over pytest's loop."""

    def __init__(self, order: Order) -> None:
        self._order = order
        self._uncollected: list[str] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._uncollected.append(f"{report.nodeid}: {report.longreprtext.splitlines()[-1]}")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        order = self._order
        chosen = order.chosen([item.nodeid for item in session.items])
        items = [item for item in session.items if item.nodeid in chosen]
        settled = set(order.settled)
        due = [item for item in items if item.nodeid not in settled]
        for name in order.imports if due else ():
            pkgutil.resolve_name(name)
        with open(order.progress, "w", buffering=1) as progress:
            for count, item in enumerate(due, 1):
                record = self._forked(item)
                append(Path(order.records), record)
                progress.write(f"{count}/{len(due)} {record.outcome} {record.test}\n")
        collected = {"tests": [item.nodeid for item in items], "uncollected": self._uncollected}
        Path(order.collected).write_text(json.dumps(collected))
        return True

    def _forked(self, item: pytest.Item) -> Record:
        order, began_s = self._order, time.monotonic()
        folder, answer = Path(order.scratch, "test"), Path(order.scratch, "answer.json")
        folder.mkdir()
        imported = Path(order.scratch, "imported.txt")
        imported.write_text("")
        test = OneTest(order, item, answer, imported)
        gc.freeze()  # The child's collector would copy every page.
        if not (child := os.fork()):
            test.run(folder)
        descriptor = os.pidfd_open(child)
        try:
            has_ended = bool(select.select([descriptor], [], [], order.timeout_s)[0])
        finally:
            os.close(descriptor)
            for kill in (os.kill, os.killpg):  # It may not have made its group yet.
                with contextlib.suppress(ProcessLookupError):
                    kill(child, signal.SIGKILL)
            _, status, usage = os.wait4(child, 0)
        for name in imported.read_text().split():  # Later tests need not import them again.
            with contextlib.suppress(Exception):
                importlib.import_module(name)
        output = "".join(
            item.config.pluginmanager.getplugin("capturemanager").read_global_capture()
        )
        record = Record(**json.loads(answer.read_text())) if answer.exists() else test.record
        if record.outcome == "running":
            code, last = os.waitstatus_to_exitcode(status), output.strip().rpartition("\n")[2]
            ending = f"exit code {code}: {last}" if has_ended else TIMED_OUT
            record = replace(record, outcome="failed", reason=ending, details=output)
        answer.unlink(missing_ok=True)
        shutil.rmtree(folder, ignore_errors=True)
        return replace(
            record,
            details=record.details[-_MOST_CHARACTERS:],
            wall_s=round(time.monotonic() - began_s, 2),
            cpu_s=round(usage.ru_utime + usage.ru_stime, 2),
        )


class OneTest:
    """Runs a test in a forked process. Its record is on the disk whenever that process dies."""

    def __init__(self, order: Order, item: pytest.Item, answer: Path, imported: Path) -> None:
        self._order, self._item, self._answer, self._imported = order, item, answer, imported
        self._reports: list[pytest.TestReport] = []
        self.record = Record(test=item.nodeid, outcome="running", source=order.source)

    def run(self, folder: Path) -> NoReturn:
        try:
            os.setpgid(0, 0)
            os.chdir(folder)
            for entry in Path(self._order.hub).iterdir() if self._order.hub else ():
                Path(entry.name).symlink_to(entry)
            self._watch()
            _seed()
            _allow_bf16()
            self._item.config.pluginmanager.register(self)
            before = set(sys.modules)
            runtestprotocol(self._item, nextitem=None)
            _write(self._imported, " ".join(name for name in [*sys.modules] if name not in before))
            self._judge()
        except BaseException:  # noqa: BLE001 (the top of a process)
            traceback.print_exc()
        finally:
            os._exit(1)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Also gets the reports of subtests."""
        self._reports.append(report)

    def _judge(self) -> NoReturn:
        for report in self._reports:
            if report.failed:
                crash = getattr(report.longrepr, "reprcrash", None)
                reason = _COLOR.sub("", crash.message if crash else report.longreprtext)
                self._end("failed", " ".join(reason.split())[:300], report.longreprtext)
        self._end("skipped" if any(report.skipped for report in self._reports) else "passed")

    def _end(self, outcome: Outcome, reason: str = "", details: str = "") -> NoReturn:
        self._store(outcome=outcome, reason=reason, details=_COLOR.sub("", details))
        os._exit(0)

    def _store(self, **changes: Any) -> None:
        self.record = replace(self.record, **changes)
        _write(self._answer, self.record.line())

    def _watch(self) -> None:
        if self._order.source:
            hooks = sys.modules["atoll_launcher.inside.hooks"]
            assert callable(hooks._note)
            hooks._note = self._note
        if self._order.one_process:
            for kind in (context.SpawnProcess, context.ForkServerProcess):
                kind.start = lambda _: self._end("spawns")
        sys.addaudithook(self._audit)

    def _note(self, text: str) -> None:
        """Takes the hooks' lines out of the script's output, as the launcher does."""
        if ADOPTED in text:
            self._store(has_callback=True)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "subprocess.Popen" and self._order.one_process:
            if _INTERPRETER.fullmatch(os.path.basename(os.fsdecode(arguments[0]))):
                self._end("spawns")
        elif event in ("socket.getaddrinfo", "socket.connect") and not self._order.online:
            address = arguments if event == "socket.getaddrinfo" else arguments[1]
            if isinstance(address, tuple) and not _OWN_HOST.fullmatch(
                os.fsdecode(address[0] or "")
            ):
                self._end("downloads", str(address[0]))


def _write(path: Path, text: str) -> None:
    """Uses neither `open` nor pathlib, which tests mock."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.write(descriptor, text.encode())
    os.close(descriptor)


def _seed() -> None:
    """Gives a test the same random numbers alone and with the callback."""
    random.seed(0)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(0)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


def _allow_bf16() -> None:
    """TRL's tests use bf16, which Transformers refuses without a GPU or `use_cpu`."""
    if arguments := sys.modules.get("transformers.training_args"):
        arguments.is_torch_bf16_gpu_available = lambda: True


def main() -> None:
    order = Order(**json.loads(Path(sys.argv[1]).read_text()))
    importlib.import_module(
        order.package
    )  # The installed one: pytest adds the checkout to the path.
    options = ["-q", "-o", "addopts=", "-p", "no:cacheprovider", "--continue-on-collection-errors"]
    options += ["--tb=short", f"--rootdir={Path.cwd()}", f"--basetemp={order.scratch}/pytest"]
    pytest.main([*options, "-k", order.keywords, *order.paths], plugins=[Forking(order)])


if __name__ == "__main__":
    main()
