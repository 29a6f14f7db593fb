"""One seed draws a method, its options and a history of faults, and runs them in memory.

    python tests/python/training/rounds/job_histories.py 7         # replays a seed, with a trace
    python tests/python/training/rounds/job_histories.py 0 1000    # tries many

`invariants` checks the job after every op.
"""

from __future__ import annotations

import gc
import itertools
import logging
import math
import os
import random
import re
import sys
import tempfile
import time
import warnings
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).parents[2]), str(Path(__file__).parents[2] / "methods")]

import torch
from combinations import METHODS, draw
from invariants import Invariants

import atoll
from atoll import errors
from atoll.control.membership.events import DrainRequested
from atoll.control.membership.steering import Order
from atoll.storage.checkpoint import rollbacks
from atoll.storage.checkpoint.local import LocalDraft
from atoll.training.job.operator_commands import PAUSED
from atoll.training.rounds.serving import past_steps
from atoll.training.rounds.state.shared import RoundState
from in_memory.host import Host

STEP_S, WIDTH, SAMPLES = 0.1, 24, 600
FAULTS = {"kill": 2, "join": 3, "outage": 4, "blackout": 2, "rollback": 1}
FAULTS |= {"power_cut": 1, "lost_coordinator": 1, "reboot": 2}
"""Their weights. An outage cuts off one island, and a blackout expels all of them. A power cut hits
one island's machine, and a reboot all machines, which return in any order."""
MISHAPS = ("nan", "spike", "strangers", "orders", "drain", "slow_disk")
"""From seed `WITH_MISHAPS` on, a history begins with one of these."""
WITH_MISHAPS = 1200
_DAY_S = 86400.0

_TIMEOUTS = {"silence_s": 0.5, "heartbeat_s": 0.1, "dial_timeout_s": 1.0}
_COORDINATOR = {
    "heartbeat_s": 0.25,
    "heartbeat_timeout_s": 1.0,
    "reconnect_grace_s": 0.5,
    "restored_grace_s": 1.0,
    "suspicion_settle_s": 0.1,
    "fence_timeout_s": 0.8,
    "form_settle_s": 0.05,
    "form_patience_s": 0.5,
}
"""The real timeouts in about the same proportions, so that an outage lasts a few rounds."""
_RESTARTS_AFTER = (errors.Expelled, errors.JobStopped, errors.CannotJoin, errors.StateUnavailable)
_MISTAKES = {
    "shape": r"MismatchError.*scale",
    "length": r"MismatchError.*sync_every",
    "eps": r"MismatchError.*eps",
    "option": r"MisuseError.*sync_every",
    "job": r"CannotJoin.*other",
}
"""What an island must be told whose script differs in this."""
_MOST_RESTARTS = 8
_IN_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


@dataclass(frozen=True, kw_only=True)
class Fault:
    """It strikes `delay_s` after the job has reached `round`, and `lasts_s`."""

    kind: str
    round: int
    island: str = "a"
    delay_s: float = 0.0
    lasts_s: float = 1.5


@dataclass(frozen=True, kw_only=True)
class History:
    """`options` are the method's and the data's. `speeds` are those of the first islands."""

    method: str
    options: dict = field(default_factory=dict)
    faults: tuple[Fault, ...] = ()
    founders: int = 2
    rounds: int = 8
    speeds: tuple[float, ...] = (1.0,)
    keeps_schedule: bool = True
    delay_s: float = 0.002
    lag_s: float = 0.0
    places: int = 128
    """How many past steps an island serves before it reuses a place."""
    packing_s: float = 0.0
    publishing_s: float = 0.0
    """How long it takes to pack one, and to hash a state before it is served."""
    shares_disk: bool = True
    """Whether all islands have one location for checkpoints."""
    has_wrong_clocks: bool = False
    """Whether each start of an island has a clock that is up to a day off."""
    resets: bool = False
    """Whether a link that goes down resets the connection to the coordinator, as in a crash."""
    seed: int = 0


def drawn(seed: int) -> History:
    rng, method, why_not = random.Random(seed), METHODS[seed % len(METHODS)], True
    while why_not:
        options, why_not = draw(method, rng)
    if method == "Auto":
        options |= {"fragments": rng.choice([1, 2, 5]), "sync_every": rng.choice([None, 5])}
        options |= {"delay_steps": 0} if options["sync_every"] is None else {}
    founders = rng.randint(1, 3)
    faults = [
        Fault(
            kind=rng.choices([*FAULTS], FAULTS.values())[0],
            round=round_,
            island=rng.choice("abc"[:founders]),
            delay_s=rng.uniform(0, 4 * STEP_S),
            lasts_s=rng.choice([0.3, 1.2, 1.6]),
        )
        for round_ in sorted(rng.choices(range(6), k=rng.randint(1, 3)))
    ]
    history = History(
        method=method,
        options=options,
        faults=tuple(faults),
        founders=founders,
        speeds=tuple(rng.choice([1.0, 1.0, 0.9, 0.4]) for _ in range(4)),
        keeps_schedule=rng.random() < 0.7,
        delay_s=rng.choice([0.0005, 0.002, 0.01]),
        lag_s=rng.choice([0.0, 0.005, 0.03]),
        places=rng.choice([2, 3, 128]),
        packing_s=rng.choice([0.0, 0.05, 0.25]),
        publishing_s=rng.choice([0.0, 0.04]),
        shares_disk=rng.random() < 0.4,
        has_wrong_clocks=rng.random() < 0.5,
        resets=rng.random() < 0.5,
        seed=seed,
    )
    if rng.random() < 0.25:
        last = Fault(kind=rng.choice(["reset", "last_join"]), round=5, lasts_s=4.0)
        history = replace(history, faults=(*faults, replace(last, delay_s=rng.uniform(0, 0.4))))
    if seed >= WITH_MISHAPS:
        kind = MISHAPS[seed // len(METHODS) % len(MISHAPS)]
        first = Fault(kind=kind, round=3, delay_s=rng.uniform(0, 0.2))
        # After a drain, a job that loses its last island waits for an operator.
        then = replace(faults[0], island="b", kind="join" if kind == "drain" else faults[0].kind)
        history = replace(history, faults=(first, then), founders=2, rounds=12)
    return history


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(11)
        self.scale = torch.nn.Parameter(torch.ones(WIDTH))
        self.blocks = torch.nn.ModuleList(torch.nn.Module() for _ in range(2))
        for block in self.blocks:
            block.weight = torch.nn.Parameter(torch.randn(WIDTH, WIDTH, generator=generator))


class Average(torch.nn.Module):
    """A kept object that counts as large, like a model's moving average. It knows its steps, the
    rounds that they reach into, and the process that has made it: its `origin`."""

    def __init__(self, made_as: int) -> None:
        super().__init__()
        self.made_as = made_as
        self.register_buffer("steps", torch.zeros(512))
        self.register_buffer("marks", torch.tensor([made_as, 0]))

    origin = property(lambda self: int(self.marks[0]))
    rounds = property(lambda self: int(self.marks[1]))

    def update(self, round_: int) -> None:
        self.steps += 1
        self.marks[1] = round_ + 1


class Job:
    """Runs a history. It restarts islands as a launcher does."""

    def __init__(self, history: History, folder: Path, say=lambda *words: None) -> None:
        self.history, self._folder, self._say = history, folder, say
        self.host = Host(
            seed=history.seed,
            limit_s=120.0,
            delay_s=history.delay_s,
            lag_s=history.lag_s,
            min_islands=history.founders,
            **_COORDINATOR,
        )
        self.checks = Invariants(self.host, folder, self.say)
        self.processes, self.starts, self._numbers = {}, Counter(), itertools.count()
        self._held_until_s, self._twins, self._spoils, self._drained = 0.0, set(), {}, set()
        self._faults, self._random = [*history.faults], random.Random(history.seed)

    def say(self, *words: object) -> None:
        self._say(f"{self.host.scheduler.now_s - self.host.scheduler.began_s:8.3f}", *words)

    def run(self) -> None:
        with self.host, self.checks, warnings.catch_warnings():
            warnings.filterwarnings("ignore", r".*optimizer\.step\(\)")
            patch = self.host.scheduler.patch
            patch.setattr("atoll.training.job.extra_state.kept.LARGE_BYTES", 1024)
            patch.setattr(past_steps, "MAX_STEPS", self.history.places)
            _slow_down(patch, past_steps, "packed_rows", self.history.packing_s)
            _slow_down(patch, RoundState, "publish", self.history.publishing_s)
            for _ in range(self.history.founders):
                self._start(self._new_name())
            for fault in self.history.faults:
                while self.processes and not (self.checks.methods and self._is_fault_due()):
                    time.sleep(STEP_S / 2)
                assert self.processes, f"the job has ended before {fault}"
                time.sleep(fault.delay_s)
                self.say(fault)
                getattr(self, f"_{fault.kind}")(fault)
                self._faults.pop(0)
            while self.processes:
                time.sleep(STEP_S)
            assert self.checks.round >= self.history.rounds, "all islands have ended too early"
            stored = max(self.checks.stored(), default=0)
            assert stored >= self.history.rounds, f"nothing undone: only round {stored} is stored"
            self._check_end()

    def _check_end(self) -> None:
        kinds = Counter(kind for kind, _ in self.checks.events)
        assert len({*self.checks.stored()}) > 1 or self.history.rounds < 5, "stored: only the end"
        assert kinds["checkpoint"], "stored: the job has reported no checkpoint"

    # --- faults -----------------------------------------------------------------------------------

    def _join(self, fault: Fault) -> None:
        self._start(self._new_name())

    def _last_join(self, fault: Fault) -> None:
        """An island joins in the last round."""
        last = self.history.rounds - 1
        while not any(one.running >= last for one in self.checks.methods.values()):
            time.sleep(STEP_S / 2)
        self._start(joiner := self._new_name())
        end_s = time.monotonic() + 2.0  # An op may be waiting for an island that is held.
        while time.monotonic() < end_s and not self.checks.is_in(joiner):
            time.sleep(STEP_S / 2)

    def _kill(self, fault: Fault) -> None:
        self._stop(fault.island)
        time.sleep(fault.lasts_s / 2)
        self._start(fault.island)

    def _outage(self, fault: Fault) -> None:
        """A new island joins as this one comes back. The others wait, so both get the same op."""
        self.host.cut_off(fault.island, fault.lasts_s, resets=self.history.resets)
        time.sleep(fault.lasts_s)
        if fault.lasts_s < _TIMEOUTS["silence_s"]:
            return
        twin = self._new_name()
        self._held_until_s, self._twins = time.monotonic() + 2.0, {fault.island, twin}
        self._start(twin)

    def _blackout(self, fault: Fault) -> None:
        """The job waits meanwhile, and goes on from the newest state that comes back."""
        for island in [*self.processes]:
            self.host.cut_off(island, fault.lasts_s)
            self.host.expel(island)
        time.sleep(fault.lasts_s)

    def _replaced(self, fault: Fault) -> None:
        """A new island joins while this one is cut off. If that was alone, it trains on in vain."""
        self.host.cut_off(fault.island, fault.lasts_s)
        self.host.expel(fault.island)
        self._start(self._new_name())
        time.sleep(fault.lasts_s)

    def _reset(self, fault: Fault) -> None:
        """This island seems to have crashed, and all others do crash. They and a new one must wait
        for it."""
        self.host.cut_off(fault.island, fault.lasts_s, resets=True)
        for island in sorted({*self.processes} - {fault.island}):
            self._stop(island)
            self._start(island, STEP_S)
        self._start(self._new_name())
        time.sleep(fault.lasts_s + 2.0)  # It reconnects after a pause.

    def _power_cut(self, fault: Fault) -> None:
        self.host.cut_off(fault.island, fault.lasts_s)
        self._stop(fault.island)
        time.sleep(fault.lasts_s)
        self._start(fault.island)

    def _lost_coordinator(self, fault: Fault) -> None:
        self.host.kill_coordinator()
        time.sleep(fault.lasts_s)
        self.host.start_coordinator()

    def _reboot(self, fault: Fault) -> None:
        boots = [self.host.start_coordinator, *(partial(self._start, i) for i in self.processes)]
        self.host.kill_coordinator()
        for island in [*self.processes]:
            self._stop(island)
        for boot in self._random.sample(boots, len(boots)):
            time.sleep(self._random.uniform(0, fault.lasts_s))
            boot()

    def _rollback(self, fault: Fault) -> None:
        if stored := self.checks.stored():
            self.checks.rolled_back_to = to = min(stored)
            number = rollbacks.next_number(0, time.time())
            values = {"to": to, "skip_data": False}
            self.host.post(Order(kind="rollback", values=values, author="ann", unix_s=number))
            time.sleep(1.0)  # Rollbacks are numbered by the second.

    # --- mishaps, in which all machines stay up ---------------------------------------------------

    def _nan(self, fault: Fault, factor: float = math.nan, alarm: str = "its update is left out"):
        """One step spoils an island's weights. The job leaves its work out, and resets it."""
        self.checks.expected += [alarm]
        self._spoils[fault.island] = factor
        self._wait_until(lambda: self.checks.heard, "no island has said so")

    def _spike(self, fault: Fault) -> None:
        self._nan(fault, -1000.0, "this island is left out")

    def _strangers(self, fault: Fault) -> None:
        """Islands with a mistake in their script are refused, and the job goes on."""
        for mistake, text in _MISTAKES.items():
            refusals, name = [], mistake.replace("_", "-")
            script = partial(self._try_to_join, name, mistake, refusals)
            process = self.host.start(name, script)
            self._wait_until(refusals.copy, f"{name} is neither in nor out")
            self.host.kill(process)
            assert re.search(text, refusals[0]), f"refused: {name} gets {refusals[0]}"

    def _orders(self, fault: Fault) -> None:
        """An operator changes the rounds' length, and pauses the job."""
        if not all(one.rounds.has_ledger for one in self.checks.methods.values()):
            return
        methods, order = self.checks.methods, partial(Order, author="ann", unix_s=time.time())
        self.host.post(order(kind="set", values={"sync_every": 6}))
        self.host.post(order(kind="pause"))
        sessions = [one.rounds.session for one in methods.values()]
        self._wait_until(lambda: all(x.activity.work == PAUSED for x in sessions), "no pause")
        last = max(one.round for one in methods.values())
        self._wait_until(lambda: last in self.checks.stored(), "the paused round is not stored")
        self.host.post(order(kind="resume"))
        lengths = {one.settings["sync_every"] for one in methods.values()}
        assert lengths == {6}, f"obeyed: the rounds have {lengths} steps"

    def _drain(self, fault: Fault) -> None:
        self._drained.add(fault.island)
        self.host.post(DrainRequested(island=fault.island, message="the test says so"))
        self._wait_until(lambda: fault.island not in self.processes, "it has not left")
        self._wait_until(lambda: self.host.machine.status(0).departures, "the job has not noticed")
        departures = self.host.machine.status(0).departures
        assert departures == {"drained": 1}, f"obeyed: the job counts {departures}"

    def _slow_disk(self, fault: Fault) -> None:
        self.checks.expected += ["checkpoint skipped"]
        _slow_down(self.host.scheduler.patch, LocalDraft, "commit", fault.lasts_s)

    def _wait_until(self, is_true, text: str) -> None:
        end_s = time.monotonic() + 10
        while not is_true():
            assert time.monotonic() < end_s, f"obeyed: {text}"
            time.sleep(STEP_S / 2)

    def _try_to_join(self, island: str, mistake: str, refusals: list[str]) -> None:
        model, options = Model(), self._options()[0]
        inner = torch.optim.AdamW(
            model.parameters(), lr=1.0, eps=1e-4 if mistake == "eps" else 1e-8
        )
        if mistake == "shape":
            model.scale.data = torch.ones(WIDTH + 1)
        options |= {"length": {"sync_every": 7}, "option": {"sync_every": -1}}.get(mistake, {})
        settings = self.host.settings | _TIMEOUTS | {"island": island}
        try:
            with atoll.join(settings | ({"job": "other"} if mistake == "job" else {})) as session:
                getattr(atoll, self.history.method)(session, model, inner, **options)
                refusals.append("no error")
        except errors.AtollError as error:
            refusals.append(repr(error))

    # --- islands ----------------------------------------------------------------------------------

    def _new_name(self) -> str:
        return "abcdefgh"[len(self.starts)]

    def _start(self, island: str, after_s: float = 0.0) -> None:
        if island not in {*self.processes, *self._drained}:
            self.starts[island] += 1
            assert self.starts[island] <= _MOST_RESTARTS, f"{island} keeps failing"
            ahead_s = self._random.uniform(-_DAY_S, _DAY_S) * self.history.has_wrong_clocks
            script = partial(self._launch, island, after_s)
            self.processes[island] = self.host.start(island, script, ahead_s)

    def _stop(self, island: str) -> None:
        if island in self.processes:
            self.host.kill(self.processes.pop(island))
            self.checks.ended(island)

    def _launch(self, island: str, after_s: float) -> None:
        time.sleep(after_s)
        try:
            self._train(island)
        except _RESTARTS_AFTER as error:
            self.say(island, "ends with", repr(error))
            self._stop(island)
            if self.checks.round < self.history.rounds:
                self._start(island, STEP_S)
        else:
            self._stop(island)

    def _options(self) -> tuple[dict, bool, bool]:
        """Returns the method's, and whether the data are a stream and private."""
        options = {"sync_every": 4, **self.history.options}
        options |= {"fragments": 2} if self.history.method == "StreamingDiLoCo" else {}
        return options, options.pop("stream", False), options.pop("private", False)

    def _train(self, island: str) -> None:
        """An ordinary script, except that arithmetic takes the place of the gradient."""
        history, model, average = self.history, Model(), Average(next(self._numbers))
        options, is_stream, is_private = self._options()
        inner = torch.optim.AdamW(model.parameters(), lr=1.0)
        schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.99)
        keep = {"average": average} | ({"schedule": schedule} if history.keeps_schedule else {})
        settings = self.host.settings | _TIMEOUTS | {"island": island, "checkpoint_every": 3}
        url = self._folder / ("checkpoints" if history.shares_disk else f"checkpoints-{island}")
        (logs := self._folder / island).mkdir(exist_ok=True)
        settings |= {"checkpoint_url": str(url), "log_dir": logs}
        settings |= {"restart": self.starts[island] - 1}
        step_s = STEP_S / history.speeds["abcdefgh".index(island) % len(history.speeds)]
        data = atoll.Shards(lambda at: [*range(50)], 12) if is_stream else range(SAMPLES)
        self.checks.watch_objects(island, schedule, average)
        with atoll.join(settings) as session:
            outer = getattr(atoll, history.method)(session, model, inner, keep=keep, **options)
            self.checks.watch_method(outer, Model(), step_s=step_s, on_entered=self._wait_for_twins)
            limits = {"rounds": history.rounds, "private": is_private}
            compute, wait = partial(self._compute, island), partial(self._wait, island, step_s)
            for batch in session.batches(data, batch_size=2, collate=sum, **limits):
                compute(model, batch, outer.running)
                schedule.step()
                average.update(outer.running)
                wait(outer)
                outer.step()
            if island not in self._drained:
                self.checks.finished(island)
        self.checks.conduct[island].after_session()

    def _compute(self, island: str, model: Model, batch: int, round_: int) -> None:
        """In the loop itself, atoll would search this job for the script's variables."""
        self.checks.before_step(island)
        factor = self._spoils.pop(island, 1 - (SAMPLES + batch) / 2**18)
        frozen = self.history.method == "Auto" and round_ > 2  # a row, from then on
        for parameter in model.parameters():
            parameter.data[int(frozen and parameter.dim() > 1) :].mul_(factor)

    def _wait(self, island: str, step_s: float, outer) -> None:
        time.sleep(step_s)
        while self._must_wait_for_faults(self.history.rounds - outer.running):
            time.sleep(STEP_S)
        if island not in self._twins:
            self._wait_for_twins()

    def _must_wait_for_faults(self, rounds_left: int) -> bool:
        """The job must not end before them."""
        is_near = self._is_fault_due() and self._faults[0].kind != "last_join"
        return bool(self._faults) and rounds_left <= 1 + is_near

    def _is_fault_due(self) -> bool:
        return bool(self._faults) and self._faults[0].round <= self.checks.round

    def _wait_for_twins(self) -> None:
        """Begins no op until both are in, unless another island has begun one."""
        while time.monotonic() < self._held_until_s and not self.host.network.has_running_op():
            if all(map(self.checks.is_in, self._twins)):
                self._held_until_s = 0.0
            time.sleep(STEP_S / 2)


def _slow_down(patch, owner: object, name: str, seconds: float) -> None:
    """Lets other threads run before a call. Computing takes no time on the simulated clock."""
    function = getattr(owner, name)
    if seconds:
        patch.setattr(owner, name, lambda *arguments: time.sleep(seconds) or function(*arguments))


def run(history: History, say=lambda *words: None) -> Job:
    """Raises AssertionError, or whatever has ended an island against the rules."""
    with tempfile.TemporaryDirectory(dir=_IN_MEMORY) as folder:
        job = Job(history, Path(folder), say)
        try:
            job.run()
        except BaseException as error:
            error.add_note(str(history))
            raise
    return job


def main(first: int, end: int | None = None) -> int:
    if end is None:
        logging.getLogger("atoll").setLevel(logging.INFO)
        print(history := drawn(first))
        run(history, print)
        return 0
    import torch._dynamo  # noqa: F401 - The first optimizer would load it.

    gc.freeze()  # An island searches the heap for its schedule.
    failed, began_s = 0, time.process_time()
    for seed in range(first, end):
        try:
            run(drawn(seed))
        except Exception as error:  # noqa: BLE001 - the program's top
            failed += 1
            print(f"seed {seed}: {error!r:.300}", *error.__notes__, sep="\n    ")
    each_s = (time.process_time() - began_s) / (end - first)
    print(f"{failed} of {end - first} failed; {each_s:.2f} s of processor time each")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
