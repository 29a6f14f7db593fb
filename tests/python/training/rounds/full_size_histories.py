"""One seed draws a history of a job with 8 B parameters, in islands of several processes.

    python tests/python/training/rounds/full_size_histories.py 7       # replays it, with a trace
    python tests/python/training/rounds/full_size_histories.py 0 40    # tries many

A tiny model stands for the large one. Links, disks and copies take time, and buffers and clones
count as memory. Seeds below 20 have islands of eight processes, with fixed rounds and 1 or 4
fragments. Later ones have two processes, and `Auto`'s defaults with 32 fragments.

All time-outs have their defaults. Each check raises AssertionError, headed by its name:

no blame        no time-out fires, and no island is lost or warned of, unless a fault was drawn
stored          the last round is stored, before the job counts as complete
within plan     each site's memory and disk stay within what `atoll plan` says of this job
at its need     a large host holds only its need, until the first fault and again after a rest
no waiting      no member waits for a transfer or a disk
same objects    a joiner's processes begin with a member's kept model of that step, or it warns
followed        a follower that stays gets the last round, unless the hosts have no room for it
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import logging
import random
import re
import sys
import tempfile
import time
import warnings
from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).parents[2])]

import torch
from job_histories import _IN_MEMORY, _RESTARTS_AFTER, Fault

import atoll
from atoll.control.membership import events
from atoll.control.membership.messages import Departure
from atoll.control.membership.state import State
from atoll.control.membership.steering import Order
from atoll.control.monitoring import stored_rounds as history
from atoll.follower.folder import Folder
from atoll.follower.versions import Follower
from atoll.methods.auto import recipe
from atoll.methods.planning import node
from atoll.methods.planning.job import Job as PlannedJob
from atoll.storage.checkpoint import catalog
from atoll.storage.publisher.series import Series
from atoll.system.config import session_settings
from testbed.in_memory.engine import Engine
from testbed.in_memory.full_size.costs import Costs
from testbed.in_memory.full_size.islands import IslandsHost, own_group
from testbed.in_memory.full_size.links import EXCHANGE, TRANSFER
from testbed.in_memory.nfs import unlink_as_on_nfs
from testbed.in_memory.threads import current_task

LAYERS, ROWS, WIDTH = 8, 256, 256
NUMEL = LAYERS * ROWS * WIDTH
STEP_S, STEPS, GIB = 10.0, 8, 1 << 30
FAULTS = ("join", "kill", "outage", "stop", "rollback", "follower", "dying_followers", "packing")
FAULTS += ("drain", "newcomer")
_NEVER = 10**6
FIRST_WITH_DEFAULTS = 20
"""From this seed on, `Auto` has its defaults. Its 32 fragments take many times the processor time,
so those islands have two processes."""

SCALED = {
    "control.activity._MOVING_BYTES_PER_S",
    "storage.checkpoint.cadence._BYTES_PER_S",
    "follower.versions._PROGRESS_BYTES",
    "storage.publisher.series._ANY_BYTES",
    "storage.publisher.serving._ANY_BYTES",
    "storage.publisher.serving._ASSUMED_BYTES_PER_S",
    "storage.publisher.serving._HAND_OVER_BYTES_PER_S",
    "storage.publisher.serving._SLOWEST_BYTES_PER_S",
    "training.rounds.serving.joining.sweep.ASSUMED_BYTES_PER_S",
    "training.rounds.serving.joining.sweep._LEAST_SAVED_BYTES",
    "training.rounds.serving.replays._LARGE_STATE_BYTES",
    "training.rounds.serving.past_steps.SLOW_BYTES_PER_S",
    "transport.state.budget._QUICK_BYTES",
}
"""The constants that are compared with a model's bytes, or with a link's bandwidth."""
_RESIZED = {
    "script_state.objects.kept.LARGE_BYTES": 16 << 10,
    "script_state.objects.kept.UNDO_BYTES": 16 << 10,
    "transport.state.budget.SMALL_BYTES": 256,
    "storage.checkpoint.write._CHUNK_BYTES": 64 << 10,
    "storage.checkpoint.rules.FILE_BYTES": 128 << 10,
    "training.rounds.chunks.sample._BLOCKS": 8,
}
"""Divided by the scale, these would be a few bytes."""
_SAYS_NOTHING_FAILED = re.compile("checkpoint skipped|saving round|waiting for the job's model")
_FOLLOWS_A_FAULT = re.compile("lost|expel|stop|rolled back|roll|again|back|moments|reach|keep the")
_LARGE_HOST_BYTES = 2048 * GIB
_NEEDED = re.compile("outer_state|error_feedback|own_state|slices of DDP")
"""In an undisturbed job, only the owners with these names may hold a buffer or a file."""


@dataclass(frozen=True, kw_only=True)
class History:
    """The sizes are those of the large job. A site has one island."""

    faults: tuple[Fault, ...] = ()
    params: float = 8e9
    processes: int = 8
    is_ddp: bool = False
    kept: str = ""
    """An "average" changes in every step, and a "reference" never. Both are in bf16."""
    fragments: int | None = None
    """With a number, rounds have `STEPS` steps. Without one, `Auto` chooses all its settings."""
    projects: bool = False
    """Whether the script has a constraint, and no place for checkpoints."""
    link_bits_per_s: float = 2.5e9
    memory_bytes: float = _LARGE_HOST_BYTES
    rounds: int = _NEVER
    """The loop's limit. Without one, the job is stopped after its faults."""
    seed: int = 0


def drawn(seed: int) -> History:
    rng = random.Random(seed)
    kinds = [FAULTS[seed % len(FAULTS)], *rng.choices(FAULTS, k=rng.randint(0, 1))]
    history = History(
        faults=tuple(
            Fault(kind=kind, round=2, island=rng.choice("ab"), delay_s=rng.uniform(0, 80))
            for kind in kinds
        ),
        is_ddp=rng.random() < 0.5,
        kept=rng.choice(["", "average", "reference"]),
        fragments=rng.choice([1, 4]),
        projects=kinds == ["follower"] and rng.random() < 0.5,
        link_bits_per_s=rng.choice([1e9, 2.5e9, 10e9]),
        rounds=rng.choice([4, 5, _NEVER])
        if kinds[1:] == [] and "rollback" not in kinds
        else _NEVER,
        seed=seed,
    )
    if seed >= FIRST_WITH_DEFAULTS:
        history = replace(history, fragments=None, processes=2)
    tight = plan_of(history).host_bytes / 0.9
    return replace(history, memory_bytes=rng.choice([tight, 512 * GIB, _LARGE_HOST_BYTES]))


def plan_of(history: History) -> node.Fit:
    job = PlannedJob(params=int(history.params), layers=32)
    site = node.Node(gpus=history.processes, gpu_bytes=0, host_bytes=history.memory_bytes)
    step = node.StepModel(
        is_sharded=not history.is_ddp, kept_bytes=2 * job.params * bool(history.kept)
    )
    fragments = history.fragments or recipe.fragments_for(job.params)
    return node.fit(job, node.auto_choice(fragments), site, step)


def weights(history: History, rank: int, seed: int) -> torch.nn.ParameterDict:
    """Returns a process's layers: all of them with DDP, and otherwise its share."""
    layers = range(LAYERS) if history.is_ddp else range(rank, LAYERS, history.processes)
    draw = lambda n: torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(seed + n))  # noqa: E731
    return torch.nn.ParameterDict({f"layer{n}": draw(n) for n in layers})


def _copy_moments(inner: torch.optim.Optimizer) -> None:
    """An accelerator's are no views of what it has loaded."""
    for moments in inner.state.values():
        moments |= {key: one.clone() for key, one in moments.items()}


class Job(logging.Handler):
    """Runs a history, restarts islands as a launcher does, and checks the job."""

    def __init__(self, history: History, folder: Path, say) -> None:
        super().__init__()
        self.history, self._folder, self._say = history, folder, say
        self.scale, self.plan = history.params / NUMEL, plan_of(history)
        self._rate = history.link_bits_per_s / 8
        self.host = IslandsHost(
            seed=history.seed,
            limit_s=5000 + 60 * history.params / self._rate,
            rate=self._rate / self.scale,
            shards=history.processes,
            min_islands=2,
        )
        self.costs = Costs(self.host.scheduler, self.scale, self._check_plan)
        self.islands, self.methods, self.starts = {}, {}, Counter()
        self.peaks, self.waited_s, self.versions = Counter(), Counter(), []
        self.waited_at_end_s = Counter()
        self.older = {}  # the round that a joiner's warning names, by island and first round
        self._in_step, self._trained_in = {}, {}  # since when, and the last round with a share
        self._is_disturbed = self._is_over = self._is_followed = self._is_refused = False
        self._followers, self._entries, self._last_round, self._drained = [], 0, 0, ""
        self._numbers, self._is_calm = itertools.count(), True
        self._rolls, self._copies = {}, set()  # of the average, by island, rank and round
        self.fragments = set()  # the numbers of them that the processes have had
        self._struck = set()  # the islands that a fault may have cost their place

    def say(self, *words: object) -> None:
        self._say(f"{self.host.scheduler.now_s - self.host.scheduler.began_s:8.1f}", *words)

    def run(self) -> None:
        history = self.history
        with self.host, warnings.catch_warnings(), contextlib.ExitStack() as exits:
            exits.callback((logger := logging.getLogger("atoll")).setLevel, logger.level)
            logger.setLevel(logging.INFO)
            warnings.filterwarnings("ignore", r".*optimizer\.step\(\)")
            self._install(self.host.scheduler.patch)
            self._start("a")
            self._start("b")
            self._watch_waits()
            for fault in history.faults:
                self._wait_until(lambda: self.round >= fault.round)  # noqa: B023
                time.sleep(fault.delay_s)
                if fault.island not in self.islands:  # It has been drained.
                    fault = replace(fault, island=max(self.islands))
                self.say(fault.kind, fault.island)
                self._is_calm = False
                getattr(self, f"_{fault.kind}")(fault)
                self._wait_until_all_train()
            self._wait_until(lambda: self._last_round >= 2)
            self._end()

    def summary(self) -> str:
        peaks = (f"{kind} {used / GIB:.0f} GiB" for kind, used in self.peaks.items())
        took_s = self.host.scheduler.now_s - self.host.scheduler.began_s
        waits = f"waits of {dict(self.waited_s)} s"
        return f"{took_s:.0f} s, {self._last_round} rounds, {', '.join(peaks)}, {waits}"

    @property
    def round(self) -> int:
        return max((outer.round for outer in self.methods.values()), default=0)

    def _install(self, patch) -> None:
        history, logger = self.history, logging.getLogger("atoll")
        for name in SCALED:
            module, _, constant = f"atoll.{name}".rpartition(".")
            value = getattr(sys.modules[module], constant)
            patch.setattr(f"atoll.{name}", value / self.scale)
        for name, value in _RESIZED.items():
            patch.setattr(f"atoll.{name}", value)
        fragments = recipe.fragments_for(int(history.params))
        patch.setattr(recipe, "fragments_for", lambda _: fragments)
        self.costs.install(
            memory_bytes=history.memory_bytes, disk_bytes=self.plan.disk_bytes, folder=self._folder
        )
        patch.setattr(logger, "handlers", [*logger.handlers, self])
        depart, abort = State.depart, Engine.abort

        def depart_and_check(state, peer, reason, message, **named) -> None:
            name, is_asked = peer.info.island, reason.value in ("finished", "drained", "stopped")
            text = f"{name} is out as {reason.value}: {message}"
            self._require(is_asked or name in self._struck, "no blame", text)
            if reason is Departure.FINISHED and not history.projects:
                text = f"{name} has left the job, and round {history.rounds} is not stored"
                self._require(history.rounds in self._stored(), "stored", text)
            depart(state, peer, reason, message, **named)

        def abort_and_check(engine, number: int, code: str = "aborted") -> None:
            if code == "deadline" and (op := engine._open.get(number)) and engine.process.is_alive:
                self._require(self._struck, "no blame", f"{engine.island}: {op.kind} has timed out")
            abort(engine, number, code)

        def publish_and_say(state, kind: str, message: str, publish=State.publish, **named) -> None:
            self.say("the coordinator:", kind, message)
            publish(state, kind, message, **named)

        patch.setattr(State, "publish", publish_and_say)
        patch.setattr(State, "depart", depart_and_check)
        patch.setattr(Engine, "abort", abort_and_check)

    def _stored(self) -> list[int]:
        sites = (catalog.survey(str(self._folder / name / "checkpoints")) for name in self.starts)
        return [one.key[0] for site in sites for one in site if one.is_sound]

    def _wait_until(self, is_true) -> None:
        while not is_true():
            time.sleep(STEP_S / 2)

    def _wait_until_all_train(self) -> None:
        began = self.round
        self._wait_until(lambda: all(self._trained_in.get(n, -1) > began for n in self.islands))
        self._is_disturbed = self._is_disturbed and not self.islands
        self._struck.clear()

    # --- faults -----------------------------------------------------------------------------------

    def _join(self, fault: Fault) -> None:
        self._start("abcdefgh"[len(self.starts)])

    def _kill(self, fault: Fault) -> None:
        self._is_disturbed = True
        self._struck.add(fault.island)
        self._remove(fault.island)
        time.sleep(60)
        self._start(fault.island)

    def _outage(self, fault: Fault) -> None:
        self._is_disturbed = True
        self._struck.add(fault.island)
        self.host.cut_off(fault.island, 120.0)
        time.sleep(120)

    def _drain(self, fault: Fault) -> None:
        """An island leaves on request, and a new one takes its place."""
        self._is_disturbed, self._drained = True, fault.island
        self.host.post(events.DrainRequested(island=fault.island, message="the test says so"))
        self._join(fault)
        self._wait_until(lambda: fault.island not in self.islands)

    def _newcomer(self, fault: Fault) -> None:
        """The job resumes with a further island, which has nothing to restore."""
        self._stop(fault, "abcdefgh"[len(self.starts)])

    def _stop(self, fault: Fault, *more: str) -> None:
        names = [*self.islands, *more]
        self._stop_job()
        self.host.new_coordinator(min_islands=len(names))
        for name in names:
            self._start(name)
        self._is_over = False

    def _rollback(self, fault: Fault) -> None:
        self._wait_until(self._stored)
        self._is_disturbed, values = True, {"to": min(self._stored()), "skip_data": False}
        number, before = history.next_number(0, time.time()), self.starts.copy()
        self.host.post(Order(kind="rollback", values=values, author="ann", unix_s=number))
        self._wait_until(lambda: all(self.starts[name] > before[name] for name in self.islands))

    def _follower(self, fault: Fault) -> None:
        self._followers.append(self._start_follower())
        end_s = time.monotonic() + 900 + 10 * self.history.params / self._rate
        self._wait_until(lambda: self.versions or time.monotonic() > end_s or self._is_refused)
        self._require(self.versions or self._is_refused, "followed", "no version has arrived")

    def _packing(self, fault: Fault) -> None:
        """Each process fails once as it packs for a follower."""
        failed, pack = set(), Series.parcel

        def pack_or_fail(*arguments, **named):
            if (process := current_task().process) not in failed:
                failed.add(process)
                raise OSError("the test says so")
            return pack(*arguments, **named)

        self.host.scheduler.patch.setattr(Series, "parcel", pack_or_fail)
        self._follower(fault)

    def _dying_followers(self, fault: Fault) -> None:
        """Each is killed as its download begins, and asks for another round or dtype."""
        for dtype in ("float32", "bfloat16", "float16", "float32", "float32"):
            process, engines = self._start_follower(dtype), self.host.network.engines.values()
            end_s = time.monotonic() + 4 * STEPS * STEP_S
            while time.monotonic() < end_s and not any(
                link.received_bytes
                for one in engines
                if one.process is process
                for link in one.links.values()
            ):
                time.sleep(1)
            self.host.kill(process)

    def _rest(self, fault: Fault) -> None:
        """The followers leave, and the job trains on until no island or follower is expected."""
        while self._followers:
            self.host.kill(self._followers.pop())
        time.sleep(600)
        began = self.round
        self._wait_until(lambda: self.round > began + 2)
        self._is_calm = True
        for site in self.islands:
            machine = self.costs.machines[site]
            held = machine.held("memory") + machine.held("files")
            spare = Counter({name: n for name, n in held.items() if not _NEEDED.search(name)})
            self._require(not spare, "at its need", f"{site} still holds {self._parts(spare)}")

    def _stop_job(self) -> None:
        self._is_over = self._is_disturbed = True
        self.host.post(events.StopRequested(message="the test says so"))
        self._wait_until(lambda: not self.islands)

    def _end(self) -> None:
        if self.history.rounds == _NEVER:
            self._stop_job()
        self._wait_until(lambda: not self.islands)
        last = self._last_round if self.history.projects else max(self._stored(), default=0)
        self._require(last == self._last_round, "stored", f"round {last} is the last one")
        if self._followers and not self._is_refused:
            end_s = time.monotonic() + 600
            self._wait_until(lambda: last in self.versions or time.monotonic() > end_s)
            text = f"the job has ended with round {last}, and the follower has {self.versions}"
            self._require(last in self.versions, "followed", text)

    # --- islands and followers --------------------------------------------------------------------

    def _start(self, name: str) -> None:
        self.starts[name] += 1
        self._entries += bool(self.round)
        assert self.starts[name] < 6, f"{name} keeps failing"
        script = partial(self._launch, name)
        self.islands[name] = self.host.start_island(name, script, self.history.processes)

    def _remove(self, name: str) -> None:
        for process in self.islands.pop(name).processes:
            self.host.kill(process)
        for table in (self.methods, self._in_step, self._trained_in):
            table.pop(name, None)

    def _launch(self, name: str, rank: int) -> None:
        group, process = own_group(), current_task().process
        try:
            self._train(name, rank)
        except _RESTARTS_AFTER as error:
            self._require(self._is_disturbed, "no blame", f"{name} ends with {error!r}")
            self.say(name, rank, "ends with", repr(error))
        except atoll.errors.Drained as error:
            self._require(name == self._drained, "no blame", f"{name} ends with {error!r}")
        self._in_step.pop(name, None)
        for thread, _ in [*self.host.follow_calls.running.values()]:  # as at a process's exit
            if any(t.thread is thread and t.process is process for t in self.host.scheduler._tasks):
                thread.join()
        group.ended = getattr(group, "ended", 0) + 1
        if group.ended == group.size:
            self._remove(name)
            is_complete = self._last_round == self.history.rounds
            if not (self._is_over or is_complete or name == self._drained):
                self._start(name)

    def _train(self, name: str, rank: int) -> None:
        history = self.history
        model = weights(history, rank, 0)
        inner = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
        inner.register_load_state_dict_post_hook(_copy_moments)
        # Only the founders have the job's copy.
        copy = weights(history, rank, 100 * (1 + bool(self.round) + self.starts[name]))
        copy.requires_grad_(False).bfloat16()
        (folder := self._folder / name).mkdir(exist_ok=True)
        settings = self.host.settings | {
            "island": name,
            "shard": rank,
            "shards": history.processes,
            "checkpoint_folder": str(folder / "checkpoints"),
            "checkpoint_every": 1,
            "checkpoint_interval_s": 300.0,
            "checkpoint_compress": "never",
            "restart": self.starts[name] - 1,
        }
        options = {}
        if history.fragments:
            options = {"sync_every": STEPS, "delay_steps": STEPS // history.fragments - 1}
            options |= {"fragments": history.fragments, "codec": "two_bit"}
        if history.projects:
            del settings["checkpoint_folder"]
            options["project"] = lambda: [one.data[0].div_(one[0].norm()) for one in model.values()]
        with atoll.join(settings) as session:
            keep = {"copy": copy} if history.kept else {}
            outer = atoll.Auto(session, model, inner, keep=keep, **options)
            self.methods[name] = outer if rank == 0 else self.methods.get(name, outer)
            self.fragments.add(len(outer.rounds.shared.layout.fragments))
            step = partial(self._step, name, rank, outer, model, inner, copy)
            try:
                for _ in session.batches(
                    range(1 << 20), batch_size=1, collate=sum, rounds=history.rounds
                ):
                    step()
                    outer.step()
            finally:  # A stop may let an op commit on only some islands.
                self._last_round = max(self._last_round, outer.round)
            self._in_step.pop(name, None)

    def _step(self, name: str, rank: int, outer, model, inner, copy) -> None:
        """In the loop itself, atoll would report the notes as variables that a restart loses."""
        self._last_round = outer.round
        self._check_kept(name, rank, copy, outer)
        if rank == 0:
            self._in_step.pop(name, None)
        for one, kept in zip(model.values(), copy.values(), strict=True):
            one.grad = one.detach()
            if self.history.kept == "average":
                kept.copy_(kept.roll(1, 0))
        inner.step()
        inner.zero_grad()
        self.costs.compute(STEP_S)
        if rank == 0:
            self._in_step[name], self._trained_in[name] = time.monotonic(), outer.running

    def _start_follower(self, dtype: str = ""):
        def follow() -> None:
            settings = session_settings(self.host.settings | {"island": "follower"})
            to = self._folder / f"follower{next(self._numbers)}"
            folder = contextlib.closing(Folder(to, model=None, merge=False, plain=True))
            with folder as written, Follower(settings, None, every_s=0, dtype=dtype) as follower:
                try:
                    for _ in follower:
                        with follower.newest() as (version, trained):
                            norms = torch.stack([one[0].norm() for one in trained.tensors.values()])
                            is_held = not self.history.projects or (norms - 1).abs().max() < 1e-5
                            self._require(is_held, "followed", "its weights are not projected")
                            written.write(version, trained, follower.parts)
                            self.say(f"a follower has round {version.round} ({version.way})")
                            self.versions += [version.round] * (not dtype)
                except (atoll.errors.StateUnavailable, OSError) as error:
                    self._require(dtype, "followed", str(error))

        if not self._is_followed:
            unlink_as_on_nfs(self.host.scheduler.patch, f"{self._folder}/follower")
        self._is_followed = True
        return self.host.start("follower", follow)

    # --- the checks -------------------------------------------------------------------------------

    def _require(self, holds: object, name: str, text: str) -> None:
        if not holds:
            self.host.scheduler.failures.append(AssertionError(f"{name}: {text}"))

    def emit(self, record: logging.LogRecord) -> None:
        if (task := current_task()) is None:
            return
        text = record.getMessage()
        if not getattr(task.process, "rank", 0) or record.levelno > logging.INFO:
            self.say(task.process.name, record.levelname, text[:230])
        if copied := re.match(r"round (\d+): copied the objects in keep= from (\w+)", text):
            self._copies.add((task.process.name, task.process.rank, int(copied[1]), copied[2]))
        if older := re.match(r"keep: round (\d+) begins with .* in round (\d+), because", text):
            self._require(self.history.kept == "average", "same objects", text)
            self.older[task.process.name, int(older[1])] = int(older[2])
            return
        if "NoRoom" in text:
            has_room = self.history.memory_bytes > 1.2 * sum(self._planned)
            self._require(not has_room, "followed", text)
            self._is_refused = True
        if "NoRoom" in text or "the test says so')" in text:
            return
        is_due = self._is_disturbed and _FOLLOWS_A_FAULT.search(text) and "timed out" not in text
        is_fine = record.levelno <= logging.INFO or is_due or _SAYS_NOTHING_FAILED.search(text)
        self._require(is_fine, "no blame", f"{task.process.name}: {text}")

    def _check_kept(self, name: str, rank: int, copy, outer) -> None:
        """An average's steps only move its rows."""
        if self.history.kept and not outer.rounds.tally.steps_in_round:
            self._rolls[name, rank, outer.running] = [one[0].tolist() for one in copy.values()]
            for joiner, shard, round_, source in [*self._copies]:
                named = self.older.get((joiner, round_), round_)
                keys = (joiner, shard, round_), (source, shard, named)
                if all(key in self._rolls for key in keys):
                    self._copies.remove((joiner, shard, round_, source))
                    text = f"{joiner} begins round {round_} without {source}'s of round {named}"
                    is_same = self._rolls[keys[0]] == self._rolls[keys[1]]
                    self._require(is_same, "same objects", text)
        if self.history.kept and not hasattr(copy, "is_checked"):
            copy.is_checked = True
            for key, founders in weights(self.history, rank, 200).bfloat16().items():
                is_same = torch.equal(*(x.view(torch.int16).sum(0) for x in (copy[key], founders)))
                self._require(is_same, "same objects", f"{name} has another {key} in {rank}")

    def _check_plan(self, site: str, kind: str) -> None:
        if site == "follower":
            return
        plan, history, check = self.plan, self.history, "within plan"
        if kind == "memory":
            held = self.costs.machines[site].held("memory")
            most = min(sum(self._planned), history.memory_bytes)
            if self._is_calm and history.memory_bytes >= _LARGE_HOST_BYTES:
                most, check = plan.host_bytes, "at its need"
        else:
            held, most = self.costs.on_disk(site), plan.disk_bytes
        used = held.total() * self.scale
        if used > self.peaks[kind]:
            self.peaks[kind] = used
            self.peaks_of = getattr(self, "peaks_of", {}) | {kind: self._parts(held)}
        if used > most:
            text = f"{site}'s {kind} has {used / GIB:.0f} of {most / GIB:.0f} GiB"
            self._require(False, check, f"{text}: {self._parts(held)}")

    @property
    def _planned(self) -> tuple[float, ...]:
        plan = self.plan
        borrows = self.history.memory_bytes < _LARGE_HOST_BYTES
        return plan.host_bytes, plan.copy_bytes * borrows, plan.follower_bytes * self._is_followed

    def _parts(self, held: Counter) -> str:
        """Lists who holds how many bytes a parameter."""
        return ", ".join(f"{name} {nbytes / NUMEL:.1f}" for name, nbytes in held.most_common(7))

    def _watch_waits(self) -> None:
        """Counts each second that a member spends between two steps while no exchange travels and
        no script computes, but a transfer or a disk is at work."""
        network, now_s = self.host.network, self.host.scheduler.now_s
        writes = any(one.busy_until_s > now_s for one in self.costs.machines.values())
        is_needed = network.carries(EXCHANGE) or self.costs.computes_until_s > now_s
        is_halted = self._is_disturbed and not self._struck
        if (network.carries(TRANSFER) or (writes and not self._struck)) and not (
            is_needed or is_halted
        ):
            for name in self._in_step:
                outer = self.methods[name]
                is_over = outer.round == self.history.rounds and self.history.kept == "average"
                waits = self.waited_at_end_s if is_over else self.waited_s
                if name in self._trained_in and not outer.rounds.server.kept.kept_sync.is_missing:
                    waits[name] += outer.rounds.session._has_state
            self._check_waits(self.waited_s, STEP_S)
            # An average's last value cannot travel before the training is over, and the job is not
            # complete before each script has it. So this wait costs no step, and ends no job later.
            average_s = 2 * self.history.params / self._rate
            self._check_waits(self.waited_at_end_s, STEP_S + self._entries * average_s)
        self.host.scheduler.after(1.0, self._watch_waits)

    def _check_waits(self, waits: Counter, most_s: float) -> None:
        for name, waited_s in waits.items():
            text = f"{name} has waited {waited_s} s for transfers, and may wait {most_s:.0f} s"
            self._require(waited_s <= most_s, "no waiting", text)


def run(history: History, say=lambda *words: None) -> Job:
    """Raises AssertionError, or whatever has ended a process against the rules."""
    with tempfile.TemporaryDirectory(dir=_IN_MEMORY) as folder:
        job = Job(history, Path(folder), say)
        try:
            job.run()
        except BaseException as error:
            error.add_note(str(history))
            raise
    return job


def main(first: int, end: int | None = None) -> int:
    import torch._dynamo  # noqa: F401 - The first optimizer would load it.

    gc.freeze()  # An island searches the heap for its schedule.
    failed = 0
    for seed in range(first, end or first + 1):
        began_s = time.process_time()
        try:
            job = run(drawn(seed), print if end is None else lambda *words: None)
            print(f"seed {seed}: {job.summary()}; {time.process_time() - began_s:.0f} s here")
        except Exception as error:  # noqa: BLE001 - the program's top
            failed += 1
            print(f"seed {seed}: {error!r:.600}", *error.__notes__, sep="\n    ")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
