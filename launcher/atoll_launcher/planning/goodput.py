"""`atoll plan --mtbf` and `--speeds`: predicts the share of the islands' time that is useful."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

import numpy as np

from atoll.errors import MisuseError
from atoll.methods.planning.goodput import AUTO, ROUNDS, FailureModel, Goodput, best, goodput
from atoll.methods.planning.job import DEFAULT_EVERY
from atoll.methods.planning.network import Floats
from atoll.methods.planning.predict import predict
from atoll.methods.planning.traffic import Wires
from atoll_launcher.planning import answer as answers
from atoll_launcher.planning.automatic import predict_auto
from atoll_launcher.planning.network import check_islands, check_step
from atoll_launcher.planning.question import Question
from atoll_launcher.planning.request import MAX_EVERY, check_range, parse_request, target_of
from atoll_launcher.units import parse_duration
from atoll_launcher.watch.plain import count

METHOD_OF = {
    "data-parallel": "data-parallel",
    "blocking": "diloco",
    "overlapped": "streaming",
    AUTO: "streaming",
    "quorum": "streaming",
}
"""Maps each kind of round to the method whose exchanges it makes."""
SLOWEST, FASTEST = 0.001, 1000.0
MAX_ROWS = 100
NETWORK_OPTIONS = (
    "params",
    "layers",
    "link",
    "links",
    "method",
    "codec",
    "plan",
    "overlap",
    "bits",
)
"""Options that describe a model and a network. Without any of them, exchanges take no time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GoodputOptions:
    """The raw options. None means that an option was not given."""

    mtbf: str | None
    restart: str | None
    speeds: str | None
    pause: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class GoodputRequest:
    """The validated options. `step_s` has shape [islands]; the mappings are by kind of round."""

    faults: list[FailureModel]
    step_s: Floats
    every: Mapping[str, int]
    wait_s: Mapping[str, float]
    target: float


def show(
    options: Mapping[str, Any], question: Question | None, *, is_auto: bool, as_json: bool
) -> None:
    """Prints the predicted goodput, after the answer to a `question` with these speeds.

    With `is_auto`, rounds that overlap are `Auto`'s on the network, and not streaming's. Raises
    MisuseError.
    """
    request = _parse_request(options, is_auto=is_auto)
    rows = [_predict_row(request, faults) for faults in request.faults]
    answer = None
    if question is not None:
        network = replace(question.request.network, step_s=request.step_s)
        question = replace(question, request=replace(question.request, network=network))
        if options["mtbf"] is not None:
            question = replace(question, faults=request.faults[0])
        answer = answers.answer_of(question, Wires(network))
    if as_json:
        first = {} if answer is None else {"answer": answers.as_object(answer)}
        print(json.dumps(first | _as_object(request, rows), indent=2, allow_nan=False))
        return
    if answer is not None:
        print(answers.as_text(answer), end="\n\n")
    print("\n".join(_format_table(request, rows)))


def _parse_request(options: Mapping[str, Any], *, is_auto: bool) -> GoodputRequest:
    """Validates the options and returns the request. Raises MisuseError."""
    given = GoodputOptions(
        **{option.name: options[option.name] for option in fields(GoodputOptions)}
    )
    if given.mtbf is None and (given.restart is not None or given.pause is not None):
        raise MisuseError("--restart and --pause need --mtbf")
    faults = _parse_faults(given)
    speeds = [1.0] if given.speeds is None else _parse_speeds(given.speeds)
    if any(options[name] is not None for name in NETWORK_OPTIONS):
        return _request_with_network(faults, speeds, options, is_auto=is_auto)
    islands = options["islands"]
    if islands is None and given.speeds is None:
        raise MisuseError("say how many islands there are: --islands 8, or --speeds 1,1,0.6,1")
    step_s = check_step("--step-s", 1.0 if options["step_s"] is None else options["step_s"])
    every = options["every"]
    if every is not None:
        check_range("--every", every, 1, MAX_EVERY)
    steps = {rounds: every or DEFAULT_EVERY[METHOD_OF[rounds]] for rounds in METHOD_OF}
    return GoodputRequest(
        faults=faults,
        step_s=step_s / _speed_per_island(speeds, len(speeds) if islands is None else islands),
        every=steps | {"data-parallel": 1},
        wait_s=dict.fromkeys(METHOD_OF, 0.0),
        target=target_of(options["target"]),
    )


def _request_with_network(
    faults: list[FailureModel],
    speeds: Sequence[float],
    options: Mapping[str, Any],
    *,
    is_auto: bool,
) -> GoodputRequest:
    for name in ("params", "layers", "step_s"):
        if options[name] is None:
            raise MisuseError(
                f"--{name.replace('_', '-')} is missing; give all options of the model and the "
                "network, or none"
            )
    plan = parse_request(options)
    step_s = plan.network.step_s / _speed_per_island(speeds, plan.network.islands)
    wires = Wires(replace(plan.network, step_s=step_s))
    waits = {
        method: max(0.0, predict(plan.job, plan.choices[method], wires).waiting_s)
        for method in set(METHOD_OF.values())
    }
    every = {method: choice.every for method, choice in plan.choices.items()}
    auto = predict_auto(plan.job, wires)
    auto_every = auto.settings["sync_every"]
    auto_wait_s = auto_every * float(step_s.min()) * (1 / auto.compute_utilization - 1)
    if is_auto:
        every["streaming"], waits["streaming"] = auto_every, auto_wait_s
    return GoodputRequest(
        faults=faults,
        step_s=step_s,
        every={rounds: every[method] for rounds, method in METHOD_OF.items()} | {AUTO: auto_every},
        wait_s={rounds: waits[method] for rounds, method in METHOD_OF.items()}
        | {AUTO: auto_wait_s},
        target=plan.target,
    )


def _parse_faults(given: GoodputOptions) -> list[FailureModel]:
    restart_s = parse_duration("--restart", given.restart or "3min")
    pause_s = parse_duration("--pause", given.pause or "300ms")
    if given.mtbf is None:
        return [FailureModel(mtbf_s=math.inf, restart_s=restart_s, pause_s=pause_s)]
    times = given.mtbf.split(",")
    if len(times) > MAX_ROWS:
        raise MisuseError(f"--mtbf: {len(times)} times; {MAX_ROWS} at most")
    mtbfs_s = [parse_duration("--mtbf", text) for text in times]
    if min(mtbfs_s) < 1e-3:
        raise MisuseError(f"--mtbf {given.mtbf}: must be at least 1ms")
    return [FailureModel(mtbf_s=mtbf_s, restart_s=restart_s, pause_s=pause_s) for mtbf_s in mtbfs_s]


def _parse_speeds(text: str) -> list[float]:
    speeds = []
    for part in text.split(","):
        try:
            speed = float(part)
        except ValueError:
            speed = math.nan
        if not SLOWEST <= speed <= FASTEST:
            raise MisuseError(
                f"--speeds: '{part}' is not a speed from {SLOWEST:g} to {FASTEST:g}; write them "
                "like 1,1,0.6,1, where 1 takes --step-s for a step"
            )
        speeds.append(speed)
    check_islands("--speeds", len(speeds))
    return speeds


def _speed_per_island(speeds: Sequence[float], islands: int) -> Floats:
    """Repeats the speeds until each island has one."""
    if len(speeds) > check_islands("--islands", islands):
        raise MisuseError(f"--speeds lists {len(speeds)} islands, but there are only {islands}")
    return np.resize(np.array(speeds), islands)


def _predict_row(request: GoodputRequest, faults: FailureModel) -> dict[str, Goodput]:
    """With equal speeds `Auto` needs no row of its own."""
    is_equal = request.step_s.min() == request.step_s.max()
    return {
        rounds: goodput(
            rounds,
            request.step_s,
            faults,
            every=request.every[rounds],
            wait_s=request.wait_s[rounds],
        )
        for rounds in (ROUNDS if is_equal else METHOD_OF)
    }


def _as_object(request: GoodputRequest, rows: list[dict[str, Goodput]]) -> dict[str, object]:
    entries: list[dict[str, object]] = []
    for faults, row in zip(request.faults, rows, strict=True):
        name, why = best(row, request.target)
        entries.append(
            {
                "mtbf_s": faults.mtbf_s if math.isfinite(faults.mtbf_s) else None,
                "restart_s": faults.restart_s,
                "pause_s": faults.pause_s,
                "best": name,
                "reason": why,
                "rounds": {rounds: asdict(shares) for rounds, shares in row.items()},
            }
        )
    return {"islands": len(request.step_s), "goodput": entries}


def _format_table(request: GoodputRequest, rows: list[dict[str, Goodput]]) -> list[str]:
    slow, fast = float(request.step_s.max()), float(request.step_s.min())
    paces = f"a step takes {slow:.3g} s"
    if slow != fast:
        paces = f"steps take {fast:.3g} to {slow:.3g} s"
    lines = [f"{count(len(request.step_s), 'island')}, {paces}"]
    if len(rows) == 1:
        names = [field.name for field in fields(Goodput)]
        lines += ["", " " * 14 + "".join(f"{name:>10}" for name in names)]
        for rounds, shares in rows[0].items():
            cells = "".join(f"{_percent(getattr(shares, name)):>10}" for name in names)
            lines.append(f"{rounds:14}{cells}")
        name, why = best(rows[0], request.target)
        return [*lines, "", f"best: {name}; {why}"]
    lines += [
        "",
        f"{'goodput, mtbf':13}" + "".join(f"{name:>{_width(name)}}" for name in rows[0]) + "  best",
    ]
    for faults, row in zip(request.faults, rows, strict=True):
        cells = "".join(f"{_percent(row[name].goodput):>{_width(name)}}" for name in row)
        lines.append(f"{_format_duration(faults.mtbf_s):13}{cells}  {best(row, request.target)[0]}")
    return lines


def _width(column: str) -> int:
    return max(6, len(column)) + 2


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def _format_duration(seconds: float) -> str:
    """Formats a duration in the largest unit that fits."""
    for unit, size in (("y", 365 * 86_400), ("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= size:
            return f"{seconds / size:.3g} {unit}"
    return f"{seconds:.3g} s"
