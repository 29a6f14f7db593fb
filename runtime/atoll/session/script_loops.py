"""Follows a script through its loops over `Session.batches`, and brings it to the job's place.

A restarted script runs from its top, and passes through the loops that the job has finished. The
code between them changes what was restored, and the job's own code between two loops may not have
run yet. Three rules make each line count once:

    A snapshot of the script's objects is taken inside a loop, once the loop's body has ended.
    It says which loop that is: its `Place`.
    It is loaded again whenever a loop begins, until the script has arrived at that place.

The same holds for a joiner, and for an island that is back after an outage.

Thread: the user's.
"""

from __future__ import annotations

import inspect
import os
import sysconfig
import threading
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Protocol

from atoll import errors
from atoll.data.batches import Limits

_LIBRARIES = tuple(
    f"{folder}{os.sep}"
    for folder in (Path(__file__).parents[1], *map(sysconfig.get_path, ("stdlib", "purelib")))
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """Where an epoch begins: its number, and the loops and passes before it."""

    epoch: int = 0
    loops: int = 0
    passes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """A loop of a script. `number` counts from 1, and is 0 if only the job's pass is known."""

    number: int
    limits: Limits
    start: Start

    def is_after(self, other: Place) -> bool:
        if not self.number:
            return 0 < (other.limits.epochs or 0) < (self.limits.epochs or 0)
        return self.number > other.number and self.limits != other.limits


def place_of(state: Mapping[str, Any]) -> Place | None:
    """Returns the place that a snapshot of a loop names."""
    if (place := state.get("place")) is None:
        return None
    limits, start = Limits(**place["limits"]), Start(**place["start"])
    return Place(number=int(place["number"]), limits=limits, start=start)


class Observer(Protocol):
    """Knows the variables of the script's loops. `LoopState` implements it."""

    def on_keep(self) -> None: ...
    def on_begin(self) -> None: ...
    def on_arrival(self, *, has_repeated: bool) -> None: ...
    def on_end(self) -> None: ...
    def on_outdated(self, objects: str) -> None: ...
    def on_step(self) -> bool:
        """Returns whether the rest of the loop's body may change what is restored."""

    def missed_line(self) -> str:
        """Returns the line of the job's loop, if that is in the running script."""

    def skipped_loop(self, frames: Sequence[FrameType]) -> str:
        """Returns which loop after the method has begun at its end, if any has."""

    def blame_for_leaving(self) -> str: ...


class ScriptLoops:
    """The place of one process's script, and what is still to be restored in it."""

    def __init__(self) -> None:
        self.observer: Observer | None = None
        self.place: Place | None = None
        """The running loop, or else the last one."""
        self.due: Place | None = None
        """The job's place, until the script has arrived there."""
        self.frames: list[FrameType] = []
        """The script's frames around the running loop, innermost first."""
        self.kept: dict[str, list[FrameType]] = {}
        """The names of `Session.keep`, each with the frames around that call."""
        self.has_batches = False
        """Whether the running loop has given any."""
        self.accumulate = 1
        self.has_epochs = False
        """Whether the script uses `Session.epochs`."""
        self.counts_passes = False
        """Whether the running loop has no limit, and so stands for the next pass."""
        self._loops = self._next_epoch = 0
        self._start: Start | None = None  # inside `Session.epochs`
        self._loads: list[Callable[[], object]] = []
        self._deferred: list[Callable[[], object]] = []
        self._renewals: list[Callable[[], object]] = []
        self._restore_model: Callable[[], object] = bool
        self._made_at: dict[CodeType, int] = {}
        self._before_loop: list[FrameType] = []  # around the method, until a loop or a step
        self._thread, self._has_stepped = 0, False
        self._steps_in_body: int | None = None
        self._has_tail = self._has_repeated = self._takes_several_steps = False

    # --- restoring --------------------------------------------------------------------------------

    def observe_with(self, observer: Observer) -> None:
        self.observer = observer

    def head_for(self, place: Place | None) -> None:
        """Takes the job's place from a snapshot that has been loaded."""
        self.due = place

    def load_again(self, load: Callable[[], object]) -> None:
        """Has a load that has just run repeated after the code that the script runs next."""
        self._loads.append(load)

    def assume_pass(self, epochs: int, earlier: int = 0) -> None:
        """Takes the job's place from its data, if nothing that was loaded has named one. The run
        had `earlier` epochs before the job."""
        if self.due is None and epochs:
            start = Start(epoch=earlier + epochs - 1, loops=epochs - 1, passes=epochs - 1)
            self.due = Place(number=0, limits=Limits(epochs=epochs), start=start)

    @property
    def is_behind(self) -> bool:
        """Whether the job has finished the script's running or last loop, and begun a later one."""
        return self.due is not None and self.place is not None and self.due.is_after(self.place)

    def is_past(self, place: Place | None) -> bool:
        """Returns whether the script has left a place. A snapshot of it lacks the code since."""
        return place is not None and self.place is not None and self.place.is_after(place)

    def why_unfinished(self) -> errors.AtollError | None:
        """Returns the error of a script that ends now, if that is before the job's place."""
        line = "" if self.observer is None else self.observer.missed_line()
        if self.due is not None and line and not (self._loops or self.has_epochs):
            return errors.LoopError(
                f"the script has ended without entering its loop in {line}, where the job is in "
                f"epoch {self.due.start.epoch}. If it resumes by itself, leave that to "
                "session.epochs(n), which begins at the job's epoch"
            )
        may_skip = self.due is None and not self.has_epochs
        if may_skip and self.observer and (loop := self.observer.skipped_loop(self._before_loop)):
            return errors.LoopError(
                f"{loop} and so runs no epoch, although the job has stored none. If the script "
                "resumes by itself, leave that to session.epochs(n)"
            )
        if self.due is None or self.place is None or not self.is_behind:
            return None
        if self.has_epochs:  # It begins at the job's epoch if it is started again.
            return errors.StateUnavailable(
                f"the script has left its epoch {self.place.start.epoch}, which the job had "
                "finished while this island was away; start it again"
            )
        blame = "" if self.observer is None else self.observer.blame_for_leaving()
        return errors.LoopError(
            f"the script has ended in its epoch {self.place.start.epoch}, before it has reached "
            f"the job's epoch {self.due.start.epoch}. The epochs that the job has finished give no "
            f"batches{blame}; loop over session.epochs(n), which begins at the job's epoch"
        )

    # --- saving -----------------------------------------------------------------------------------

    @property
    def is_before_tail(self) -> bool:
        """Whether the loop's body has yet to change its state for the step that it has taken."""
        is_in_step = self._steps_in_body == 1 and threading.get_ident() == self._thread
        return is_in_step and self._has_tail and not self._takes_several_steps

    def after_body(self, action: Callable[[], object]) -> None:
        """Runs `action` once the script's state belongs to the last step, which may be now."""
        if self.is_before_tail:
            self._deferred.append(action)
        else:
            action()

    def in_later_loops(self, action: Callable[[], object]) -> None:
        """Runs `action` whenever a loop begins, until the next step."""
        self._renewals.append(action)

    def flush(self) -> None:
        """Runs what waits for the end of the loop's body."""
        while self._deferred:
            self._deferred.pop(0)()

    # --- the script's calls -----------------------------------------------------------------------

    def assume_made_at(self, lines: dict[CodeType, int]) -> None:
        """Takes the script's lines that have asked for a method which is made inside its loop."""
        self._made_at = lines

    def method_made_at(self) -> dict[CodeType, int]:
        """Returns the script's running lines as of the first call. A loop around them is one over
        trainings."""
        if not self._made_at:
            self._before_loop = script_frames()
            self._made_at = {one.f_code: one.f_lineno for one in self._before_loop}
        return self._made_at

    @property
    def line_of_method(self) -> str:
        """The script's line that has made the method."""
        return next((line_in(*place) for place in self._made_at.items()), "the method")

    def keep(self, names: tuple[str, ...]) -> None:
        self.kept |= dict.fromkeys(names, script_frames(package_of_caller()))
        if self.observer is not None:
            self.observer.on_keep()

    def next_epoch(self, end: int, passes: int, first: int = 0) -> Start | None:
        """Begins the script's next epoch, or the job's if that is later. Returns None at `end`."""
        if self._start is not None and self._start.loops == self._loops and self._has_stepped:
            raise errors.MisuseError(
                "session.epochs counts the loops over session.batches, and this epoch has had "
                "none; with a loader of your own, end the loop by outer.progress.steps"
            )
        self.has_epochs, self._has_stepped = True, False
        start = Start(epoch=max(first, self._next_epoch), loops=self._loops, passes=passes)
        if self.due is not None and self.due.start.epoch > start.epoch:
            start = self.due.start
        if start.epoch >= end:
            self.place = None if self.is_behind else self.place  # It has not left by itself.
            self._start = None
            return None
        self._start, self._loops, self._next_epoch = start, start.loops, start.epoch + 1
        return start

    def begin(self, limits: Limits, *, counts_passes: bool, accumulate: int) -> int:
        """Counts a loop, and returns its number."""
        self.flush()
        passes = (limits.epochs or 1) - 1
        start = self._start or Start(epoch=self._loops, loops=self._loops, passes=passes)
        self._loops, self._before_loop = self._loops + 1, []
        self.counts_passes, self.accumulate = counts_passes, accumulate
        if self.due is not None and self.due.number and self.due.limits == limits:
            self._loops = max(self._loops, self.due.number)
        self.place = Place(number=self._loops, limits=limits, start=start)
        return self._loops

    def following(
        self, batches: Iterator[Any], package: str, restore_model: Callable[[], object]
    ) -> Generator[Any, None, None]:
        """Yields the batches of the loop that has begun. `package` has asked for them."""
        self.frames, self._restore_model = script_frames(package), restore_model
        place, self.has_batches, self._thread = self.place, False, threading.get_ident()
        self._steps_in_body = None
        try:
            if self.observer is not None:
                self.observer.on_begin()
            self._load()
            self._arrive(has_batch=False)
            for renew in self._renewals:
                renew()
            for batch in batches:
                self._arrive(has_batch=True)
                self.has_batches, self._steps_in_body = True, 0
                yield batch
                self._steps_in_body = None
                self._load()
                self.flush()
            self._arrive(has_batch=False)
            self._has_repeated |= self.is_behind
        finally:
            # An abandoned iterator may be closed late, and on any thread.
            if self.place is place and self._thread == threading.get_ident():
                self._end()

    def stepped(self) -> None:
        """Called when the script has taken a step, before the method acts on it."""
        self.flush()
        self._loads, self._renewals, self.due, self._has_stepped = [], [], None, True
        self._before_loop = []
        if self._steps_in_body is not None:
            self._steps_in_body += 1
            self._takes_several_steps |= self._steps_in_body > 1
            self._has_tail = self.observer is not None and self.observer.on_step()

    def close(self) -> None:
        """Frees the script's frames and the snapshots."""
        self.kept, self.frames, self._before_loop, self.observer = {}, [], [], None
        self._loads, self._deferred, self._renewals, self._restore_model = [], [], [], bool

    # --- internals --------------------------------------------------------------------------------

    def _end(self) -> None:
        self._steps_in_body = None
        self.flush()
        if self.observer is not None and self.frames:
            self.observer.on_end()
        self.frames = []

    def _load(self) -> None:
        loads = [*self._loads]
        for load in loads:
            load()
        self._loads = loads

    def _arrive(self, *, has_batch: bool) -> None:
        if (self.due is None and not self._loads) or (self.is_behind and not has_batch):
            return
        self._restore_model()
        has_repeated, self._has_repeated = self._has_repeated, False
        self._loads, self.due = [], None
        if self.observer is not None:
            self.observer.on_arrival(has_repeated=has_repeated)


def script_frames(package: str = "") -> list[FrameType]:
    """Returns the running frames of the user's own code, innermost first. That of `package` counts
    even if it is installed."""
    frames, frame = [], inspect.currentframe()
    while frame is not None:
        if not is_library(frame.f_code.co_filename) or _package_of(frame) == package:
            frames.append(frame)
        if frame.f_code.co_name == "<module>":
            break
        frame = frame.f_back
    return frames


def line_in(code: CodeType, number: int) -> str:
    """Names a line as messages do."""
    return f"{os.path.basename(code.co_filename)}:{number}"


def is_library(file: str) -> bool:
    return file.startswith((*_LIBRARIES, "<frozen")) or "-packages" + os.sep in file


def package_of_caller() -> str:
    """Returns the top-level package or module of the code that has called atoll."""
    frame = inspect.currentframe()
    while frame is not None and _package_of(frame) == "atoll":
        frame = frame.f_back
    return "" if frame is None else _package_of(frame)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "?")).partition(".")[0]
