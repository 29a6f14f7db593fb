"""What must hold in every simulated history. Each check raises AssertionError, headed by its name.

equal states      after each op, all members hold the same bits and the same books
work arrives      the shared parameters and the models agree with the twin in `arithmetic`
each sample once  the journals pass the audit after each round
nothing undone    a job goes on from the newest round that a process or a checkpoint has
as a joiner       an island that has come back equals one that has joined at the same op
kept objects      each step uses the job's, with all of its rounds and no step that it has dropped
stored            checkpoints are written one at a time, and the job reports them and its resumes

`alarms` judges the warnings and errors, and `conduct` how each island behaves.
"""

from __future__ import annotations

import logging
import math
import re
import threading
from collections import Counter, defaultdict, deque
from operator import attrgetter
from pathlib import Path

import numpy as np
import torch
from alarms import Alarms
from arithmetic import Arithmetic
from conduct import Conduct
from history_script import DECAY

from atoll.control.membership.messages import Departure
from atoll.control.membership.state import State
from atoll.control.membership.view_change import CAUSES
from atoll.data import journal
from atoll.methods.noloco.unshared_state import UnsharedState
from atoll.storage.checkpoint import catalog
from atoll.storage.checkpoint.checkpointer import Checkpointer
from atoll.training.rounds.serving.server import StateServer
from testbed.in_memory.threads import current_task

_REPORT_S = 0.1
"""A lone island commits without the coordinator, which cannot wait for a round that it has not
heard of."""

PARTS = ("exchange", "outer_step", "schedule", "ops", "checks.integrity", "shared", "server")
OUTLASTS_AN_OUTAGE = (
    # Memory that each op writes before it reads.
    r"exchange\.(_swap|_means?|_free|_sent|_gathered|_next_residual|exact)$",
    r"exchange\._swaps\[\d+\]\.(own|_inboxes)$",
    r"\._next_e$",
    r"shared\.scratch$",
    r"server\._any_theta$",
    # Settings, which each op takes from the job's plan.
    r"(exchange|residuals\[\d+\])\.(codec|plan|_lead)$",
    r"outer_step(\._step)?\.(lr|momentum|_holds_at_zero)$",
    r"schedule\.merge$",
    # Counts and times of the process.
    r"ops\.(_first|stood_in)$",
    # The thread that runs the exchanges, which holds no work once `in_flight` is empty.
    r"ops\.(thread|_order)$",
    r"exchange\.(unpaired|_warned)$",
    r"schedule\.(_began_s|_moment|_steps|_steps_at_launch|_steps_s|_were_late|_watcher)$",
    r"shared\.(learning|peaks|attached)$",
    r"replays\._intake$",
    # The state and what is served with it. `_check_state` compares them.
    r"shared\.(state|digest|layout)$",
    r"(server|replays)\.(_state|_attachments|_past)$",
    r"residence\.(_state|pool)$",
    r"server\.kept\.(_loop|_objects)$",
    r"resting\.(_attachments|_keep)$",
    r"kept_sync\.(_attachments|_captured|_undo|_latest|_keep)$",
    # The round of the outage, which tells whether the island's own objects are outdated.
    r"kept_sync\.(left_at|_is_new)$",
)
"""The only fields of these parts in which an island that comes back may differ from a new one. A
field that is added to a part must therefore be reset in its `drop_work`, or be named here."""


class Invariants(logging.Handler):
    """Watches the islands of one job, and their log. `seen` counts the comparisons."""

    def __init__(self, host, history, folder: Path, say) -> None:
        """The job's checkpoints are in the folders `checkpoints*` of `folder`."""
        super().__init__()
        self._host, self._history, self._folder, self._say = host, history, folder, say
        self.methods, self.seen = {}, Counter()
        self._arithmetic = Arithmetic(self._require)
        self.round, self.rolled_back_to = 0, None
        self._has_finished_outside = False
        self.alarms, self.events, self.tags = Alarms(history, self._require), [], {}
        self.conduct, self._writing, self._said = {}, set(), []
        self._kept, self._rounds, self._states, self._entries = {}, {}, {}, {}
        self._journals, self._beginnings = (
            defaultdict(list),
            [],
        )  # (view, round) that the job has begun from
        self._restarts, self._reported = [], 0
        self._own_lr = {}  # what an island's loop sets against its schedule
        self._lacks_peaks = {0}  # the rounds before the outlier guard has seen every fragment
        self._origins = set()  # of the kept objects that the job has begun with
        self._gave_up = {}  # the round for which an island has found none to copy
        self._warned_of = set()  # the rounds that begin with fresh or earlier objects
        self._left_behind = set()  # the origins of members that have seen another one finish
        self._first_round = {}  # in which an island that has entered will train, if that is known
        self._trained = defaultdict(set)  # the islands of each round
        self._first_steps = Counter()  # the job's steps before each round

    def __enter__(self) -> None:
        (logger := logging.getLogger("atoll")).addHandler(self)
        self._level = logger.level
        logger.setLevel(logging.INFO)
        seed = StateServer.seed

        def seed_and_check(server, *arguments) -> None:
            self._check_nothing_undone(server.shared)
            seed(server, *arguments)

        def publish_and_note(state, kind: str, text: str, publish=State.publish, **named) -> None:
            self.events.append((kind, named.get("departure")))
            if self.events[-1] == ("left", Departure.FINISHED):
                self._has_finished_outside = text.endswith("before it was a member")
            self._require(not re.search(r"\bNone\b", text), "no false alarm", text)
            publish(state, kind, text, **named)

        def write_and_check(checkpointer, *arguments, write=Checkpointer.write, **named) -> str:
            self._require(checkpointer not in self._writing, "stored", "two writes at once")
            self._writing.add(checkpointer)
            try:
                return write(checkpointer, *arguments, **named)
            finally:
                self._writing.discard(checkpointer)

        self._host.scheduler.patch.setattr(State, "publish", publish_and_note)
        self._host.scheduler.patch.setattr(Checkpointer, "write", write_and_check)
        self._host.scheduler.patch.setattr(StateServer, "seed", seed_and_check)
        self._host.scheduler.patch.setattr("atoll.session.session.append", self._record)

    def __exit__(self, *_: object) -> None:
        logging.getLogger("atoll").removeHandler(self)
        logging.getLogger("atoll").setLevel(self._level)

    def _require(self, holds: object, name: str, text: str) -> None:
        """The job's code could catch an exception, so this one goes to the scheduler."""
        self.seen[name] += 1
        if not holds:
            self._host.scheduler.failures.append(AssertionError(f"{name}: {text}"))

    def emit(self, record: logging.LogRecord) -> None:
        if (task := current_task()) is None:
            return
        island, text = task.process.name, record.getMessage()
        self._say(island, record.levelname, text)
        self._said.append(text)
        if text.startswith("keep:") and re.search("fresh|earlier checkpoint", text):
            self._check_fresh(island, text)
        self.alarms.judge(island, record)

    # --- what the job tells -----------------------------------------------------------------------

    def _record(self, folder: Path, island: str, entry, shard: int) -> None:
        journal.append(folder, island, entry, shard)
        entry = journal.record_of(journal.line_of(entry).encode())
        if isinstance(entry, journal.Restart):
            self._restarts.append(entry)
            return
        cut_off, process = self._host.network.cut_off, current_task().process

        def note_reported() -> None:
            if island not in cut_off and process.is_alive and self._counts(entry):
                self._rounds[island] = entry.round
                self._reported = max(self._reported, entry.round)

        session = island in self.methods and self.methods[island].rounds.session
        is_skipped = session and session._reporter.now.round != entry.round  # Its exchange failed.
        verb = "skips" if is_skipped else "commits"
        self._say(island, f"{verb} round {entry.round} in view {entry.epoch}")
        self._journals[island].append(entry)
        self.round = entry.round if self._counts(entry) else self.round
        self._check_samples(island)
        if island not in cut_off and self._host.machine is not None and not is_skipped:
            self._host.scheduler.after(_REPORT_S, note_reported)

    def watch_objects(self, island: str, schedule, average, tag, own_lr: float) -> None:
        self._own_lr[island] = own_lr
        self._kept[island], self.tags[island] = (schedule, average), tag

    def watch_method(self, outer, first_model, *, step_s: float, on_entered) -> None:
        rounds, island = outer.rounds, outer.rounds.session.island
        self._arithmetic.watch(rounds, first_model)
        self.methods[island] = outer
        self.conduct[island] = Conduct(outer, self._history, step_s, self._require)
        is_pairwise = "form" in self._history.options
        self._require(is_pairwise or rounds.has_ledger, "each sample once", "there is no ledger")
        absorb, on_joined = rounds.absorb, rounds.schedule.on_joined

        def absorb_and_check(**options):
            exchanged = absorb(**options)
            self._check_state(rounds, exchanged.epoch)
            return exchanged

        def come_back_and_check() -> None:
            on_joined()
            self._check_entry(rounds, has_come_back=True)
            on_entered()

        rounds.absorb, rounds.schedule.on_joined = absorb_and_check, come_back_and_check
        self._check_entry(rounds, has_come_back=False)
        on_entered()

    def ended(self, island: str) -> None:
        self.methods.pop(island, None)
        self._rounds.pop(island, None)

    def finished(self, island: str) -> None:
        """Called when an island's loop has ended, and its script would save the kept objects."""
        self._check_origin(island)
        self._left_behind |= {self._kept[name][1].made_as for name in self.methods}
        self.conduct[island].after_loop()

    def at_end(self) -> None:
        is_brief, kinds = self._history.rounds < 5, {kind for kind, _ in self.events}
        assert len({*self.stored()}) > 1 or is_brief, "stored: only the end"
        assert "checkpoint" in kinds, "stored: the job has reported no checkpoint"
        # A lone island trains on while it is cut off, and may finish before it is in a view again.
        has_last_view = ("view", Departure.FINISHED) in self.events
        assert has_last_view or self._has_finished_outside, "no false alarm: no view is the end"
        causes = self._host.machine.status(0).view_changes.keys()
        assert causes <= {*CAUSES}, f"true reports: the views are counted as {causes}"

    def average_of(self, island: str):
        return self._kept[island][1]

    def is_in(self, island: str) -> bool:
        if island not in self.methods or island in self._host.network.cut_off:
            return False
        session = self.methods[island].rounds.session
        view = self._host.machine and self._host.machine.view
        return bool(view) and session.peer_id in view.ids and session._has_state

    # --- the checks -------------------------------------------------------------------------------

    def _check_state(self, rounds, epoch: int) -> None:
        shared = rounds.shared
        if not all(shared.peaks):
            self._lacks_peaks.add(shared.round)
        if not rounds.has_ledger:
            return
        held = {"round": shared.round, "ledger": shared.ledger, "progress": shared.progress_state}
        if shared.is_identical:
            held["tensors"] = [bytes(one.numpy()) for one in rounds.server.present()]
        first = self._states.setdefault((epoch, shared.index), held)
        if first is not held:
            names = [name for name in held if held[name] != first[name]]
            self._require(not names, "equal states", f"{names} differ after op {shared.index - 1}")

    def _counts(self, entry) -> bool:
        """Returns False if the job has since begun again from an earlier round."""
        return all(entry.epoch >= at or entry.round <= round_ for at, round_ in self._beginnings)

    def stored(self, pattern: str = "checkpoints*") -> list[int]:
        """Returns the rounds that are stored at any site."""
        surveys = (catalog.survey(str(url)) for url in self._folder.glob(pattern))
        return [one.key[0] for survey in surveys for one in survey if one.is_sound]

    def _check_samples(self, island: str) -> None:
        method = self.methods.get(island)
        if method is None or not method.rounds.has_ledger:
            return
        journals = {
            name: journal.drop_void_entries(own, self._restarts)
            for name, own in self._journals.items()
        }
        extent = self._journals[island][-1].extent
        sizes = {"shards": extent.shards} if extent.shards else {"samples": 1 << 62}
        problems = journal.audit(journals, passes=0, **sizes).problems
        self._require(not problems, "each sample once", "; ".join(problems))

    def _check_nothing_undone(self, shared) -> None:
        to, self.rolled_back_to = self.rolled_back_to, None
        self.round = shared.round
        self._first_steps.clear()
        self._trained.clear()
        self.alarms.has_resumed |= shared.beginning is not None
        self.alarms.beginnings += 1
        if shared.beginning is not None and shared.beginning.round == shared.round:
            text = f"restored round {shared.round}"
            self._require(any(text in one for one in self._said), "stored", f"nobody has {text}")
            has_peaks = all(shared.peaks) or shared.round in self._lacks_peaks
            self._require(has_peaks, "stored", "the outlier guard has forgotten the norms")
        self._beginnings.append((shared.session.view.epoch, shared.round))
        if to is not None:
            self._require(shared.round == to, "nothing undone", f"round {shared.round}, not {to}")
            self._rounds.clear()
            self._reported = 0
        elif not isinstance(shared, UnsharedState):
            # Nobody can know what an absent site has stored on its own disk while it was cut off.
            here = [f"checkpoints-{member.island}" for member in shared.session.view.members]
            stored = [round_ for at in ("checkpoints", *here) for round_ in self.stored(at)]
            stored += [round_ for round_ in self.stored() if round_ <= self._reported]
            newest = max([0, *stored, *self._rounds.values()])
            text = f"{shared.session.island} goes on from round {shared.round} of {newest}"
            self._require(shared.round >= newest, "nothing undone", text)

    def _check_entry(self, rounds, *, has_come_back: bool) -> None:
        session = rounds.session
        if not rounds.has_share:
            is_said = any(one.startswith("shared state: ") for one in self._said)
            self._require(is_said, "true reports", f"{session.island} has reported no fetch")
        self._say(session.island, f"enters at op {rounds.op_number}, round {rounds.round}")
        self._first_round[session.island] = rounds.running if rounds.has_share else None
        if rounds.has_share:  # The job begins again, and islands restore their own checkpoints.
            if not rounds.round:
                self._origins.add(self._kept[session.island][1].made_as)
            return
        both = self._entries.setdefault((rounds.shared.lineage, rounds.op_number), {})
        both[has_come_back] = fields_of(rounds)
        if len(both) == 2:
            back, new = both[True], both[False]
            paths = {
                path: (back.get(path), new.get(path))
                for path in sorted(back | new)
                if back.get(path) != new.get(path)
            }
            self._require(not paths, "as a joiner", f"back and new differ in {paths}")

    def _check_fresh(self, island: str, warning: str) -> None:
        """Objects may be fresh or old only if all that had the job's are dead or cut off."""
        average, round_ = self.average_of(island), re.search(r"round (\d+)", warning)
        self._gave_up[island] = round_ = int(round_[1]) if round_ else self.round
        others = (name for name in self.methods if self._gave_up.get(name) != round_)
        holders = [name for name in others if self.is_in(name) and self._has_the_jobs(name)]
        holders += ["an island that has finished"] * (average.made_as in self._left_behind)
        self._require(not holders, "kept objects", f"{island}: {warning}; {holders} had them")
        is_true = "fresh" not in warning or "average" not in warning or not average.rounds
        self._require(is_true, "no false alarm", f"{island}: {warning}; its average has trained")
        self._origins |= {average.origin} if "fresh" in warning else set()
        self._warned_of.add(round_)

    def _has_the_jobs(self, island: str) -> bool:
        is_loaded = not self.methods[island].rounds.server.kept.kept_sync.is_missing
        return is_loaded and self.average_of(island).origin in self._origins

    def _check_origin(self, island: str) -> None:
        average = self.average_of(island)
        if not self.methods[island].running:
            self._origins.add(average.origin)
        text = f"{island} has a fresh average, without a warning"
        self._require(average.origin in self._origins, "kept objects", text)
        text = f"{island} has a small object that no member has had"
        self._require(self.tags[island].origin in self._origins, "kept objects", text)

    def before_step(self, island: str) -> None:
        rounds, (schedule, average) = self.methods[island].rounds, self._kept[island]
        self._check_origin(island)
        self.conduct[island].before_step()
        group = rounds.script.inner.given.param_groups[0]
        is_due = math.isclose(group["lr"], group["initial_lr"] * DECAY**schedule.last_epoch)
        is_due |= group["lr"] == self._own_lr[island]
        self._require(is_due, "kept objects", f"{island}'s learning rate is not its schedule's")
        is_first = self._first_round.pop(island, -1) in (None, rounds.running)
        self._trained[rounds.running].add(island)
        if rounds.schedule.counts_partial_rounds or not rounds.has_ledger:
            return  # These islands only estimate the job's steps.
        counts, steps = (
            (schedule.last_epoch, int(average.steps[0])),
            rounds.controller.position.steps,
        )
        others = {name for name in self.methods if name != island and self._has_the_jobs(name)}
        have_trained = others and others <= self._trained[rounds.running - 1]
        if is_first and have_trained and rounds.running not in self._warned_of:
            text = f"{island} trains round {rounds.running} with an average of {average.rounds}"
            self._require(average.rounds >= rounds.running, "kept objects", text)
        # After a short share, a joiner's own count lags behind the objects that it has copied.
        in_round, running = rounds.tally.steps_in_round, rounds.running
        self._first_steps[running] = max(self._first_steps[running], steps - in_round)
        most = self._first_steps[running] + in_round
        text = f"{island}'s schedule and average are at steps {counts}, and the job at {steps}"
        self._require(max(counts) <= most, "kept objects", text)


def fields_of(rounds) -> dict[str, object]:
    """Returns every plain value and tensor that the engine's `PARTS` hold, by its path."""
    of_rounds = (*vars(rounds).values(), *vars(rounds.accounting).values(), rounds.checks.outliers)
    found, visited = {}, {id(one) for one in (rounds, rounds.session, *of_rounds)}

    def visit(path: str, value: object, *, is_part: bool = False) -> None:
        if re.search("|".join(OUTLASTS_AN_OUTAGE), path):
            return
        if isinstance(value, torch.Tensor | np.ndarray):
            found[path] = hash(torch.as_tensor(value).detach().clone().numpy().tobytes())
        elif isinstance(value, threading.Event):
            found[path] = value.is_set()
        elif isinstance(value, dict | list | tuple | deque):
            found[path] = len(value)
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                visit(f"{path}[{key}]", item)
        elif isinstance(value, set):
            found[path] = frozenset(value)  # as it is now
        elif isinstance(value, str | bytes | int | float | frozenset | range | None):
            found[path] = value if value == value else "nan"
        elif type(value).__module__.startswith("atoll.") and (is_part or id(value) not in visited):
            visited.add(id(value))
            names = getattr(value, "__dict__", None) or getattr(value, "__slots__", ())
            for name in set(names) - {"__weakref__"}:
                visit(f"{path}.{name}", getattr(value, name, None))

    for name in PARTS:
        visit(name, attrgetter(name)(rounds), is_part=True)
    return found
