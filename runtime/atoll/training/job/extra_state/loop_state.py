"""Saves and restores what a script's loop holds without naming it in `keep=`.

    the loop's place, and which parameters it trains            restored
    the variables of `Session.keep`                             restored
    torch's schedules, scalers, optimizers and generators       restored
    sums that begin anew in each epoch                          restored
    any other variable that the loop carries along              compared, and reported with its line

The last kind is not restored, because it may describe the process and not the job. All of it
travels like a kept object. See `atoll.session.script_loops` for when it is saved and loaded.

Thread: the user's. Any thread may call `state`.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from atoll.errors import LoopError, MisuseError
from atoll.model.optimizers import name_of, parts_of, unwrapped
from atoll.model.packed import Packed, Unsendable
from atoll.model.stateful import LOAD_ERRORS, Stateful
from atoll.model.tensors import parameters_of
from atoll.session.script_loops import line_in, place_of, script_frames
from atoll.training.job.extra_state import kept as kept_objects
from atoll.training.job.extra_state import schedules
from atoll.training.job.extra_state import script_variables as variables
from atoll.training.job.extra_state.inner_settings import settings_of_schedule
from atoll.training.job.extra_state.script_variables import UNBOUND, Variable
from atoll.training.job.loop_checks.carried import root_of
from atoll.training.job.loop_checks.watched import LoopReader, Watched

if TYPE_CHECKING:
    from atoll.session.host import MethodHost

logger = logging.getLogger(__name__)

_SEEN_THROUGH = (LRScheduler, torch.amp.GradScaler, torch.optim.Optimizer, *variables.GENERATORS)
_LEVELS = 2
"""They are found so deep within a variable."""
_OF_PLATEAU = ("best", "num_bad_epochs", "cooldown_counter", "last_epoch", "_last_lr")


_CARRIED = (
    '{0} changes `{1}`, which {2}, because it is not restored; add session.keep("{1}") before the '
    "loop"
)
_COUNTER = (
    "{0}: `{1}` is {2} here and {3} in the job, whose place decides which batches come next; {4}"
)
_MISFIT = (
    "{0}: `{1}` cannot be restored, because {2}. An epoch that is over does not run again; make "
    "that change in any later epoch too, if it has not been made yet"
)
_INDEX = (
    "{0}: `{1}` counts from 0 again in the middle of the job's epoch; use outer.position.steps, "
    "or a counter that session.keep names"
)
_SAVES = "{0} may have saved the present model for an epoch that the job had finished before; {1}"
_UNFINISHED = (
    "{0} may now save the model of an unfinished epoch, because this island leaves, and no restart "
    "undoes that; put `if session.leaving: break` before it"
)
_OWN_LOADER = (
    "{0} begins anew, although the job has trained before; loop over session.batches, or end the "
    "loop by outer.progress.steps"
)
_OUTDATED = (
    "{0}: the job has gone on without this island, and no other island has supplied {1}; these "
    "lack the job's later changes, so take the results from another island"
)
_NOT_GIVEN = (
    "{0} steps a new {1}, which the method was not given. It follows lr_scale and Auto's rules, "
    "but no checkpoint has its state, so a restart begins it anew; name its variable in "
    "session.keep, or make it before the method and name it in keep="
)
_USE_EPOCHS = "loop over session.epochs(n), which begins at the job's epoch"
_AFTER_OUTAGE = "this island was away then, so take that epoch's file from another island"


class LoopState(Stateful):
    """The small part of one process's loop. `objects` has both parts."""

    def __init__(
        self,
        session: MethodHost,
        model: torch.nn.Module,
        inner: torch.optim.Optimizer,
        keep: Mapping[str, object],
    ) -> None:
        self._session, self._script, self._inner = session, session.script, inner
        self._parameters, self._model = parameters_of(model), model
        self._known = [model, inner, unwrapped(inner), *parts_of(inner), *keep.values()]
        self._tensors = {*map(id, (*self._parameters.values(), *model.modules()))}
        self._reader, self._watched = (
            LoopReader(self._script.method_made_at(), self._is_known),
            Watched(),
        )
        # Only what training has changed is saved, so that a script may resume with other settings.
        self._first_marks: dict[str, str] = {}
        self._first_attributes: dict[str, set[str]] = {}
        self._within: dict[int, str] = {}  # the paths of torch's objects within others, by id
        self._first_trained: dict[str, bool | None] = {}
        self._changed_in_job: set[str] = set()
        self._moved: list[tuple[Any, int]] = []  # schedules that take only the job's count
        self._is_within = False  # whether it has arrived in the middle of the running loop
        self._last: dict[str, Any] = {}  # as the last loop has ended
        self._loaded: dict[str, Any] = {}  # until the script has arrived
        self._waiting: dict[str, tuple[dict[str, Any], str | None]] = {}  # for their variables
        self._misfits: dict[str, str] = {}
        self._reported: set[str] = set()
        self.has_schedule = False
        """Whether a schedule that is not in `keep=` has got the job's state."""
        self.objects = {kept_objects.LOOP: self, kept_objects.LARGE_OF_LOOP: _LargePart(self)}
        self._script.observe_with(self)
        self.on_keep()

    # --- saving -----------------------------------------------------------------------------------

    def state(self) -> Any:
        script, own = self._script, self.saved_variables(large=False)
        if self._loaded and script.due is not None:  # It has not arrived, and so has no news.
            return self._loaded | {"variables": own, "marks": {}}
        if not script.frames or script.place is None:
            return self._last | {"variables": self._last.get("variables", {}) | own}
        watched, place = self._watched, script.place
        sums = {path: one for path in watched.sums - own.keys() if (one := self._sum(path))}
        compared = (watched.carried | watched.counters.keys()) - own.keys() - sums.keys()
        marks = {path: self._mark(path) for path in sorted(compared)}
        usual = {p: m for p, m in self._first_marks.items() if p not in self._changed_in_job}
        trained = {name: one.requires_grad for name, one in self._parameters.items()}
        return {
            "place": asdict(place),
            "line": watched.line,
            "is_within": script.has_batches or self._is_within,
            "trained": {
                n: flag for n, flag in trained.items() if flag != self._first_trained.get(n, flag)
            },
            "groups": len(getattr(self._inner, "param_groups", ())),
            "variables": sums | own,
            "marks": {p: mark for p, mark in marks.items() if mark != usual.get(p)},
        }

    @property
    def has_variables(self) -> bool:
        """Whether a joiner needs the state of exactly its first step."""
        used, assigned = self._watched.used.values(), self._watched.assigned
        sets_rate = any(path.endswith("['lr']") for path in assigned)
        is_used = any(self._is_seen_through(one.get()) for one in used)
        return bool(self._script.kept) or sets_rate or is_used

    def leave_alone(self, value: object) -> None:
        """Names an object that a trainer's callback restores."""
        self._known.append(value)

    def holds(self, value: object) -> bool:
        """Returns whether an object is a variable of the running loop."""
        used = (self._watched.used | self._kept()).values()
        return any(one.get() is value for one in used)

    def saved_variables(self, *, large: bool) -> dict[str, Any]:
        """Returns the kept variables and torch's objects of one size."""
        found = {
            path: one
            for path, one in self._watched.used.items()
            if self._is_seen_through(value := one.get())
            and self._within.get(id(value), path) == path
        }
        states = {
            path: state
            for path, (state, _) in self._waiting.items()
            if path in self._script.kept or "state" in state or _is_number(state)
        }
        for path, variable in (found | self._kept()).items():
            if path not in states and (value := variable.get()) is not UNBOUND:
                states[path] = variables.saved(value, self._is_known)
                if isinstance(value, LRScheduler):
                    states[path] |= {"made": settings_of_schedule(value)}
                    states[path] |= {"count": schedules.count_of(value)}
        sizes = {path: self._size_of(path, state) for path, state in states.items()}
        wanted = (p for p, n in sizes.items() if n >= 0 and large == (n > kept_objects.LARGE_BYTES))
        return {path: states[path] for path in wanted}

    def _size_of(self, path: str, state: dict[str, Any]) -> int:
        try:
            return Packed(state).nbytes
        except Unsendable as error:
            self._report(
                path, f"`{path}` cannot be kept: {error}; only numbers, text and tensors can"
            )
            return -1

    def _sum(self, path: str) -> dict[str, Any] | None:
        """Anything but a number is left out, because it may hold samples."""
        value, root = (self._watched.used[path].get(parts=parts) for parts in (None, 0))
        if (
            value is UNBOUND
            or variables.has_state(value)
            or any(map(self._is_known, (value, root)))
        ):
            return None
        state = variables.saved(value, self._is_known)
        return state if _is_number(state) else None

    def _mark(self, path: str) -> str:
        variable = self._watched.used.get(path)
        root = None if variable is None else variable.get(parts=0)
        is_setting = any(root is group for group in getattr(self._inner, "param_groups", ()))
        if variable is None or is_setting or isinstance(root, torch.nn.Parameter):
            return ""
        if "param_groups" in path or path.endswith("requires_grad") or self._is_within_kept(path):
            return ""
        value = variable.get()
        if value is UNBOUND and root is not UNBOUND:
            return "absent"
        # A step leaves its batch and its loss in attributes that the object did not have before.
        if torch.is_tensor(value) and self._first_marks.get(path) == "absent":
            return ""
        attributes = vars(value) if variables.is_record(value) else {}
        first = self._first_attributes.setdefault(path, {*attributes})
        left = (one for name, one in attributes.items() if name not in first)
        skipped = {*self._within, *map(id, filter(torch.is_tensor, left))}
        return variables.mark_of(value, lambda one: id(one) in skipped or self._is_known(one))

    # --- loading ----------------------------------------------------------------------------------

    def load(self, state: Any, stream: str | None) -> None:
        self.sets_rate = "place" in state
        if self.sets_rate:
            self._script.head_for(place_of(state))
            self._loaded = state
            self._changed_in_job |= state["marks"].keys()
            for name in state["trained"].keys() & self._first_trained.keys():
                self._parameters[name].requires_grad_(state["trained"][name])
                self._first_trained[name] = None
        self.load_variables(state["variables"], stream)

    def load_variables(self, states: Mapping[str, Any], stream: str | None) -> None:
        """Sets the variables that the script has made, and keeps the others for later."""
        self._waiting |= {path: (state, stream) for path, state in states.items()}
        self.on_keep()

    def on_keep(self) -> None:
        for name, frames in self._script.kept.items():
            if not variables.is_path(name) or not variables.is_named(root_of(name), frames):
                raise MisuseError(
                    f"session.keep takes the names of the script's variables, and {name!r} is none"
                )
        known = self._watched.used | self._kept()
        device = next(iter(self._parameters.values())).device
        for path in self._waiting.keys() & known.keys():
            (state, stream), own = self._waiting.pop(path), known[path].get()
            try:
                if self._is_known(own) and path not in self._script.kept:
                    raise TypeError(f"it is a new {state.get('class', 'value')} in the job")
                if isinstance(own, LRScheduler) and "made" in state:
                    self._load_schedule(own, state)
                else:
                    known[path].set(variables.restored(own, state, stream, device))
                self._misfits.pop(path, None)
            except LOAD_ERRORS as error:
                self._misfits[path] = str(error)

    def _load_schedule(self, schedule: Any, state: dict[str, Any]) -> None:
        """A schedule that the script has made with other settings only takes the job's count."""
        if type(schedule).__name__ != state["class"]:
            raise TypeError(f"it is a {state['class']} in the job")
        if not schedules.counts_steps(schedule):
            vars(schedule).update({k: v for k, v in state["state"].items() if k in _OF_PLATEAU})
        elif settings_of_schedule(schedule) == state["made"]:
            schedule.load_state_dict(copy.deepcopy(state["state"]))  # CyclicLR removes an entry.
        elif schedules.rates_at(schedule, 0) is None and any(
            "lr_lambdas" in vars(part) for part in schedules.with_parts(schedule)
        ):
            return  # Its function may add the job's steps by itself.
        else:
            self._moved.append((schedule, int(state["count"])))
        self.has_schedule = True

    # --- the script's way through its loops -------------------------------------------------------

    def on_begin(self) -> None:
        self._watched = watched = self._reader.read(self._script.frames, self._script.accumulate)
        self._moved, self._within = [], {}
        for variable in [*watched.used.values()]:
            self._look_into(variable, watched.lines.get(variable.path, watched.line), _LEVELS)
        if not self._first_trained:
            self._first_trained = {n: one.requires_grad for n, one in self._parameters.items()}
        for path in watched.carried - self._first_marks.keys():
            self._first_marks[path] = self._mark(path)

    def on_step(self) -> bool:
        for path, line in self._watched.index.items() if self._is_within else ():
            self._report(path, _INDEX.format(line, path))
        return self._reader.has_tail(self._watched, self._is_restored)

    def on_end(self) -> None:
        if self._script.due is None:
            self._last = self.state()
        for line in self._watched.unguarded if self._session.wind_down.has_halted else ():
            self._report(line, _UNFINISHED.format(line))
        self._watched = Watched(line=self._watched.line, exits=self._watched.exits)
        self._is_within = False

    def on_arrival(self, *, has_repeated: bool) -> None:
        """Reports what is not as it was in the job. Raises LoopError."""
        job, self._loaded, watched = self._loaded, {}, self._watched
        self._is_within, self._waiting = job.get("is_within", False), {}
        for schedule, count in self._moved:
            if not schedules.jump_to(schedule, int(min(count, schedules.last_count_of(schedule)))):
                schedules.step_to(schedule, count)
        self._moved = []
        for line in watched.saves if has_repeated else ():
            self._report(
                line, _SAVES.format(line, _AFTER_OUTAGE if self._script.has_epochs else _USE_EPOCHS)
            )
        if not job or self._script.is_past(place_of(job)):
            return
        for path, line in watched.counters.items():
            if (theirs := job["marks"].get(path)) not in (None, own := self._mark(path)):
                text = _COUNTER.format(line, path, own, theirs, _USE_EPOCHS)
                is_ahead = own.isdigit() and theirs.isdigit() and int(own) > int(theirs)
                if is_ahead and self._script.counts_passes:
                    raise LoopError(text)
                self._report(path, text)
        self._report_carried(job)
        misfits, self._misfits = self._misfits, {}
        if job["groups"] != len(getattr(self._inner, "param_groups", ())):
            misfits[".add_param_group"] = f"the job's optimizer has {job['groups']} groups"
        for path, why in misfits.items():
            self._report(path, _MISFIT.format(watched.lines.get(path, watched.line), path, why))

    def _report_carried(self, job: Mapping[str, Any]) -> None:
        watched = self._watched
        for path in sorted(watched.carried - job["variables"].keys() - self._kept().keys()):
            theirs, own = job["marks"].get(path, self._first_marks[path]), self._mark(path)
            if _is_part_of(path, self._reported):
                continue
            value = watched.used[path].get()
            if theirs and own and theirs != own and not isinstance(value, _SEEN_THROUGH):
                values = (
                    "differs from the job's"
                    if "#" in (own[0], theirs[0])
                    else f"is {own} here and {theirs} in the job"
                )
                self._report(path, _CARRIED.format(watched.lines[path], path, values))

    def on_outdated(self, objects: str) -> None:
        """Reports the variables, and the `objects` in `keep=`, that an outage has left behind."""
        watched = self._watched
        seen = (p for p, one in watched.used.items() if self._is_seen_through(one.get()))
        paths = [*dict.fromkeys([*self._script.kept, *seen])]
        line = next(filter(None, map(watched.lines.get, paths)), self._script.line_of_method)
        if names := ", ".join(filter(None, [*paths, objects])):
            self._report(_OUTDATED, _OUTDATED.format(line, names))

    def skipped_loop(self, frames: Sequence[FrameType]) -> str:
        return next((f"{at} begins at {n}" for at, n in self._reader.skipped_ranges(frames)), "")

    def check_own_loader(self) -> None:
        """Call it at the first step in a job that has trained before."""
        if self._script.place is None and (line := self._reader.line_of_own_count()):
            self._report(line, _OWN_LOADER.format(line))

    def check_new_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Call it at the first step of an optimizer that the method was not given."""
        if not self.holds(optimizer):
            lines = (line_in(one.f_code, one.f_lineno) for one in script_frames())
            name = name_of(optimizer)
            self._report(name, _NOT_GIVEN.format(next(lines, "the script"), name))

    def missed_line(self) -> str:
        line = self._loaded.get("line", "")
        return line if line.rpartition(":")[0] in self._reader.files else ""

    def blame_for_leaving(self) -> str:
        watched = self._watched
        exits = f", and so {' or '.join(watched.exits)} may have left them" if watched.exits else ""
        return f"{exits}. Change {watched.line}" if watched.line else exits

    # --- internals --------------------------------------------------------------------------------

    def _kept(self) -> dict[str, Variable]:
        script = self._script
        return {name: Variable(name, [*script.frames, *at]) for name, at in script.kept.items()}

    def _look_into(self, variable: Variable, line: str, levels: int) -> None:
        """Watches torch's objects within a list or a script's object, as in `self.schedules`."""
        if self._is_known(variable.get()) or self._is_named(variable.path):
            return
        for part in variable.parts():
            if not self._is_seen_through(value := part.get()):
                if levels > 1:
                    self._look_into(part, line, levels - 1)
            elif self._within.setdefault(id(value), part.path) == part.path:
                self._watched.add(part, line)

    def _is_named(self, path: str) -> bool:
        return _is_part_of(f"{path}.", self._script.kept)

    def _is_within_kept(self, path: str) -> bool:
        root = self._watched.used[path].get(parts=0)
        is_kept = root is not self._model and any(root is one for one in self._known)
        return is_kept or _is_part_of(path, self._script.kept)

    def _is_seen_through(self, value: object) -> bool:
        return isinstance(value, _SEEN_THROUGH) and not self._is_known(value)

    def _is_known(self, value: object) -> bool:
        """Returns whether it is restored in another way, or belongs to atoll."""
        if id(value) in self._tensors or any(value is one for one in self._known):
            return True
        inside = vars(value).get("_modules", {}) if isinstance(value, torch.nn.Module) else {}
        is_wrapper = any(one is self._model for one in inside.values())
        return is_wrapper or type(value).__module__.startswith("atoll.")

    def _is_restored(self, path: str, frame: FrameType) -> bool:
        if {path, root_of(path)} & {*self._watched.sums, *self._script.kept}:
            return True
        variable = Variable(path, [frame])
        values = [variable.get(parts=0), variable.get()]
        own = [one for one in values if not type(one).__module__.startswith("atoll.")]
        has_parts = any(one.startswith(root_of(path)) for one in self._within.values())
        return has_parts or any(self._is_known(v) or isinstance(v, _SEEN_THROUGH) for v in own)

    def _report(self, key: str, text: str) -> None:
        if key not in self._reported and not self._session.shard:
            self._reported.add(key)
            logger.warning("%s", text)


def _is_number(state: Mapping[str, Any]) -> bool:
    value = state.get("value")
    return isinstance(value, int | float) or (torch.is_tensor(value) and not value.dim())


def _is_part_of(path: str, others: Iterable[str]) -> bool:
    return any(path.startswith((f"{one}.", f"{one}[")) for one in others)


class _LargePart(Stateful):
    """The variables that are too large to be copied in every round."""

    def __init__(self, loop: LoopState) -> None:
        self._loop = loop

    def state(self) -> Any:
        return self._loop.saved_variables(large=True)

    def load(self, state: Any, stream: str | None) -> None:
        self._loop.load_variables(state, stream)
