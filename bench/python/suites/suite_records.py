"""What `library_suites.py` asks of its worker, and the results that they keep on the disk."""

from __future__ import annotations

import contextlib
import json
import zlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

Outcome = Literal["running", "passed", "failed", "skipped", "spawns", "downloads"]
"""A test that `spawns` an interpreter or `downloads` was ended when it tried to."""
TIMED_OUT = "timed out"


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """One run of one test. `source` is the digest of atoll's source, or empty for a run alone."""

    test: str
    outcome: Outcome
    source: str
    has_callback: bool = False
    reason: str = ""
    details: str = ""
    wall_s: float = 0.0
    cpu_s: float = 0.0

    def line(self) -> str:
        return json.dumps(asdict(self))


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """One run of pytest.

    Attributes:
        imports: Names for `pkgutil.resolve_name`. The first test would be blamed for the variables
            that their modules set.
        selected: Folders, files, classes, functions or single cases.
        settled: The selected tests that need not run.
        records, collected, progress: The files that the worker writes.
    """

    package: str
    imports: Sequence[str]
    selected: Sequence[str]
    keywords: str
    cases: int | None
    settled: Sequence[str]
    source: str
    timeout_s: float
    one_process: bool
    online: bool
    hub: str
    scratch: str
    records: str
    collected: str
    progress: str

    @property
    def paths(self) -> list[str]:
        return list(dict.fromkeys(name.partition("::")[0] for name in self.selected))

    def chosen(self, tests: Sequence[str]) -> set[str]:
        """Returns the selected tests. A larger number of `cases` includes those of a smaller."""
        functions: dict[str, list[str]] = {}
        for test in sorted(tests, key=lambda test: zlib.crc32(test.encode())):
            if is_among(test, self.selected):
                functions.setdefault(test.partition("[")[0], []).append(test)
        return {test for cases in functions.values() for test in cases[: self.cases]}


def is_among(test: str, selected: Sequence[str]) -> bool:
    return any(
        test == name or test.startswith((f"{name}/", f"{name}::", f"{name}[")) for name in selected
    )


def append(path: Path, record: Record) -> None:
    """Begins a new line, because a kill may have cut the last one."""
    with path.open("a") as file:
        file.write("\n" + record.line())


def latest(path: Path) -> dict[str, Record]:
    """Returns the last record of each test."""
    records = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        with contextlib.suppress(json.JSONDecodeError):
            record = Record(**json.loads(line))
            records[record.test] = record
    return records
