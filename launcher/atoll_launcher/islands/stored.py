"""The run's local folder of checkpoints, and what the launcher says about the model at the end.

Exit code 0 requires that the last committed round is stored where the last line says, and that the
run has not diverged.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from atoll.checkpoint.folders import training_folder
from atoll.checkpoint.status import SaveStatus
from atoll_launcher import exit_codes
from atoll_launcher.islands.supervisor_events import Finish

DIVERGED = "the run has DIVERGED."

_SECRET_OPTIONS = {"--token": "TOKEN", "--notify": "TARGET"}
_REFUSAL = re.compile(
    r"\b(MismatchError|ConfigError)\b|this job has \d+ shard groups|this coordinator (speaks|runs)"
)


@contextlib.contextmanager
def new_folder(log_dir: Path) -> Iterator[Path]:
    """Claims a folder that no other run has used, and removes it again if it stays empty."""
    for number in itertools.count(1):
        folder = log_dir / ("checkpoints" if number == 1 else f"checkpoints-{number}")
        try:
            folder.mkdir()
        except FileExistsError:
            continue
        except OSError:
            pass  # The islands report it, and train all the same.
        break
    try:
        yield folder
    finally:
        with contextlib.suppress(OSError):
            folder.rmdir()


def is_refusal(error: str) -> bool:
    """Returns whether an error says that an island does not fit the job."""
    return _REFUSAL.search(error) is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """Tracks what the islands of one launcher have stored.

    Attributes:
        newest: Names the newest whole checkpoint.
        last: The status with the last committed round.
        problem: Why a location has not taken that round.
        final_round: The job's last round, if only other launchers' islands have reached it.
        earlier: Names the last checkpoint of each earlier training of the script.
    """

    newest: SaveStatus = field(default_factory=SaveStatus)
    last: SaveStatus = field(default_factory=SaveStatus)
    problem: str = ""
    final_round: int = 0
    earlier: tuple[SaveStatus, ...] = ()

    @property
    def shortfall(self) -> str:
        """Says that the last committed round is not stored, or is empty."""
        if self.final_round or self.last.round <= self.newest.stored_round:
            return ""
        why = self.problem or "a process ended before it had written its part"
        return f"{self.last.unit} {self.last.round} was committed but is NOT stored: {why}"

    @property
    def line(self) -> str:
        """Says where the newest checkpoint is, or is empty."""
        newest = self.newest
        if not newest.stored_round:
            return ""
        line = f"{newest.unit} {newest.stored_round} is stored in {newest.url}"
        if self._is_outdated:
            return (
                f"{line} (the job went on to {newest.unit} {self.final_round} without this "
                "launcher's islands; the last lines of the others say where that is stored)"
            )
        if newest.is_split:
            return f"{line} (this machine's parts; copy the other machines' shard-* folders there)"
        if self._has_fallen_back:
            return f"{line} (on the local disk, because {self.problem})"
        return line

    @property
    def _is_outdated(self) -> bool:
        return self.final_round > self.newest.stored_round

    @property
    def _has_fallen_back(self) -> bool:
        return bool(self.problem) and not self.shortfall

    def advice(self, arguments: Sequence[str], enrolled: Path | None = None) -> list[str]:
        """Returns the commands to export and to resume, given the arguments of `atoll`.

        `enrolled` is the folder of a joiner's certificate, which the arguments may not name.
        """
        url = self.newest.url
        export = f"atoll export {shlex.quote(url)} --to model"
        if self.newest.is_elastic:
            export = f"atoll.load_layers({url!r}, layers) in Python"
        command = shlex.join(["atoll", *_without_secrets(arguments)])
        if enrolled is not None:
            command = f"ATOLL_TLS_DIR={shlex.quote(str(enrolled))} {command}"
        url = url.removesuffix(f"/{training_folder(self.newest.training)}")
        if self._has_fallen_back:  # A script that names its location ignores the URL below.
            command = f"ATOLL_CHECKPOINT_FOLDER={shlex.quote(url)} {command}"
        resume = f"ATOLL_CHECKPOINT_URL={shlex.quote(url)} {command}"
        is_of_use = self.line and not self._is_outdated
        earlier = [
            f"to export training {one.training}: atoll export {shlex.quote(one.url)} "
            f"--to model-{one.training}"
            for one in self.earlier
        ]
        return [*earlier, f"to export: {export}", f"to resume: {resume}"] if is_of_use else earlier


def sum_up(
    outcome: Finish,
    newest: SaveStatus,
    statuses: Sequence[SaveStatus],
    holders: Collection[str],
    final_round: int = 0,
) -> tuple[Finish, Stored]:
    """Returns the outcome, which fails if a successful run has not stored its last round.

    `holders` names the islands that were there at the end. The job has gone on without the others.
    """
    counted = [one for one in statuses if outcome.code or one.island in holders]
    last = max(counted, key=lambda one: one.round, default=SaveStatus())
    problems = (one.problem for one in counted if one.round == last.round)
    problem = next(filter(None, problems), "")
    stored = Stored(newest=newest, last=last, problem=problem, final_round=final_round)
    if stored.shortfall and not outcome.code:
        message = f"{outcome.message}; {stored.shortfall}"
        outcome = replace(outcome, code=exit_codes.NOT_STORED, message=message)
    return outcome, stored


def fail_if_diverged(outcome: Finish, ruin: str, newest: SaveStatus) -> Finish:
    """Turns a success into a failure that names the way back, if the verdict has found a `ruin`."""
    if not ruin or outcome.code not in (exit_codes.OK, exit_codes.NOT_STORED):
        return outcome
    back = "No checkpoint is stored here; start again with a lower learning rate"
    if newest.stored_round:
        back = (
            "Lower the learning rate, or add --skip-data if a batch was bad, and resume after: "
            f"atoll rollback {shlex.quote(newest.url)}"
        )
    message = f"{outcome.message}; {DIVERGED} {ruin}. {back}"
    return Finish(code=exit_codes.DIVERGED, message=message)


def show(lines: Sequence[str]) -> None:
    """Prints the lines that are not empty. The terminal or the connection may be gone."""
    with contextlib.suppress(OSError):
        for line in filter(None, lines):
            print(line, flush=True)


def _without_secrets(arguments: Sequence[str]) -> Iterator[str]:
    for before, word in itertools.pairwise(["", *arguments]):
        option, has_value, _ = word.partition("=")
        if has_value and option in _SECRET_OPTIONS:
            yield f"{option}={_SECRET_OPTIONS[option]}"
        else:
            yield _SECRET_OPTIONS.get(before, word)
