"""Defines the supervisor's events and actions, which are immutable values."""

from __future__ import annotations

from dataclasses import dataclass

# --- events ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Begin:
    """Start all islands."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildExited:
    """An island's process ended, by `signal` if not 0. `error`: its traceback's last line; `site`:
    equal for the same error at the same place, empty for errors that others cause."""

    island: str
    code: int
    signal: int = 0
    error: str = ""
    site: str = ""
    never_joined: bool = False
    """Its script is over, and has not taken part in the job."""
    left: str = ""
    """Says how it left, if it was drained or an operator removed it."""
    refused: str = ""
    """Says why the job refuses it, if it does."""
    is_final: bool = False
    """It has said that trying again cannot help."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Joined:
    """The coordinator made an island of this launcher a member of a view."""

    island: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Missing:
    """An island has left the job with an error, and the others go on; its process may still run."""

    island: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Silent:
    """The job goes on without an island of which nothing is heard, and whose process still runs: it
    may be stopped, or cut off."""

    island: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StartAgain:
    """An island must restart at once, because it hangs or an operator asked. Its earlier restarts
    do not count."""

    island: str


@dataclass(frozen=True, slots=True, kw_only=True)
class OthersPresent:
    """Says how many islands that are not this launcher's take part in the job."""

    count: int


@dataclass(frozen=True, slots=True, kw_only=True)
class JobStopped:
    """The job was stopped elsewhere: the islands leave by themselves, and soon."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StopRequested:
    """The user wants to stop. A second request kills the islands at once."""

    exit_code: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PutOut:
    """An operator has removed an island, so its process ends and is not restarted.

    With `is_refused` the job would not admit it again.
    """

    island: str
    why: str
    is_refused: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaveRequested:
    """The islands are to leave politely, within a time."""

    within_s: float
    why: str = "SIGTERM"


@dataclass(frozen=True, slots=True, kw_only=True)
class Tick:
    """Time has passed."""


Event = (
    Begin
    | ChildExited
    | Joined
    | Missing
    | Silent
    | StartAgain
    | OthersPresent
    | JobStopped
    | StopRequested
    | PutOut
    | LeaveRequested
    | Tick
)


# --- actions --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    island: str
    attempt: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Restarting:
    """An announcement: `island` starts again in `wait_s`; it is restart number `attempt`."""

    island: str
    attempt: int
    wait_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class GaveUp:
    """An announcement: `island` is not started again."""

    island: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Waiting:
    """An announcement: nothing runs here, but the coordinator stays for the islands of others."""

    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NoticeStop:
    """Tell the job that it stops."""

    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Terminate:
    island: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Kill:
    island: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Finish:
    """All processes have ended. `shown` is an island whose failure is worth showing, if any."""

    code: int
    message: str
    shown: str = ""


Action = Start | Restarting | GaveUp | Waiting | NoticeStop | Terminate | Kill | Finish
