"""Compares a job's traces with the trace of the run alone.

A single island without a fault must have every event of the run alone, with all its values. In any
job, each start of a script must have an unbroken stretch of the job's events, and together they
must have all. Only these things may differ, as docs/train/trainers.md says:

- Several islands take an epoch's samples in another order.
- An epoch's short last step may borrow samples from the one before.
- Lost samples are trained later, so steps have other sizes after a fault. If that needs further
  steps, they repeat the number of the epoch's last one.
- A trainer that keeps its own loader, and says so, trains on other samples.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import dropwhile

from loop_programs import Program, Setting
from loop_traces import END, Batch, Event, Trace

_ROUNDING = 2e-5
"""Of a mean of float32 values that were added in another order."""
_NEAR = 0.75
"""The job's weights may be this far from those alone, as a part of the way that those have gone.
The programs' gradients mostly point one way, but `Auto` takes larger steps on several islands."""
_KEEPS_ITS_LOADER = "so samples are not counted"


@dataclass(frozen=True)
class Difference:
    kind: str
    detail: str


def has_order_of_loader(program: Program) -> bool:
    """Whether a job takes the samples in the order that they have alone. The ledger shuffles in an
    order of its own."""
    return not program.is_shuffled


def differences(
    program: Program, setting: Setting, alone: Trace, job: list[Trace]
) -> list[Difference]:
    """Returns the first difference of each kind."""
    first: dict[str, Difference] = {}
    for difference in _all(program, setting, alone, job):
        first.setdefault(difference.kind, difference)
    return [*first.values()]


def _all(
    program: Program, setting: Setting, alone: Trace, job: list[Trace]
) -> Iterator[Difference]:
    if failed := [trace for trace in job if trace.error]:
        yield Difference("fails", f"{failed[0].island}: {failed[0].error}")
        return
    if not any(trace.has_ended for trace in job):
        yield Difference("never ends", "no island has reached the script's end")
    has_same_order = has_order_of_loader(program) and not program.repeats_samples
    has_same_bits = setting.is_single and has_same_order
    shown = [(trace, _of_job(trace)) for trace in job]
    expected = _of_job(alone)
    for trace, events in shown:
        yield from _stretch(trace, events, expected, may_repeat=_has_lost(job))
        yield from _values(trace, events, alone, has_same_bits)
    seen = {event.key for trace in job for event in trace.events}
    for event in expected:
        if event.key not in seen:
            yield Difference("an event is missing", f"no island has {event}")
    yield from _agreement(shown)
    if not any(_KEEPS_ITS_LOADER in text for trace in job for text in trace.warnings):
        yield from _samples(program, alone, job, has_same_bits)
    if len(job) == 1:
        yield from _every_event(job[0], alone, has_same_bits)


def _has_lost(job: list[Trace]) -> bool:
    return not all(trace.has_ended for trace in job)


# --- a single island ------------------------------------------------------------------------------


def _every_event(trace: Trace, alone: Trace, has_same_bits: bool) -> Iterator[Difference]:
    before = "the start"
    for event, expected in zip(trace.events, alone.events, strict=False):
        if event.hook != expected.hook:
            yield Difference("one island: hooks", f"after {before}: {event}, alone {expected}")
            return
        if event.key != expected.key:
            yield Difference("one island: counters", f"{event}, alone {expected}")
        for name in _unequal(event.job, expected.job) if event.scope == "own" else ():
            yield _differs("one island: ", name, trace, event, event.job, expected.job)
        for group in ("own", "bits") if has_same_bits else ("own",):
            found, wanted = getattr(event, group), getattr(expected, group)
            for name in _unequal(found, wanted, rounding=0.0):
                yield _differs("one island: ", name, trace, event, found, wanted)
        before = event


# --- the job's events -----------------------------------------------------------------------------


def _of_job(trace: Trace) -> list[Event]:
    """An island that enters opens its training at the job's step. Of a training that the others
    have ended, it only gets the model."""
    events, trained = trace.events, {batch.training for batch in trace.batches}
    if trace.enters:
        first = trace.batches[0].after if trace.batches else 0
        before = (event for event in events[:first] if event.scope != "own")
        before = dropwhile(lambda it: it.scope == "opening" or it.training not in trained, before)
        events = [event for event in (*before, *events[first:]) if event.training in trained]
    return [event for event in events if event.scope != "own"]


def _stretch(
    trace: Trace, events: list[Event], expected: list[Event], *, may_repeat: bool
) -> Iterator[Difference]:
    last = {event.key[:3]: event.key for event in expected if event.scope == "step"}
    repeatable, seen = set(last.values()) if may_repeat else set(), set()
    keys, at, before = [event.key for event in expected], 0, "the start"
    if trace.enters and events and events[0].key in keys:
        at = keys.index(events[0].key)
    for event in events:
        if keys[at : at + 1] == [event.key]:
            at += 1
        elif not (event.key in repeatable and event.key in seen):
            wanted = expected[at] if at < len(expected) else "nothing"
            yield Difference("events", f"{trace.island} after {before}: {event}, alone {wanted}")
            return
        seen.add(event.key)
        before = event


def _values(
    trace: Trace, events: list[Event], alone: Trace, has_same_bits: bool
) -> Iterator[Difference]:
    by_key = defaultdict(list)
    for event in alone.events:
        by_key[event.key].append(event)
    ends = {event.training: event for event in alone.events if event.hook == END}
    for event in events:
        known = [ends[event.training]] if event.hook == END else by_key[event.key]
        if not known:
            continue
        expected = min(known, key=lambda other: len(_unequal(event.job, other.job)))
        for name in _unequal(event.job, expected.job):
            if name == "files":
                yield from _files(trace, event, expected)
            else:
                yield _differs("", name, trace, event, event.job, expected.job)
        if event.hook != END:
            continue
        if has_same_bits and event.bits != expected.bits:
            name = _unequal(event.bits, expected.bits)[0]
            yield _differs("the end's bits: ", name, trace, event, event.bits, expected.bits)
        gap = math.dist(event.weights, expected.weights)
        if gap > _NEAR * (way := math.dist(expected.weights, alone.first_weights)):
            detail = f"{trace.island}: {gap:.3g} from the weights alone, which have gone {way:.3g}"
            yield Difference("far weights", detail)


def _files(trace: Trace, event: Event, expected: Event) -> Iterator[Difference]:
    """An island that has been away lacks the files of that time, and has not removed old ones."""
    found, wanted = set(event.job["files"]), set(expected.job["files"])
    hidden = {name for name in found - wanted if "/." in f"/{name}"}
    if hidden:
        yield Difference("hidden files", f"{trace.island} at {event}: {min(hidden)}")
    if found - hidden != wanted and not trace.enters:
        more, fewer = sorted(found - hidden - wanted), sorted(wanted - found)
        yield Difference("files", f"{trace.island} at {event}: has {more[:4]}, lacks {fewer[:4]}")


def _agreement(shown: list[tuple[Trace, list[Event]]]) -> Iterator[Difference]:
    """What a killed island has seen may have been undone."""
    first: dict[tuple, tuple[Trace, Event]] = {}
    for trace, events in shown:
        for key, event in {event.key: event for event in events if trace.has_ended}.items():
            other, known = first.setdefault(key, (trace, event))
            for name in _unequal(event.agreed, known.agreed):
                values = f"{trace.island} {event.agreed.get(name)}, {other.island} "
                detail = f"at {event}: {values}{known.agreed.get(name)}"
                yield Difference(f"islands disagree: {name}", detail)


# --- the samples ----------------------------------------------------------------------------------


def _samples(
    program: Program, alone: Trace, job: list[Trace], has_same_rows: bool
) -> Iterator[Difference]:
    found = _by_epoch([batch for trace in job for batch in trace.batches])
    kept = _by_epoch([batch for trace in job if trace.has_ended for batch in trace.batches])
    is_disturbed = any(trace.enters for trace in job)
    for epoch, expected in _by_epoch(alone.batches).items():
        place, batches = f"training {epoch[0]}, epoch {epoch[1]}", found[epoch]
        indices, wanted = ({batch.index for batch in side} for side in (batches, expected))
        if indices - wanted or (indices != wanted and not _has_lost(job)):
            yield Difference("batch_idx", f"{place}: {sorted(indices)}, alone {sorted(wanted)}")
        if program.rows and (unused := set(range(program.rows)) - set(_rows(batches))):
            yield Difference("unused samples", f"{place}: {sorted(unused)}")
        if twice := sorted(row for row, count in _rows(kept[epoch]).items() if count > 1):
            yield Difference("samples used twice", f"{place}: {twice}")
        if not is_disturbed:
            yield from _steps(place, batches, expected, has_same_rows, len(job) > 1)


def _steps(
    place: str, batches: list[Batch], expected: list[Batch], has_same_rows: bool, may_borrow: bool
) -> Iterator[Difference]:
    sizes = Counter(batch.step for batch in expected for _ in batch.rows)
    groups = [[step] for step in sorted(sizes)]
    if may_borrow and len(groups) > 1 and sizes[max(sizes)] < max(sizes.values()):
        groups[-2:] = [groups[-2] + groups[-1]]
    for steps in groups:
        found, wanted = (
            sorted(row for batch in side if batch.step in steps for row in batch.rows)
            for side in (batches, expected)
        )
        if len(found) != len(wanted) or (has_same_rows and found != wanted):
            yield Difference("a step's samples", f"{place}, steps {steps}: {found}, alone {wanted}")


def _by_epoch(batches: list[Batch]) -> dict[tuple[int, int], list[Batch]]:
    epochs = defaultdict(list)
    for batch in batches:
        epochs[batch.training, batch.epoch].append(batch)
    return epochs


def _rows(batches: list[Batch]) -> Counter:
    return Counter(row for batch in batches for row in batch.rows)


# --- values ---------------------------------------------------------------------------------------


def _unequal(found: dict, expected: dict, rounding: float = _ROUNDING) -> list[str]:
    names = expected | found
    return [name for name in names if not _is_close(found.get(name), expected.get(name), rounding)]


def _is_close(found, expected, rounding: float) -> bool:
    if isinstance(found, float) and isinstance(expected, float):
        return math.isclose(found, expected, rel_tol=rounding) or repr(found) == repr(expected)
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return all(_is_close(*pair, rounding) for pair in zip(found, expected, strict=True))
    return found == expected


def _differs(
    prefix: str, name: str, trace: Trace, event: Event, found: dict, expected: dict
) -> Difference:
    values = f"{found.get(name)}, alone {expected.get(name)}"
    return Difference(prefix + name, f"{trace.island} at {event}: {values}")
