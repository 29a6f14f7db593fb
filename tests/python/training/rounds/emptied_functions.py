"""Empties functions of the main path, one at a time, and checks that a history fails.

The main path has the functions of `FILES` that a history of the rounds calls with `Auto`, the
default method, except those that are empty already. An emptied function returns None at once.
`undo_fixes.py FOLDER --empty` is the command.

Each history runs in a fork of one process that has imported everything. A function gets only the
histories in which its calls can matter, cheap and unlike ones first, until one fails. FOLDER
keeps the calls and the results, so a run that was interrupted goes on; empty it after a change.
"""

from __future__ import annotations

import contextlib
import dis
import gc
import importlib
import inspect
import json
import logging
import os
import random
import resource
import sys
import threading
import time
from collections import Counter
from functools import partial
from pathlib import Path
from types import FunctionType

import restart_seeds
import torch._dynamo  # noqa: F401 - The first optimizer would load it.
from combinations import METHODS
from job_histories import MISHAPS, WITH_MISHAPS, drawn, run

import atoll
from atoll.control.simulator.run import simulate

FILES = """
    methods/auto/method methods/auto/policy methods/method methods/all_reduce methods/outer
    methods/error_feedback model/flat/fragment data/ledger
    training/rounds/engine training/rounds/entry training/rounds/accounting training/rounds/checks
    training/rounds/op_queue training/rounds/shares training/rounds/exchange_thread
    training/rounds/device_mean training/rounds/chunks/op training/rounds/script/side
    training/rounds/state/shared training/rounds/timing/scheduling training/rounds/timing/merge
    training/rounds/serving/server training/rounds/serving/joining/sweep
    training/job/policy_controller training/job/extra_state/kept training/job/extra_state/kept_sync
    transport/collectives/calls transport/collectives/in_flight transport/collectives/pieces
    transport/collectives/handle transport/state/sync session/opening session/comeback
    control/membership/registration control/membership/view_change control/membership/losses
    control/membership/exile control/membership/newest_state storage/checkpoint/checkpointer
""".split()  # noqa: SIM905
"""The files of a round, a join and an outage in the architecture's tables, and those that keep the
script's objects and the stored rounds."""

SEEDS = [seed for seed in range(116) if seed < 16 or METHODS[seed % len(METHODS)] == "Auto"]
SEEDS += range(WITH_MISHAPS, WITH_MISHAPS + len(MISHAPS) * len(METHODS), len(METHODS))
HISTORIES = {
    **{f"rounds {seed}": partial(run, drawn(seed)) for seed in SEEDS},
    **{
        f"membership {at}": lambda at=at: [*map(simulate, range(at, at + 25))]
        for at in range(0, 150, 25)
    },
    **{f"restarts {seed}": partial(restart_seeds.run, seed) for seed in range(0, 64, 4)},
}
_MOST_TRIED_S = {"rounds": 10, "restarts": 2, "membership": 1}
"""A simulation gets no further history for a function when those before have taken so long."""


def in_fork(work, most_s: int = 120):
    """Returns the result of `work`, or None if its process has died or never ended."""
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            resource.setrlimit(resource.RLIMIT_CPU, (most_s, most_s))
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            with open(writing, "w") as pipe:
                json.dump(work(), pipe)
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as pipe:
        data = pipe.read()
    os.waitpid(child, 0)
    return json.loads(data) if data else None


def functions_of_files() -> dict[str, FunctionType]:
    """Returns the functions and methods that are loaded, by file and name."""
    root = Path(atoll.__file__).parent
    files = {str(root / f"{name}.py"): name for name in FILES}
    assert not (gone := [path for path in files if not Path(path).exists()]), gone
    for name in FILES:
        importlib.import_module(f"atoll.{name.replace('/', '.')}")
    return {
        f"{files[code.co_filename]}.py {code.co_qualname}": one
        for one in gc.get_objects()
        if type(one) is FunctionType
        if (code := one.__code__).co_filename in files and "<" not in code.co_qualname
        if [x.argval for x in dis.get_instructions(code)] != [0, None, None]  # It only returns.
    }


def calls_in(history: str, functions: dict[str, FunctionType]) -> dict:
    """Runs a history that must pass. Returns its processor time, each function's calls, and those
    that have returned or raised something."""
    calls, results = Counter(), Counter()
    codes = {id(one.__code__) for one in functions.values()}

    def count_result(frame, event: str, value: object) -> None:
        results[id(frame.f_code)] += not (value is None or value is False)

    def count_call(frame, *_):
        if id(frame.f_code) not in codes:
            return None
        calls[id(frame.f_code)] += 1
        frame.f_trace_lines = False
        return count_result

    threading.settrace(count_call)
    sys.settrace(count_call)
    HISTORIES[history]()
    return {
        "seconds": time.process_time(),
        "calls": {name: calls[id(one.__code__)] for name, one in functions.items()},
        "results": {name: results[id(one.__code__)] for name, one in functions.items()},
    }


def empty(function: FunctionType) -> None:
    def nothing(*_, **__):
        return None

    def no_items(*_, **__):
        yield from ()

    def no_context(*_, **__):
        yield

    body = nothing
    if inspect.isgeneratorfunction(function):
        body = no_context if "contextmanager" in inspect.getsource(function) else no_items
    function.__code__ = body.__code__.replace(co_freevars=function.__code__.co_freevars)


def failure_without(function: FunctionType, history: str) -> str:
    empty(function)
    try:
        HISTORIES[history]()
    except Exception as error:  # noqa: BLE001 - the fork's top
        return f"{type(error).__name__}: {error}".partition("\n")[0][:90]
    return ""


def remembered(path: Path, work):
    if not path.exists():
        path.write_text(json.dumps(work()))
    return json.loads(path.read_text())


def in_order(name: str, kind: str, seen: dict[str, dict]) -> list[str]:
    """Returns the histories with such calls of a function. The first has the most for its cost, and
    each further one calls the most functions for its cost that those before have not."""
    left = {one: {n for n, count in seen[one]["calls"].items() if count} for one in seen}
    left = {one: called for one, called in left.items() if seen[one][kind].get(name)}
    order, covered = [], set()

    def promise(one: str) -> tuple[float, float]:
        new = len(left[one] - covered) if order else bool(seen[one]["results"][name])
        return new / (seen[one]["seconds"] if order else 1), seen[one][kind][name] / seen[one][
            "seconds"
        ]

    while left:
        order.append(max(left, key=promise))
        covered |= left.pop(order[-1])
    return order


def first_failure(name: str, function: FunctionType, seen: dict[str, dict]) -> str:
    is_procedure = function.__annotations__.get("return") == "None"
    kind = "calls" if is_procedure or inspect.isgeneratorfunction(function) else "results"
    for simulation, most_s in _MOST_TRIED_S.items():
        tried_s, own = 0.0, {one: seen[one] for one in seen if one.startswith(simulation)}
        for history in in_order(name, kind, own):
            if tried_s < most_s:
                tried_s += (seconds := seen[history]["seconds"])
                failure = in_fork(partial(failure_without, function, history), int(3 + 3 * seconds))
                if failure != "":
                    return f"{history}: {failure or 'its process does not end'}"
    return ""


def main(folder: Path, seed: int, count: int, only: str = "") -> int:
    """Tries `count` functions whose names contain `only`. Fails unless 95 % are noticed."""
    logging.getLogger("atoll").addHandler(logging.NullHandler())
    for warming in ("rounds 0", "rounds 1", "restarts 0"):  # They import what is loaded late.
        with contextlib.suppress(AssertionError):  # It is reported below.
            HISTORIES[warming]()
    restart_seeds.undisturbed.cache_clear()
    functions = functions_of_files()
    gc.freeze()  # An island searches the heap for its schedule.
    seen = {
        one: remembered(
            folder / f"{one}.calls", partial(in_fork, partial(calls_in, one, functions))
        )
        for one in HISTORIES
    }
    assert all(seen.values()), f"these fail: {[one for one in seen if not seen[one]]}"
    of_auto = [seen[f"rounds {one}"]["calls"] for one in SEEDS if drawn(one).method == "Auto"]
    path = sorted(name for name in functions if any(one.get(name) for one in of_auto))
    print(f"the main path has {len(path)} of the {len(functions)} functions in its files")
    names = [name for name in random.Random(seed).sample(path, len(path)) if only in name][:count]
    noticed, procedures = 0, Counter()
    for name in names:
        work = partial(first_failure, name, functions[name], seen)
        text = remembered(folder / f"{name.replace('/', '.')}.result", work)
        noticed += bool(text)
        procedures[bool(text)] += functions[name].__annotations__.get("return") == "None"
        print(f"| {name} | {text or 'NO HISTORY FAILS'} |", flush=True)
    print(
        f"a history fails for {noticed} of {len(names)} functions, "
        f"and for {procedures[True]} of the {procedures.total()} that return nothing"
    )
    return noticed < 0.95 * len(names)
