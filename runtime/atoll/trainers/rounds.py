"""Runs the plain training loop on behalf of a trainer, for all trainers' callbacks.

The trainer takes its batches from `batches`, which reads `Session.batches`, and calls `step` after
each optimizer step. A trainer that must keep its own loader only calls `step`. Its samples are then
not counted, and the job ends once every trainer has taken the steps that it has planned.

The islands divide the trainer's batch (`atoll.data.division`), so `batches` also says how many
batches make the step that it has begun: `own_step`.

A trainer may take several optimizer steps on one step's batches (`TrainerData.stride`). The method
then sees only the last of them, and everything here still counts the trainer's steps.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from inspect import signature
from typing import TYPE_CHECKING, Any, Literal, cast

import torch.distributed as dist

import atoll
from atoll import errors
from atoll.data import ledger as ledgers
from atoll.data.batches import Limits, StepShape
from atoll.data.samplers import check_length, set_epoch
from atoll.data.shards.source import sources_of
from atoll.data.sites.batches import RoundBegins, Steering
from atoll.data.sites.private import Private, options_of
from atoll.model.libraries.adalora import pruning_of
from atoll.model.libraries.deepspeed.accumulation import accumulate
from atoll.model.objects.stateful import stateful_of
from atoll.restoring.draws import generators
from atoll.restoring.kept import LOADED
from atoll.restoring.schedules import counts_steps, rates_of, schedules_in, set_rates
from atoll.storage.checkpoint.peek import stored_method
from atoll.system.libraries.overrides import Overrides
from atoll.trainers.loaders import TrainerData, TrainerStep, gathered
from atoll.trainers.state import final_model
from atoll.trainers.state.kept_state import KeptState, Part, Values
from atoll.trainers.state.schedules import MovableSchedule, rates_part
from atoll.trainers.thawing import thawed
from atoll.training.job.adoption import adopt

if TYPE_CHECKING:
    import torch

    from atoll.control.progress.counts import Counted
    from atoll.data.sites.roster import Kind
    from atoll.methods.method import Method
    from atoll.session import Session

logger = logging.getLogger(__name__)

_END = RoundBegins(-1)
_ENDLESS = 1 << 20
"""The passes of a job that only `rounds` or early stopping ends."""

Divide = bool | Literal["accumulation"]
_IF_COMPARED = '; if the loss compares the samples of a batch, set divide="accumulation"'

_UNDECLARED = Private(wait_s=60.0)
"""A script that does not know of sites waits only as long as a restart on the spot takes."""


class TrainerRounds:
    """Drives a method from another library's loop: `begin`, then `step` repeatedly, then `end`."""

    def __init__(
        self,
        method: Callable[..., Method] | None,
        *,
        rounds: int | None,
        settings: Mapping[str, object] | None,
        options: Mapping[str, Any],
        private: bool | Private | None = None,
        divide: Divide = True,
    ) -> None:
        """Takes the arguments of a callback. Raises MisuseError if one is invalid."""
        if rounds is not None and rounds < 1:
            raise errors.MisuseError(f"rounds must be at least 1, not {rounds}")
        if divide not in (True, False, "accumulation"):
            raise errors.MisuseError(
                f'divide must be True, False or "accumulation", not {divide!r}'
            )
        self._divide = divide
        if method is None and (rounds is not None or options.keys() - {"project"}):
            of_auto, of_diloco = (signature(one).parameters for one in (atoll.Auto, atoll.DiLoCo))
            method = atoll.Auto if options.keys() & (of_auto.keys() - of_diloco) else atoll.DiLoCo
        self.chooses = method in (None, atoll.Auto)
        """Whether the script leaves it to atoll when to exchange."""
        self._method_class = method
        self._rounds, self._options = rounds, dict(options)
        self.join: Callable[[], Session] = lambda: atoll.join(settings)
        self._private, self._is_declared = options_of(private), private is not None
        self._method: Method | None = None
        self._session: Session | None = None
        self._steering: Steering | None = None
        self._shown = contextlib.ExitStack()
        self._made: dict[object, MovableSchedule] = {}
        self.kept = KeptState()
        """The trainer's own state."""
        self.over = False
        """Whether the job's last round has ended, or this island has decided to leave."""
        self.moves_schedules = True
        """False while the trainer has yet to advance its schedules for the last step."""
        self.epoch = 0
        """The job's pass that the next batch belongs to."""
        self.repeats = self._stride = 1
        """`batches` yields each batch `repeats` times."""
        self.own_step: TrainerStep | None = None
        """How the trainer must take the step of the last batch, if the islands divide the batch."""
        self._overrides = Overrides()
        self._losses: list[torch.Tensor | None] = []  # of the steps that the method has not seen

    @property
    def method(self) -> Method:
        """The running method. Raises MisuseError before training has begun."""
        if self._method is None:
            raise errors.MisuseError("training has not begun: there is no outer method yet")
        return self._method

    @property
    def session(self) -> Session:
        """The job's session. Raises MisuseError outside of training."""
        if self._session is None:
            raise errors.MisuseError("no training is going on: there is no session")
        return self._session

    @property
    def is_training(self) -> bool:
        return self._session is not None

    @property
    def feeds(self) -> bool:
        """Whether the trainer takes its batches from `batches`."""
        return self._steering is not None

    @property
    def divides(self) -> bool:
        """Whether the islands divide the trainer's batch."""
        return self._steering is not None and self._steering.divides

    @property
    def stride(self) -> int:
        return self._stride

    @property
    def step_shape(self) -> StepShape:
        """The island's part of the job's step that the last batch belongs to."""
        return self._steering.step if self._steering else StepShape()

    @property
    def batch_scale(self) -> float:
        """About how many times as many samples as this island the job has in that step."""
        division, own = self.method.rounds.controller.division, self.step_shape.samples
        islands = self.method.rounds.controller.islands
        return division.size / own if division and own and islands > 1 else max(1, islands)

    @property
    def is_between_steps(self) -> bool:
        """Whether the trainer has used up the batches that it has got."""
        return not self._losses

    @property
    def is_behind(self) -> bool:
        """Whether the trainer has yet to get the job's state, and so must decide nothing."""
        return self.kept.is_pending or self._awaits_state

    @property
    def _awaits_state(self) -> bool:
        rounds = self.method.rounds
        sync = rounds.server.kept_sync if self.kept.parts and self.feeds else None
        return sync is not None and sync.is_missing and not rounds.has_share

    @property
    def has_left_in_round(self) -> bool:
        """Whether this island has left with steps that the shared model lacks. A checkpoint of the
        trainer's would then pair that model with a later optimizer."""
        rounds = self.method.rounds
        return rounds.session.wind_down.has_halted and rounds.tally.steps_in_round > 0

    @property
    def can_compare(self) -> bool:
        """Whether the islands end together, and can compare their best models."""
        return self._has_one_model and not self.session.leaving

    # --- the start --------------------------------------------------------------------------------

    def note_schedules(self, schedules: Iterable[object]) -> None:
        """Records schedules as the script made them. Call it before a checkpoint is loaded, whose
        schedules may be of a shorter run, or of steps that a rollback has undone."""
        self._made = {
            one: self._made.get(one) or MovableSchedule(one)
            for one in filter(counts_steps, schedules)
        }

    def begin(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        steps: float,
        data: TrainerData | str = "",
        epochs: float | None = None,
        max_steps: int | None = None,
        resumed: Mapping[str, Any] | None = None,
        schedules: Collection[object] = (),
        keep: Mapping[str, object] | None = None,
        state: KeptState | None = None,
        in_use: Callable[[], Collection[object]] | None = None,
        may_train: Collection[torch.Tensor] = (),
        counted: Callable[[], Counted | None] | None = None,
    ) -> None:
        """Joins the job and loads its parameters into the model.

        Args:
            steps: The optimizer steps that the trainer plans for itself alone; infinity or less
                than 1 if it cannot know. They are the job's length unless `epochs` is given.
            data: The trainer's data, or the reason why it keeps its own loader.
            epochs: The job's length in passes.
            max_steps: Ends a job of `epochs` early.
            resumed: The result of `state` in the trainer's checkpoint, or `{"position": its step}`.
            schedules: The trainer's schedules. Joiners copy those that follow a metric. The others
                are put back to their start for `catch_up` or `move`, unless `keep=` names them.
            keep: Further state of the trainer, which is added to the script's `keep=`.
            state: The trainer's counters and callbacks, for `restore`.
            in_use: Returns the schedules of the moment, if a callback may replace them.
            may_train: The parameters that are exchanged although they may be frozen now.
            counted: Returns what the trainer has counted in the running round.

        Raises:
            MisuseError: The job would have no end. Errors of `atoll.join` and the method propagate.
        """
        self.over, self.epoch, self._steering, self.own_step = False, 0, None, None
        self._committed_at, self._losses, self._is_cut_short = -1, [], False
        self.repeats, self._stride, self._steps_before, self._rounds_ended = 1, 1, 0, 0
        self._schedules: list[tuple[MovableSchedule, int]] = []
        self._planned = int(steps) if 1 <= steps < math.inf else 0
        self.job_steps = self._planned
        """The job's length with the islands that it began with; 0 if unknown."""
        options = dict(self._options)
        kept = [one for one in schedules if hasattr(one, "patience")]
        given = dict(options.get("keep") or {})
        own = {id(getattr(one, "scheduler", one)) for one in given.values()}
        plateaus = {f"schedule {at}": one for at, one in enumerate(kept) if id(one) not in own}
        self.kept = state or KeptState()
        self.kept.is_declared_private = self._private is not None
        more = {name: one for name, one in (keep or {}).items() if id(one) not in own}
        if more := plateaus | more | self.kept.keep:
            options["keep"] = more | given
        if resumed:
            loaded = (*self.kept.keep, *plateaus) if self.kept.is_stored else ()
            options.setdefault("resume_from", {**resumed, LOADED: loaded})
        named = schedules_in(options.get("keep") or {})
        self.note_schedules(one for one in schedules if one not in named)
        self._session = session = self.join()
        try:
            session.script.note_method(is_trainers=True)
            kind = self._method_class or _default_method(session)
            stored = (resumed or {}).get("frozen")
            with thawed(model, may_train, lambda: stored or session.job_values().get("frozen", ())):
                weights, optimizer = adopt(model, optimizer)
                weights.leave_schedule()
                self._engine = weights.engine
                if weights.can_project and "project" not in options:
                    options |= self._pruning(model)
                self._method = kind(session, model, optimizer, **options)
            self._method._counted = counted or (lambda: None)
            self._rewind_schedules(optimizer, follows_metric=bool(kept))
            self.kept.attach(self._method)
            if self.kept.parts:
                rates = rates_part(self._method, in_use or (lambda: schedules), self._planned)
                self.kept.parts |= {"rates": rates, "draws": Part(self._draws, self._load_draws)}
            data = self._why_not_fed(data) or data
            if isinstance(data, str):
                self._begin_unfed(data)
            else:
                self._begin_fed(data, epochs, max_steps)
                self._session.draws.leave(f"pass {self.epoch}")
        except BaseException as error:
            self.end(model, error)
            raise

    def _pruning(self, model: torch.nn.Module) -> dict[str, Any]:
        """Returns the method's arguments for a model that the script prunes while it trains."""
        if (pruning := pruning_of(model, self._overrides)) is None:
            return {}
        if self.kept.parts:
            self.kept.parts["AdaLoRA"] = Part(lambda: {"is_final": pruning.is_final}, pruning.load)
        return {"project": pruning.project}

    def _rewind_schedules(self, optimizer: torch.optim.Optimizer, *, follows_metric: bool) -> None:
        """Most schedules compute a rate from the one before, and would lower a restored rate a
        second time. Rates that a metric has lowered cannot be computed again, so they stay."""
        self._follows_metric = follows_metric
        restored = rates_of(optimizer) if follows_metric else None
        for schedule in self._made.values():
            schedule.rewind()
        self._restored_rates = restored if restored and restored != rates_of(optimizer) else None
        self._put_back_rates()

    def _put_back_rates(self) -> None:
        if self._restored_rates:
            set_rates(self.method.inner, self._restored_rates)

    def _why_not_fed(self, data: TrainerData | str) -> str:
        rounds = self.method.rounds
        if not rounds.has_ledger:
            return f"the islands of this {type(self.method).__name__} job keep no common ledger"
        is_stream = not isinstance(data, str) and sources_of(data.dataset) is not None
        if is_stream and dist.is_initialized() and dist.get_world_size() != self.session.shards:
            return "these processes read a stream, and `atoll run` has not started them"
        return rounds.exchange.why_no_stream if is_stream else ""

    def _begin_fed(self, data: TrainerData, epochs: float | None, max_steps: int | None) -> None:
        method, session = self.method, self.session
        if data.released and method.rounds.shared.stream.is_released:
            data = replace(data.released(), repeats=data.repeats, stride=data.stride)
        if divides := self._divides():
            data = self._for_division(data)
        kind: Kind = "private" if self._private else "shared" if self._is_declared else "either"
        if kind == "either" and sources_of(data.dataset) and not data.content:
            kind = "private"
            logger.warning(
                "the loader gives other batches each time it is read, so islands cannot divide it, "
                "and each reads all of its own; seed it by the epoch if all have the same data"
            )
        self._steering = Steering(
            kind=kind,
            options=self._private or _UNDECLARED,
            content=data.content,
            length=data.length,
            marks_rounds=True,
            divides=divides,
            cut=data.cut,
        )
        roster = method.ledger.roster
        self.repeats, self._stride = data.repeats, data.stride
        method.rounds.checks.outliers.set_stride(data.stride)
        self._steps_before = before = roster.steps_before if roster else method.progress.steps
        if self._planned and before:
            epochs = None  # Nobody knows which samples those steps have used.
        is_cut = roster and not any(one.data.plan.group for one in roster.sites)
        if data.ungrouped and is_cut and (divides or data.repeats == data.stride == 1):
            data = replace(data, dataset=data.ungrouped)
        self._data, self._epochs = data, epochs
        self._length = len(data.dataset) if data.dataset is data.source else None
        self._max_steps = max_steps if epochs else self._planned or None

        def read(samples: int | None) -> None:
            most = self._max_steps
            steps = most and min(most, before + math.ceil(max(0, most - before) / self._stride))
            self._batches = session.batches(
                data.dataset,
                rounds=self._rounds,
                epochs=math.ceil(epochs) if epochs else None if self._max_steps else _ENDLESS,
                steps=steps,
                samples=samples,
                private=cast("Private", self._steering),
                **data.arguments,
            )
            self._draw()

        read(None)
        roster = method.ledger.roster
        self._whole_steps = 0
        if epochs and roster is not None:
            self.job_steps = math.ceil(epochs * roster.pass_steps) * self._stride
            own = roster.sites[0].data.plan  # Only now are the other sites' lengths known.
            is_alike = divides and roster.pass_steps == own.steps_in(own.samples)
            # Trainers round each pass in their own ways. A larger gap comes from another batch.
            is_alike &= abs(self._planned - self.job_steps) <= (epochs + 1) * self._stride
            most = math.ceil(epochs) * roster.pass_steps * self._stride
            if divides and not (max_steps or self._rounds):
                self._whole_steps = math.ceil(epochs) * own.steps_in(own.samples)
            if is_alike and 0 < self._planned < most:  # The trainer would end within a pass.
                self._max_steps = self.job_steps = min(self._planned, max_steps or most)
                if not self.over:
                    read(None)
            elif epochs % 1 and not self.over:
                read(math.ceil(epochs * roster.samples) or None)

    def _divides(self) -> bool:
        """A job that has begun keeps its way."""
        rounds = self.method.rounds
        if (roster := self.method.ledger.roster) is None:
            is_new = rounds.round <= rounds.controller.progress_state.earlier.rounds
            return bool(self._divide) and is_new and not self.method.rounds_feed.why_undivided
        return bool(roster.sites[0].data.plan.grain)

    def _for_division(self, data: TrainerData) -> TrainerData:
        if self._divide == "accumulation":
            data = data.limited(why_whole='of divide="accumulation"')
        data = data.in_rows or data
        if not data.cut.why_whole and data.ungrouped:
            data = replace(data, dataset=data.ungrouped)
        advice = _IF_COMPARED if data.shaped is None else ""
        return replace(data, cut=replace(data.cut, advice=advice))

    def _begin_unfed(self, why: str) -> None:
        if not (self._planned or self._rounds):
            raise errors.MisuseError(
                "the length of the run is unknown; set the trainer's number of steps, or pass "
                "rounds="
            )
        if self._private is not None and self._private.weight is not None:
            raise errors.MisuseError(
                "Private(weight=) cannot be used, because "
                f"{why or 'the trainer keeps its loader'}; leave the weight out"
            )
        if why and not self.session.training.is_over:
            logger.warning(
                "%s, so samples are not counted: each island runs all %s steps on its own loader "
                "and then waits for the others, a restarted one begins its data anew, and islands "
                "with one unshuffled data set or stream train on the same samples",
                why,
                self._planned or "its",
            )
        self._epochs, self._max_steps = None, self._planned or None
        self.session.wind_down.ends_loop = True
        self.session.announce(Limits(rounds=self._rounds, steps=self._max_steps))
        self.session.draws.enter()
        if self.session.training.is_over:
            self._finish()
        else:
            self._round_ended()

    def seed(self, base: int) -> int:
        """Derives a seed for a trainer's own loader, which differs by island and by first round."""
        text = f"{base} {self.session.island} {self.method.round}"
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4], "little")

    # --- the trainer's state ----------------------------------------------------------------------

    def restore(self) -> bool:
        """Loads the job's state into the trainer if a new one has come, and returns whether."""
        self.kept.begin()
        if self.over and self._awaits_state:  # The job has ended before this island's first step.
            self.method.rounds.server.kept_sync.seed(None)
            self.kept.forget_unless_agreed()
        return not self._awaits_state and self.kept.restore()

    def still_stops(self) -> bool:
        """Returns whether a callback's request to stop holds for the restored trainer. It does not
        in a job that was started again by hand, as after a limit on its time."""
        if self.session.settings.restart or not self.kept.is_own:
            return True
        self.kept.warn(
            f"a callback had stopped the training at step {self.steps_done}; it goes on, because "
            "the job was started again"
        )
        return False

    def _draws(self) -> Values:
        """An evaluation draws too, so a checkpoint from the middle of one has later numbers."""
        if self.session.training.shares_process:
            return {}
        with self.session.draws.own():
            return {"states": [stateful_of("draws", one).state() for one in generators()]}

    def _load_draws(self, values: Values) -> None:
        if self.kept.is_own and not self.method.steps_taken:
            self.session.draws.enter()
            for one, state in zip(generators(), values.get("states", ()), strict=False):
                stateful_of("draws", one).load(state, None)

    # --- the job's clock --------------------------------------------------------------------------

    def catch_up(self, schedule: object, *, length: int = 0, rate: float = 1) -> None:
        """Keeps a schedule at the job's progress from now on.

        It was made for `length` optimizer steps, by default the trainer's planned ones, and takes
        `rate` steps for each.
        """
        if counts_steps(schedule):
            self._schedules.append((self._movable(schedule, rate), length or self._planned))
            self.look()
            self._put_back_rates()

    def move(self, schedule: object, step: int, *, rate: float = 1) -> None:
        """Moves a schedule once, as `catch_up` would. The trainer advances it from there."""
        if counts_steps(schedule):
            self._movable(schedule, rate).move_to(step)
            self._put_back_rates()

    def move_anew(self) -> None:
        """Computes the schedules' rates from their start, after another island's were loaded. Most
        would carry the difference along. Rates that a metric has lowered stay."""
        for schedule, _ in () if self._follows_metric else self._schedules:
            schedule.rewind()
        self.look()

    def _movable(self, schedule: object, rate: float) -> MovableSchedule:
        movable = self._made.get(schedule) or MovableSchedule(schedule)
        movable.rate = rate
        loop = self.method.rounds.script.loop
        loop.following.leave_alone(schedule)
        loop.state.is_moved = True
        return movable

    def look(self) -> None:
        """Updates `steps_done`, `total_steps` and the schedules."""
        position = self.method.rounds.controller.position
        self.samples_done = position.samples
        self.steps_done = steps = self._in_trainers_steps(position.steps) + len(self._losses)
        """The job's steps. They are fewer than `total_steps` until it is over."""
        total = self._in_trainers_steps(round(position.total_steps or 0)) or self.job_steps
        if self._max_steps and (self._stride > 1 or not self.over):
            self.steps_done = min(steps, self._max_steps - (not self.over))
            total = min(total, self._max_steps)
        total = max(total, self.steps_done + 1)
        self.total_steps = self.steps_done if self.over and not self.session.leaving else total
        for schedule, length in self._schedules if self.moves_schedules else ():
            step = self.steps_done
            if self._epochs and length and position.samples and not self._rounds:
                # The position is rounded down to whole samples.
                fraction = position.fraction * (1 + 0.99 / self._stride / position.samples)
                fraction += len(self._losses) / total
                step = min(int(fraction * length), length - (not self.over))
            schedule.move_to(step)

    def _in_trainers_steps(self, steps: int) -> int:
        return steps + max(0, steps - self._steps_before) * (self._stride - 1)

    @property
    def steps_committed(self) -> int:
        """The trainer's steps that the shared model has."""
        return self._in_trainers_steps(self.method.progress.steps)

    @property
    def passes(self) -> float:
        """The job's passes so far, with a fraction if the data's length is known."""
        roster = self.method.ledger.roster
        passes = self.samples_done / roster.samples if roster and roster.samples else 0.0
        return min(max(passes, self.epoch), self.epoch + 1)

    @property
    def steps_left_in_pass(self) -> float:
        """An estimate; infinity if the data's length is unknown."""
        ledger = self.method.ledger
        (steps, samples), roster = ledgers.pace(ledger), ledger.roster
        if roster is None or not roster.samples:
            return math.inf
        whole = roster.samples * steps / samples if samples else roster.pass_steps
        whole = roster.samples / ledger.division.size if ledger.division else whole
        return math.ceil(whole * (self.epoch + 1 - self.passes) - 1e-6)

    # --- training ---------------------------------------------------------------------------------

    def batches(
        self, *, tells_data: bool = True, resume: Callable[[], int | None] | None = None
    ) -> Iterator[Any]:
        """Yields this process's remaining batches of the pass `epoch`. Raises MisuseError.

        Args:
            tells_data: Whether the trainer calls `set_epoch` of a data set.
            resume: Does the rest of the step in which a restored state was copied. It returns the
                pass that the trainer was in, or None to end this one.
        """
        epoch, draws, source = self.epoch, self.session.draws, self._data.source
        set_epoch([source] if tells_data else (), epoch)
        if self._length is not None:
            check_length(source, self._length, len(source))
        while True:
            if resume is not None and self.restore():
                draws.enter()
                if (resumed := resume()) is None:
                    break
                epoch = resumed
                set_epoch([source] if tells_data else (), epoch)
                continue  # An outage may have brought another state meanwhile.
            if (self.over or self.epoch > epoch) and not self._awaits_state:
                break
            with self.kept.safe():
                batch = self._draw()
            steps = self.method.steps_taken
            if self.divides and not (isinstance(batch, RoundBegins) or self.step_shape.index):
                self.own_step = self._data.step_of(self.step_shape)
                self.repeats = self.own_step.repeats
                if self._engine is not None:
                    accumulate(self._engine, self.own_step.accumulate)
            for _ in range(0 if isinstance(batch, RoundBegins) else self.repeats):
                yield batch
                if self._stride > 1 and self.method.steps_taken != steps and self._is_cut_short:
                    break
        draws.leave(f"pass {self.epoch}")  # A hook may now draw the next pass's data.

    def step(self, loss: torch.Tensor | None) -> bool:
        """Counts an optimizer step with its scalar loss. Returns whether to continue training.

        Raises the same errors as `Method.step`.
        """
        if self.is_training and self.session.script.undo_repeated():
            return True
        if self.over:  # the trainer has ignored the request to stop
            return False
        self._losses.append(loss)
        if len(self._losses) < self._stride and self.steps_done + 1 != self._max_steps:
            self.look()
        else:
            self._step_method()
        return not self.over

    def _step_method(self) -> None:
        rounds, losses = self.method.rounds, [one for one in self._losses if one is not None]
        turn, self._is_cut_short, self._losses = rounds.turn, len(self._losses) < self._stride, []
        with self.kept.safe():
            self.method.step(sum(losses[1:], losses[0]) / len(losses) if losses else None)
            has_halted = self.session.wind_down.has_halted
            if has_halted and not self.session.script.is_before_tail:
                self._finish()
            elif has_halted or rounds.turn == turn:  # A script's loop ends with its next batch.
                self.look()
            else:
                self._round_ended()

    def commit(self) -> None:
        """Ends the round early, so that the job's model has all steps so far. It does nothing in a
        job whose length is given in rounds, or whose islands have no common model."""
        is_new = self._committed_at != self.method.steps_taken and self.is_between_steps
        if self._has_one_model and is_new and not (self.over or self._rounds):
            self.kept.mark()
            with self._unless_halted():
                self._end_round()
                if not self.over:
                    with self.session.draws.own():  # A checkpoint may take the generators.
                        cast("Any", self.method).wait_for_ops()
                    self.look()
            self._committed_at = self.method.steps_taken

    @contextlib.contextmanager
    def _unless_halted(self) -> Iterator[None]:
        """Encloses a wait for other islands, which ends training if this one must leave."""
        with self.session.wind_down.catching():
            yield
        if self.session.wind_down.has_halted and not self.over:
            self._finish()

    @property
    def _has_one_model(self) -> bool:
        return self.method.rounds.has_ledger

    @contextlib.contextmanager
    def paused(self, what: str) -> Iterator[None]:
        """Surrounds an evaluation or a save. After `commit` the model is the job's meanwhile."""
        rounds = self.method.rounds
        is_between = not self.over and self._committed_at == rounds.tally.steps
        with self.session.working(what), contextlib.ExitStack() as stack:
            rounds.script.room.before_evaluation()
            if is_between and rounds.schedule.overlaps:
                stack.enter_context(self.method.shared_weights())
            yield

    def state(self, *, tensors: bool) -> dict[str, Any]:
        """Returns what a trainer's checkpoint needs for `begin(resumed=...)`. Without `tensors` it
        is JSON that fits all processes, and lacks the outer momentum."""
        if tensors:
            return self.method.state_dict()
        return {"position": self.method.rounds.shared.position()}

    def report_validation(self, loss: float) -> None:
        """Reports a validation loss from rank 0 only, since all models are equal after a round."""
        if self.session.rank == 0:
            self.session.report(validation_loss=loss)

    def _draw(self) -> Any:
        item = next(self._batches, _END)
        self._is_in_round = not isinstance(item, RoundBegins)
        if item is _END:
            self.epoch = max(self.epoch, self.method.ledger.epoch)
            self._finish()
        elif not self._is_in_round:
            self.epoch = max(self.epoch, item.epoch)
            self.look()
        return item

    def _end_round(self) -> None:
        if self._is_in_round if self.feeds else self.method.rounds.tally.steps_in_round:
            cast("Any", self.method).end_round()
            self._round_ended()

    def _compare_ends(self) -> None:
        """Warns if the oldest island plans another number of steps. Its plan is known once a round
        that this island has trained in is closed."""
        self._rounds_ended += 1
        own = self.session.progress.limits.steps
        first = self.method.rounds.controller.progress_state.goal.steps
        if self._rounds_ended >= 3 and self._whole_steps:
            self._end_with_oldest(first if 0 < first < self._whole_steps else None)
        elif self._rounds_ended == 3 and own and first and own != first and not self._rounds:
            logger.warning(
                "this island ends after %d steps of the job and the oldest after %d, so they will "
                "end with different models; give all the same max_steps, and as many optimizer "
                "steps for each generation",
                *(own, first),
            )

    def _end_with_oldest(self, steps: int | None) -> None:
        """Ends a run of epochs after so many steps, or else with its samples. This island's trainer
        may have planned otherwise, since it knows only its own processes and data."""
        limits = self.session.progress.limits
        goal = self.method.rounds.controller.progress_state.goal
        if steps != limits.steps:
            samples = None if steps or self._epochs == limits.epochs else goal.samples or None
            self.session.announce(replace(limits, steps=steps, samples=samples))
            self._max_steps = steps and steps * self._stride

    def _round_ended(self) -> None:
        if self.feeds:
            self._compare_ends()
            self._is_in_round = False
            self.look()
            # A draw may store the job, which must wait for the end of a script's loop body. Only
            # the job's end cannot wait, because many scripts leave their loop there.
            if not self.session.script.is_before_tail or self.steps_done + 1 >= self.total_steps:
                self._draw()  # It gives no batch yet.
            return
        method: Any = self.method
        with self._unless_halted():
            if method.running >= (self._rounds or math.inf) or method.has_reached_limit():
                self._finish_with_others()
            else:
                method.begin_share(method.sync_every)
                self.look()

    # --- the end ----------------------------------------------------------------------------------

    def stop(self) -> None:
        """Ends the job early on all islands, and waits for their last round. Idempotent.

        Trainers that keep their loaders are not stopped, but awaited.
        """
        if self._steering is not None:
            self._steering.stops = True
        if self._losses and not self.over:
            self._step_method()
        with self._unless_halted():
            if not self.over:
                self.kept.mark()
                self._end_round()
            while self.feeds and not self.over:
                self._draw()
            if not self.over:
                self._finish_with_others()

    def _finish_with_others(self) -> None:
        """Sits out rounds until the longest loader has ended, or no island has trained in one."""
        method, before = cast("Any", self.method), -1
        while self._has_one_model and method.running < (self._rounds or math.inf):
            method.wait_for_ops()
            controller, steps = method.rounds.controller, method.progress.steps
            is_last = controller.islands <= 1 or 0 < controller.longest_run <= steps
            if is_last or before == steps or any(gathered(self.session.leaving)):
                break
            before = steps
            method.end_round()
        self._finish()

    def _finish(self) -> None:
        self.over = True
        self.method.finish()
        self.look()
        self._shown.enter_context(self.method.shared_weights())

    def copy_of(self, model: torch.nn.Module) -> final_model.Copy:
        """Copies all that the job trains, whether or not it is frozen now."""
        return final_model.copy_of(model, self.method.rounds.shared.layout.trained)

    def end(
        self,
        model: torch.nn.Module,
        error: BaseException | None = None,
        *,
        keeps_model: bool = False,
        loss: float | None = None,
    ) -> float:
        """Leaves the job. Idempotent.

        Unless there was an `error`, the model ends with the shared parameters and buffers, or with
        its current ones if `keeps_model` is set. If all islands give their model's `loss`, all end
        with the model that has the lowest. Returns that loss, or infinity.
        """
        if self._session is None:
            return math.inf
        session, final = self._session, {}
        try:
            with self._shown:
                if error is None:
                    final = self.copy_of(model) if keeps_model else {}
                    self.stop()
            if error is None and not keeps_model:
                with self.method.shared_weights():
                    final = self.copy_of(model)
            if final and loss is not None and self.can_compare:
                final, loss = final_model.best_of_islands(session, final, loss)
        except BaseException as failure:
            error = failure
            raise
        finally:
            self._session = None
            self._overrides.close()
            session.__exit__(None if error is None else type(error), error, None)
        # Write only now, so that the last checkpoint holds the island's state as it was trained.
        if final:
            final_model.write(final)
            self.method.rounds.script.copies.after_write()
        return math.inf if loss is None else loss


def _default_method(session: Session) -> Callable[..., Method]:
    """Returns Auto, unless the job was stored with DiLoCo, which was once the default."""
    is_stored = stored_method(session.settings.checkpoint_url) == "DiLoCo"
    return atoll.DiLoCo if any(gathered(is_stored)) else atoll.Auto
