"""Reads from a script's source which variables its loops carry from one iteration to the next.

A *path* is a variable with its attributes and constant items, as in `self.best` or `model[1].p`.
The rules are cautious where they cannot know: a call may change its object and its arguments.
Whether a value has really changed is seen when the script runs. Pure.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

_LOOPS = (ast.For, ast.While)
_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_LOGS = re.compile(
    r"(^|[._])(print\w*|log|logger|logging|wandb|mlflow|writer|tqdm|p?bar|stdout|stderr|sleep"
    r"|add_scalars?|set_postfix|set_description|debug|info|warning|timer|prof(iler)?)($|[._])",
    re.IGNORECASE,
)
_CLOCKS = re.compile(r"(^|\.)(time|perf_counter|monotonic|now|process_time)(_ns)?$")
_DRAWS = re.compile(r"rand|sample|choice|shuffle|multinomial")
_EXITS = re.compile(r"(^|\.)(exit|quit)$")


@dataclass(frozen=True, slots=True, kw_only=True)
class Names:
    """What the running script knows about paths.

    Attributes:
        refers_to: The paths that the script's function or method at a path uses, each with
            whether it reads it first.
        is_running: Whether that function has a frame of its own, which says what it changes.
        is_inert: Whether a path holds mere data, so that a call of its methods trains nothing.
    """

    refers_to: Callable[[str], Mapping[str, bool]] = lambda path: {}
    is_running: Callable[[str], bool] = lambda path: False
    is_inert: Callable[[str], bool] = lambda path: False


@dataclass(slots=True, kw_only=True)
class Flow:
    """What one frame does around a loop over batches. Numbers are lines.

    Attributes:
        loops: The loops around the frame's running line, outermost first.
        changed: The paths that they may change, each with the first line that does.
        assigned: Those that they change for certain, and not only give to a call.
        calls: The methods that they call, each with a line that does.
        carried: Those whose value outlasts an iteration, and matters.
        sums: Those that the loop over batches changes, and that begin anew in each epoch.
        reset, matters: For the `Frame` that this one calls.
        counters: The variables of the outer loops, such as `epoch`.
        index: The variable that `enumerate` gives the batches, if it matters.
        exits: The lines that leave the outer loops.
        saves: The lines between epochs whose files depend on the epoch or on a carried variable.
        unguarded: The lines between epochs that save before any has read `Session.leaving`.
    """

    loops: list[ast.For | ast.While] = field(default_factory=list)
    changed: dict[str, int] = field(default_factory=dict)
    assigned: set[str] = field(default_factory=set)
    calls: dict[str, int] = field(default_factory=dict)
    carried: set[str] = field(default_factory=set)
    sums: set[str] = field(default_factory=set)
    reset: frozenset[str] = frozenset()
    matters: frozenset[str] = frozenset()
    counters: dict[str, int] = field(default_factory=dict)
    index: dict[str, int] = field(default_factory=dict)
    exits: list[int] = field(default_factory=list)
    saves: list[int] = field(default_factory=list)
    unguarded: list[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True, kw_only=True)
class Frame:
    """Where a frame stands in its file.

    Attributes:
        line: Its running line.
        begun_at: Its line when the method was made. Loops around that are over trainings.
        is_repeated: Whether a frame further out calls it in a loop.
        has_batches: Whether no frame further in has a loop, so that its own is over batches.
        accumulate: The batches of one step.
        reset: The paths that frames further out have assigned in this iteration of their loops.
        wanted: The paths that matter to them.
    """

    line: int
    begun_at: int = 0
    is_repeated: bool = False
    has_batches: bool = True
    accumulate: int = 1
    reset: frozenset[str] = frozenset()
    wanted: frozenset[str] = frozenset()


@lru_cache(maxsize=64)
def loops_around(tree: ast.Module, frame: Frame) -> list[ast.For | ast.While]:
    """Returns the loops of one training around a frame's line, outermost first."""
    nodes = _own_nodes(_scope_at(tree, frame.line).body)
    loops = [one for one in nodes if isinstance(one, _LOOPS) and _has_line(one, frame.line)]
    return [one for one in loops if not _has_line(one, frame.begun_at)]


def flow_of(tree: ast.Module, frame: Frame, names: Names) -> Flow:
    """Analyzes the function, or the module, that runs in a frame."""
    scope, flow = _scope_at(tree, frame.line), Flow(loops=loops_around(tree, frame))
    region: Sequence[ast.stmt] = scope.body if frame.is_repeated else flow.loops[:1]
    if not region:  # What it reads after the training matters, also where that is `self`.
        after = {*_reads(_statements_after(scope.body, frame.line), names)}
        flow.matters = frame.wanted | after | {"self" + p[p.find(".") :] for p in after if "." in p}
        return flow
    last = region[-1].end_lineno or 0
    later = [] if frame.is_repeated else _statements_after(scope.body, last)
    whole = _Pass(names, frame).run(region, later)
    flow.changed = {path: line for path, line in whole.changed.items() if path not in whole.timers}
    flow.assigned = whole.updated
    flow.calls = {
        name[name.rfind(".") :]: line for name, line in whole.calls.items() if "." in name
    }
    whole.sinks |= frame.wanted
    flow.reset, flow.matters = frame.reset | whole.reset, (matters := frozenset(whole.useful()))
    carried = {path for path in flow.changed if whole.is_carried(path)}
    if frame.is_repeated:
        own = _locals_of(scope) | frame.reset
        carried = {
            path
            for path in carried - _parameters_of(scope)
            if not any(_begins(path, one) for one in own)
        }
    flow.carried = {path for path in carried if _overlaps(path, matters)}
    flow.carried |= carried & (whole.added - whole.assigned)  # a total that is only logged
    batches = flow.loops[-1] if flow.loops and frame.has_batches else None
    for loop in flow.loops:
        if isinstance(loop, ast.For) and loop is not batches:
            flow.counters |= dict.fromkeys(_paths_in(loop.target), loop.lineno)
    if batches is not None:
        inner = _Pass(names, frame).run([batches], [])
        rest = {
            *frame.wanted,
            *_reads(_statements_after(scope.body, batches.end_lineno or 0), names),
        }
        again = {path for path in inner.updated if inner.is_carried(path) or _overlaps(path, rest)}
        flow.sums = again & flow.changed.keys() - carried
        flow.carried |= {p for p in flow.sums if inner.is_carried(p) and _overlaps(p, matters)}
        flow.index = dict.fromkeys({*_index_of(batches)} & matters, batches.lineno)

    # An epoch may end by `break` before it assigns what the script reads after the loop.
    flow.sums |= (
        (whole.assigned & {*_reads(later, names)} & flow.changed.keys())
        - carried
        - {*flow.counters}
    )

    def is_between(line: int) -> bool:
        return batches is None or not _has_line(batches, line)

    flow.exits = [*filter(is_between, whole.exits)]
    varying = {*flow.counters}, carried - {*flow.counters}
    flow.saves = [
        line
        for line, named, conditions in whole.saves
        if is_between(line)
        and (named & varying[0] or any(_overlaps(p, conditions) for p in varying[1]))
    ]
    attributes = (one for one in _own_nodes(region) if isinstance(one, ast.Attribute))
    guard = min((one.lineno for one in attributes if one.attr == "leaving"), default=last + 1)
    resumable = flow.calls.get(".save_state")  # Accelerate's also gets the job's position.
    flow.unguarded = [
        at for at, _, _ in whole.saves if is_between(at) and at < guard and at != resumable
    ]
    return flow


def tail_of(loop: ast.For | ast.While, line: int, names: Names) -> set[str] | None:
    """Returns the paths that a loop's body uses, except to log them, after the step in `line`.
    Returns None if it may change anything."""
    calls = (one for one in ast.walk(loop) if isinstance(one, ast.Call) and _has_line(one, line))
    if not any(_called(call).endswith(".step") for call in calls):
        return None
    tail = _Pass(names, Frame(line=line)).run(_statements_after(loop.body, line), [])
    if any(_DRAWS.search(name) for name in tail.calls):
        return None
    return {*tail.changed, *tail.sinks}


def ranges_after(tree: ast.Module, line: int) -> Iterator[tuple[int, list[ast.expr]]]:
    """Yields the loops over `range(first, end)` that follow a line in its function, each with its
    own line and the two bounds."""
    for one in _own_nodes(_statements_after(_scope_at(tree, line).body, line)):
        if isinstance(one, ast.For):
            for call in ast.walk(one.iter):
                if isinstance(call, ast.Call) and _called(call) == "range" and len(call.args) == 2:
                    yield one.lineno, call.args


def root_of(path: str) -> str:
    return re.split(r"[.\[]", path, maxsplit=1)[0]


class _Pass:
    """Goes through statements in their order, and notes what they read and change."""

    def __init__(self, names: Names, frame: Frame) -> None:
        self._names, self._line, self._accumulate = names, frame.line, frame.accumulate
        self._is_later = False
        self._exposed: set[str] = set()  # read where no assignment is certain to have come before
        self._aliases: set[str] = set()  # the variables of loops such as one over modules
        self._sources: dict[str, set[str]] = {}
        self._settings: set[str] = set()  # of other objects, which read them out of sight
        self.changed: dict[str, int] = {}
        self.reset: set[str] = set()  # certain to be assigned when the running line is reached
        self.assigned: set[str] = set()
        self.added: set[str] = set()
        self.updated: set[str] = set()  # for certain, and not only given to a call
        self.timers: set[str] = set()
        self.sinks: set[str] = set()
        self.calls: dict[str, int] = {}
        self.exits: list[int] = []
        self.saves: list[tuple[int, set[str], set[str]]] = []

    def run(self, region: Sequence[ast.stmt], later: Sequence[ast.stmt]) -> _Pass:
        defined = self._block(region, set(), set())
        self._is_later = True
        self._block(later, defined, set())
        return self

    def is_carried(self, path: str) -> bool:
        root = root_of(path)
        if path in self._settings and (root in self._aliases or root not in self.assigned):
            return True
        return _overlaps(path, self._exposed) and (root == path or root not in self.assigned)

    def useful(self) -> set[str]:
        """Returns the paths on which anything but a log depends."""
        useful, size = {*self.sinks}, -1
        while size < (size := len(useful)):
            for path, sources in self._sources.items():
                is_needed = path not in self.timers and _overlaps(path, useful)
                useful |= sources if is_needed else set()
        return useful

    def _block(self, block: Iterable[ast.stmt], defined: set[str], guards: set[str]) -> set[str]:
        """Returns the paths that are certain to be assigned after it. `guards` decide whether it
        runs."""
        defined = {*defined}
        for one in block:
            match one:
                case ast.If() | ast.While():
                    inner = guards | self._read(one.test, defined)
                    self.sinks |= inner if isinstance(one, ast.While) else set()
                    branches = [self._block(b, defined, inner) for b in (one.body, one.orelse)]
                    defined = branches[0] & branches[isinstance(one, ast.If)]
                case ast.For():
                    reads = self._read(one.iter, defined)
                    is_running = _has_line(one, self._line)
                    self._aliases |= set() if is_running else {*_paths_in(one.target)}
                    if not is_running and (items := _path_of(one.iter)):
                        self._change(items, (), one.lineno)
                    self._assign([one.target], reads, defined, one.lineno)
                    defined = self._block([*one.body, *one.orelse], defined, guards)
                case ast.With():
                    for item in one.items:
                        reads = self._read(item.context_expr, defined)
                        self._assign(filter(None, [item.optional_vars]), reads, defined, one.lineno)
                    defined = self._block(one.body, defined, guards)
                case ast.Try():
                    for handler in one.handlers:
                        self._block(handler.body, defined, guards)
                    defined = self._block([*one.body, *one.orelse, *one.finalbody], defined, guards)
                case ast.Match():
                    inner = guards | self._read(one.subject, defined)
                    for case in one.cases:
                        self._block(case.body, defined, inner)
                case _ if not isinstance(one, _SCOPES):
                    self.reset = {*defined} if _has_line(one, self._line) else self.reset
                    self._statement(one, defined, guards)
        return defined

    def _statement(self, one: ast.stmt, defined: set[str], guards: set[str]) -> None:
        match one:
            case ast.Assign(targets=targets, value=value):
                self._assign(targets, self._read(value, defined) | guards, defined, one.lineno)
                self._note_timers(targets, value)
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                self._assign([target], self._read(value, defined) | guards, defined, one.lineno)
            case ast.AugAssign(target=target, value=value):
                self._read(target, defined)
                reads = self._read(value, defined) | guards
                for path in _paths_in(target):
                    self._change(path, reads, one.lineno, is_certain=True)
                    self.added |= {path} if isinstance(value, ast.Constant) else set()
                self._note_timers([target], value)
            case ast.Expr(value=ast.Call() as call):
                reads, name = self._read(call, defined) | guards, _called(call)
                owner = name.rpartition(".")[0] or name
                is_quiet = _LOGS.search(name) or name.endswith("zero_grad")
                if not is_quiet and self._names.is_inert(owner) and not self._is_later:
                    self._change(owner, reads, one.lineno, is_certain=True)
                elif not is_quiet:
                    self.sinks |= reads
                self.exits += [one.lineno] * bool(_EXITS.search(name) and not self._is_later)
                if "save" in name and not self._is_later:
                    self.saves.append((one.lineno, {*_names_of_files(call)}, guards))
            case ast.Break() | ast.Return() | ast.Raise() | ast.Continue() | ast.Expr():
                self.sinks |= self._read(one, defined) | guards
                is_exit = isinstance(one, ast.Break | ast.Return) and bool(guards)
                self.exits += [one.lineno] * (is_exit and not self._is_later)

    def _read(self, node: ast.AST, defined: set[str]) -> set[str]:
        reads = {*_reads([node], self._names, self._accumulate)}
        exposed = {p for p in reads if not any(_begins(p, known) for known in defined)}
        self._exposed |= exposed
        if self._is_later:
            self.sinks |= reads
        for one in _own_nodes([node]):
            if isinstance(one, ast.NamedExpr):
                self._assign([one.target], reads, defined, one.lineno)
            elif isinstance(one, ast.Call) and not _LOGS.search(name := _called(one)):
                self.calls.setdefault(name, one.lineno)
                parts = [one.func, *one.args, *(keyword.value for keyword in one.keywords)]
                paths = (_paths_in(part) for part in parts if not isinstance(part, ast.Call))
                touched = {p for each in paths for p in each}
                touched |= set() if self._names.is_running(name) else {*self._names.refers_to(name)}
                touched |= {name.rpartition(".")[0]}
                for path in touched - {""} if not name.endswith("zero_grad") else ():
                    if not _LOGS.search(path) and (path != name or "." not in name):
                        self._change(path, (), one.lineno)
        return reads

    def _assign(
        self, targets: Iterable[ast.expr], reads: set[str], defined: set[str], line: int
    ) -> None:
        for target in targets:
            for part in target.elts if isinstance(target, ast.Tuple | ast.List) else [target]:
                if isinstance(part, ast.Tuple | ast.List):
                    self._assign([part], reads, defined, line)
                    continue
                whole = _path_of(part.value if isinstance(part, ast.Starred) else part)
                for path in [whole] if whole else _paths_in(part):
                    self._change(path, reads, line, is_certain=True)
                    if not whole:  # an item that is computed
                        self._read(part, defined)
                    elif not self._is_later:
                        self.assigned.add(path)
                    owner = re.sub(r"\.\w+$|\[[^[]*$", "", path)
                    if owner not in (path, "self") and not self._names.is_inert(owner):
                        self._settings.add(path)
                        self.sinks.add(path)
                defined |= {whole} if whole else set()

    def _change(
        self, path: str, sources: Iterable[str], line: int, *, is_certain: bool = False
    ) -> None:
        if not self._is_later and path != "self":
            self._sources.setdefault(path, set()).update(sources)
            is_first = is_certain and path not in self.updated
            self.changed[path] = line if is_first else self.changed.get(path, line)
            self.updated |= {path} if is_certain else set()

    def _note_timers(self, targets: Iterable[ast.expr], value: ast.expr) -> None:
        calls = (_called(one) for one in ast.walk(value) if isinstance(one, ast.Call))
        is_simple = not any(isinstance(target, ast.Tuple) for target in targets)
        if is_simple and (any(map(_CLOCKS.search, calls)) or self.timers & {*_paths_in(value)}):
            self.timers |= {path for target in targets for path in _paths_in(target)}


def _reads(nodes: Iterable[ast.AST], names: Names, accumulate: int = 1) -> Iterator[str]:
    """Yields the paths that some code reads. `(i + 1) % accumulate` is the same after a restart."""
    for node in nodes:
        if accumulate > 1 and isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod):
            divisor = node.right.value if isinstance(node.right, ast.Constant) else accumulate
            if divisor == accumulate:
                continue
        if isinstance(node, ast.NamedExpr):
            yield from _reads([node.value], names, accumulate)
        elif path := _path_of(node):
            yield from (path, *(one for one, reads in names.refers_to(path).items() if reads))
        elif not isinstance(node, _SCOPES):
            bound = {p for one in getattr(node, "generators", ()) for p in _paths_in(one.target)}
            inner = _reads(ast.iter_child_nodes(node), names, accumulate)
            yield from (path for path in inner if root_of(path) not in bound)


def _path_of(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=value, attr=attribute) if owner := _path_of(value):
            return f"{owner}.{attribute}"
        case ast.Subscript(value=value, slice=ast.Constant(value=str() | int() as key)):
            return (owner := _path_of(value)) and f"{owner}[{key!r}]"
    return ""


def _paths_in(node: ast.AST) -> Iterator[str]:
    """Yields the paths that an expression consists of, without indices and calls."""
    if path := _path_of(node):
        yield path
    elif isinstance(node, ast.Subscript | ast.Attribute | ast.Starred):
        yield from _paths_in(node.value)
    elif not isinstance(node, ast.Call):
        for child in ast.iter_child_nodes(node):
            yield from _paths_in(child)


def _called(call: ast.Call) -> str:
    """Returns the path of a call's function, without the items that are computed."""
    name = call.func.attr if isinstance(call.func, ast.Attribute) else ""
    return _path_of(call.func) or f"{next(_paths_in(call.func), '')}.{name}"


def _names_of_files(call: ast.Call) -> Iterator[str]:
    for one in ast.walk(call):
        is_format = isinstance(one, ast.Call) and _called(one).endswith((".format", "str"))
        if is_format or (isinstance(one, ast.JoinedStr | ast.BinOp) and _has_text(one)):
            yield from _reads([one], Names())


def _has_text(node: ast.AST) -> bool:
    return any(isinstance(getattr(one, "value", 0), str) for one in ast.walk(node))


def _index_of(loop: ast.For | ast.While) -> Iterator[str]:
    if isinstance(loop, ast.For) and isinstance(loop.target, ast.Tuple):
        calls = [_called(one) for one in ast.walk(loop.iter) if isinstance(one, ast.Call)]
        if "enumerate" in calls or calls[:2] == ["zip", "range"]:
            yield from _paths_in(loop.target.elts[0])


def _begins(path: str, prefix: str) -> bool:
    return path == prefix or path.startswith((f"{prefix}.", f"{prefix}["))


def _overlaps(path: str, others: Iterable[str]) -> bool:
    return any(_begins(path, other) or _begins(other, path) for other in others)


def _has_line(node: ast.stmt | ast.expr, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or 0)


@lru_cache(maxsize=64)
def _scope_at(tree: ast.Module, line: int) -> ast.Module | ast.FunctionDef:
    around = (n for n in ast.walk(tree) if isinstance(n, ast.FunctionDef) and _has_line(n, line))
    return max(around, key=lambda one: one.lineno, default=tree)


def _own_nodes(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yields nodes and their descendants in the source's order, without inner functions."""
    for node in nodes:
        if not isinstance(node, _SCOPES):
            yield node
            yield from _own_nodes(ast.iter_child_nodes(node))


def _statements_after(block: Sequence[ast.stmt], line: int) -> list[ast.stmt]:
    """Returns the outermost statements that begin after a line."""
    after: list[ast.stmt] = []
    for one in block:
        if one.lineno > line:
            after.append(one)
        elif _has_line(one, line):
            inner = [node for node in ast.iter_child_nodes(one) if isinstance(node, ast.stmt)]
            after += _statements_after(inner, line)
    return after


def _parameters_of(scope: ast.Module | ast.FunctionDef) -> set[str]:
    nodes = () if isinstance(scope, ast.Module) else ast.walk(scope.args)
    return {one.arg for one in nodes if isinstance(one, ast.arg)}


def _locals_of(scope: ast.Module | ast.FunctionDef) -> set[str]:
    nodes = [*_own_nodes(scope.body)]
    outer = {n for one in nodes if isinstance(one, ast.Global | ast.Nonlocal) for n in one.names}
    stored = (one for one in nodes if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store))
    return {one.id for one in stored} - outer
