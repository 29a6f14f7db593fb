"""Finds the variables of a running loop, by applying `carried` to each of the script's frames.

Thread: the user's.
"""

from __future__ import annotations

import ast
import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from inspect import currentframe, ismodule
from traceback import walk_stack
from types import CodeType, FrameType, FunctionType

import torch

from atoll.session.script_loops import line_in, script_frames
from atoll.training.job.extra_state import script_variables as variables
from atoll.training.job.extra_state.script_variables import Variable
from atoll.training.job.loop_checks import carried

_LOOKED_AT = 256
_OF_THE_JOB = {"progress", "position", "round", "running", "ledger", "step_count"}
"""A script that reads such an attribute is taken to know where the job is."""


@dataclass(slots=True)
class Watched:
    """The variables of the running loop, by path. See `carried.Flow`. A line is "FILE:NUMBER"."""

    lines: dict[str, str] = field(default_factory=dict)
    used: dict[str, Variable] = field(default_factory=dict)
    assigned: set[str] = field(default_factory=set)
    sums: set[str] = field(default_factory=set)
    carried: set[str] = field(default_factory=set)
    counters: dict[str, str] = field(default_factory=dict)
    index: dict[str, str] = field(default_factory=dict)
    exits: list[str] = field(default_factory=list)
    saves: list[str] = field(default_factory=list)
    unguarded: list[str] = field(default_factory=list)
    line: str = ""
    """That of the outermost loop."""
    batch_loop: tuple[FrameType, ast.For | ast.While] | None = None

    def add(self, variable: Variable, line: str) -> None:
        """Watches a variable that the loop uses in this line."""
        self.used[variable.path] = variable
        self.lines.setdefault(variable.path, line)


class LoopReader:
    """Reads each of a script's loops once."""

    def __init__(
        self, begun_at: Mapping[CodeType, int], is_known: Callable[[object], bool]
    ) -> None:
        """`begun_at` has the script's lines that have made the method. `is_known` says whether an
        object is the model, an optimizer or in `keep=`."""
        self._begun_at, self._is_known = begun_at, is_known
        self.files = {os.path.basename(code.co_filename) for code in self._begun_at}
        self._flows: dict[object, carried.Flow] = {}
        self._tails: dict[object, bool] = {}

    def read(self, frames: Sequence[FrameType], accumulate: int) -> Watched:
        """Takes the frames around a loop over batches, innermost first."""
        places = [
            (frame, tree, self._begun_at.get(frame.f_code, 0))
            for frame in frames
            if (tree := variables.source_of(frame)) is not None
        ]
        has_loops = [
            bool(carried.loops_around(tree, carried.Frame(line=frame.f_lineno, begun_at=at)))
            for frame, tree, at in places
        ]
        watched, flow = Watched(), carried.Flow()
        for depth, (frame, tree, begun_at) in reversed([*enumerate(places)]):
            where = carried.Frame(
                line=frame.f_lineno,
                begun_at=begun_at,
                is_repeated=any(has_loops[depth + 1 :]),
                has_batches=not any(has_loops[:depth]),
                accumulate=accumulate,
                reset=flow.reset,
                wanted=flow.matters,
            )
            if (key := (frame.f_code, where)) not in self._flows:
                self._flows[key] = carried.flow_of(tree, where, self._names(frame, frames))
            _add(watched, frames[frames.index(frame) :], flow := self._flows[key])
            if flow.loops and where.has_batches:
                watched.batch_loop = frame, flow.loops[-1]
        return watched

    def has_tail(self, watched: Watched, is_restored: Callable[[str, FrameType], bool]) -> bool:
        """Returns whether the lines after the running step may change what is restored."""
        if watched.batch_loop is None:
            return True
        frame, loop = watched.batch_loop
        if (key := (frame.f_code, frame.f_lineno)) not in self._tails:
            paths = carried.tail_of(loop, frame.f_lineno, self._names(frame))
            known = filter(variables.is_path, paths or ())
            self._tails[key] = paths is None or any(is_restored(path, frame) for path in known)
        return self._tails[key]

    def line_of_own_count(self) -> str:
        """Returns the outermost running loop, if the script counts its steps by itself."""
        if any(
            one.f_globals.get("__package__") == "atoll.trainers"
            for one, _ in walk_stack(currentframe())
        ):
            return ""
        line = ""
        for frame in script_frames():
            if (tree := variables.source_of(frame)) is None:
                return ""
            if any(getattr(one, "attr", "") in _OF_THE_JOB for one in ast.walk(tree)):
                return ""
            where = carried.Frame(line=frame.f_lineno, begun_at=self._begun_at.get(frame.f_code, 0))
            for loop in carried.loops_around(tree, where)[:1]:
                line = line_in(frame.f_code, loop.lineno)
        return line

    def skipped_ranges(self, frames: Sequence[FrameType]) -> list[tuple[str, int]]:
        """Returns the loops over `range(first, end)` after the method that are empty because
        `first` has reached the end, each with its line and `first`."""
        skipped = []
        for frame in frames:
            if (tree := variables.source_of(frame)) is None:
                continue
            for line, bounds in carried.ranges_after(tree, self._begun_at.get(frame.f_code, 0)):
                first, end = (_integer(one, frame) for one in bounds)
                if first is not None and end is not None and first >= end > 0:
                    skipped.append((line_in(frame.f_code, line), first))
        return skipped

    def _names(self, frame: FrameType, frames: Sequence[FrameType] = ()) -> carried.Names:
        def is_inert(path: str) -> bool:
            value = Variable(path, [frame]).get() if variables.is_path(path) else None
            is_record = variables.is_record(value) and not variables.has_state(value)
            if not is_record and not isinstance(value, list | dict | set | deque):
                return False
            parts = variables.leaves_of(value, _LOOKED_AT)
            is_large = (torch.is_tensor(one) and one.numel() > 1 for one in parts)
            return not any(is_large) and not any(
                self._is_known(p) or variables.has_state(p) for p in parts
            )

        @cache
        def refers_to(path: str) -> dict[str, bool]:
            return Variable(path, [frame]).refers_to() if variables.is_path(path) else {}

        def is_running(path: str) -> bool:
            value = Variable(path, [frame]).get() if variables.is_path(path) else None
            return isinstance(value, FunctionType) and any(
                one.f_code is value.__code__ for one in frames
            )

        return carried.Names(refers_to=refers_to, is_running=is_running, is_inert=is_inert)


def _integer(node: ast.expr, frame: FrameType) -> int | None:
    """Returns the value of a constant, a variable or a sum of those, if that is an integer."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        left, right = _integer(node.left, frame), _integer(node.right, frame)
        return None if left is None or right is None else left + right
    value = node.value if isinstance(node, ast.Constant) else None
    if variables.is_path(path := ast.unparse(node)):
        value = Variable(path, [frame]).get()
    return value if isinstance(value, int) else None


def _add(watched: Watched, frames: Sequence[FrameType], flow: carried.Flow) -> None:
    """Adds the first frame's variables. Those of an inner frame hide those of the same name."""
    named = partial(line_in, frames[0].f_code)

    def variable(path: str) -> Variable:  # A function that it calls may change an outer frame's.
        is_own = variables.is_named(carried.root_of(path), frames[:1])
        return Variable(path, frames[:1] if is_own else frames)

    found = map(variable, filter(variables.is_path, (*flow.changed, *flow.counters)))
    paths = {one.path: one for one in found if not ismodule(one.get(parts=0))}
    watched.used |= paths
    further_out = watched.assigned - flow.assigned  # Their line says more than a call's here.
    watched.lines |= {p: named(line) for p, line in flow.changed.items() if p not in further_out}
    watched.assigned |= flow.assigned
    watched.lines |= {path: named(line) for path, line in flow.calls.items()}
    watched.sums |= flow.sums & {*paths}
    watched.carried |= flow.carried & {*paths}
    watched.counters |= {path: named(line) for path, line in flow.counters.items()}
    watched.index |= {path: named(line) for path, line in flow.index.items()}
    watched.exits += [named(line) for line in flow.exits]
    watched.saves += [named(line) for line in flow.saves]
    watched.unguarded += [named(line) for line in flow.unguarded]
    if flow.loops and not watched.line:
        watched.line = named(flow.loops[0].lineno)
