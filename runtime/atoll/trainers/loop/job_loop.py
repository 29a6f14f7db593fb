"""The job loop: it gives a trainer its batches, takes its steps, and ends the job.

    loop.begin(training)
    for record in loop.records(epoch):    # for each epoch
        ...                               # train on a Batch, or do the rest of a Restored step
        loop.step(loss)                   # after each optimizer step
    loop.end(model)

`now` is the only clock. A trainer that must keep its own loader only calls `step`. Its samples are
then not counted, and the job ends once every trainer has taken the steps that it has planned.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import atoll
from atoll.data import ledger as ledgers
from atoll.data.batches import Limits
from atoll.data.generators import Saved
from atoll.data.records import Drawn, RoundBegins
from atoll.data.shards.source import sources_of
from atoll.data.shuffle import DrawnSeed
from atoll.data.sites.private import options_of
from atoll.errors import MisuseError
from atoll.model.libraries.deepspeed.accumulation import accumulate
from atoll.restoring.draws import generators
from atoll.restoring.kept import LOOP
from atoll.system.libraries.overrides import Overrides
from atoll.trainers.loaders import TrainerData, reseed
from atoll.trainers.loop import count as counts
from atoll.trainers.loop import joining
from atoll.trainers.loop.count import Count, Ended, Event, Placed, Stepped
from atoll.trainers.loop.engine import Engine
from atoll.trainers.loop.feeding import Feeding
from atoll.trainers.loop.records import (
    Batch,
    EpochEnded,
    Position,
    Record,
    Restored,
    Round,
    Step,
    Stopped,
)
from atoll.trainers.loop.schedules import Schedules
from atoll.trainers.state import final_model
from atoll.trainers.state.kept_state import KeptState, Part, Values, draws_part

if TYPE_CHECKING:
    import torch

    from atoll.control.progress.counts import Counts
    from atoll.methods.method import Method
    from atoll.session import Session
    from atoll.trainers.loop.joining import Choice, Training

_SHUFFLE = f"the shuffle of {LOOP}"
"""Messages leave out a kept object with such a name."""


class JobLoop:
    """Serves one training after another."""

    def __init__(self, choice: Choice) -> None:
        self.choice = choice
        self.chooses = choice.kind in (None, atoll.Auto)
        """Whether the script leaves it to atoll when to exchange."""
        self.kept, self.schedules = KeptState(), Schedules()
        self.phase = "between"
        """Where the trainer is in its step. It is "step" in `step`; an adapter names the rest."""
        self.last_step = Step()
        """That of the last batch."""
        self._session: Session | None = None
        self._engine: Engine | None = None
        self._feeding: Feeding | None = None
        self._count, self._closing = Count(), Overrides()
        self._shown = contextlib.ExitStack()

    def __reduce__(self) -> tuple[Any, ...]:
        """Libraries copy their callbacks. A copy has no training."""
        return JobLoop, (self.choice,)

    def join(self) -> Session:
        return atoll.join(self.choice.settings)

    # --- what it knows ----------------------------------------------------------------------------

    @property
    def engine(self) -> Engine:
        """Raises MisuseError before training has begun."""
        if self._engine is None:
            raise MisuseError("training has not begun: there is no outer method yet")
        return self._engine

    @property
    def method(self) -> Method:
        """The running method. Raises MisuseError before training has begun."""
        method: Method = self.engine.method
        return method

    @property
    def session(self) -> Session:
        """The job's session. Raises MisuseError outside of training."""
        if self._session is None:
            raise MisuseError("no training is going on: there is no session")
        return self._session

    @property
    def now(self) -> Position:
        return counts.position(self._count, self.engine.job(self._count.epoch))

    @property
    def steps_done(self) -> int:
        return self.now.steps

    @property
    def total_steps(self) -> int:
        return self.now.total_steps

    @property
    def epoch(self) -> int:
        return self._count.epoch

    @property
    def over(self) -> bool:
        return self._count.is_over

    @property
    def count(self) -> Count:
        return self._count

    @property
    def round(self) -> Round:
        return self.engine.round

    @property
    def job_counts(self) -> Counts:
        """What the islands' trainers have counted, up to the last closed round."""
        return self.engine.progress.counts

    @property
    def steps_committed(self) -> int:
        """The trainer's steps that the shared model has."""
        return self._count.in_trainers_steps(self.engine.progress.done.steps)

    @property
    def stream_mark(self) -> int | None:
        """The batch of this island's stream, of one shard, before which the job has used all."""
        return self.engine.stream_mark()

    @property
    def is_training(self) -> bool:
        return self._session is not None

    @property
    def feeds(self) -> bool:
        """Whether the trainer takes its batches from `records`."""
        return self._feeding is not None

    @property
    def divides(self) -> bool:
        """Whether the islands divide the trainer's batch."""
        return self._feeding is not None and self._feeding.steering.divides

    @property
    def is_stream(self) -> bool:
        return self._feeding is not None and sources_of(self._feeding.data.dataset) is not None

    @property
    def is_between_steps(self) -> bool:
        """Whether the trainer has used up the batches that it has got."""
        return not self._count.open_steps

    @property
    def is_behind(self) -> bool:
        """Whether the trainer has yet to get the job's state, and so must decide nothing."""
        return self.kept.is_pending or self._awaits_state

    @property
    def _awaits_state(self) -> bool:
        return bool(self.kept.parts and self._feeding) and self.engine.lacks_kept

    @property
    def has_left_in_round(self) -> bool:
        """Whether this island has left with steps that the shared model lacks. A checkpoint of the
        trainer's would then pair that model with a later optimizer."""
        return self.engine.session.wind_down.has_halted and self.engine.steps_in_round > 0

    @property
    def can_compare(self) -> bool:
        """Whether the islands end together, and can compare their best models."""
        return self.engine.has_one_model and not self.session.leaving

    def _note(self, event: Event) -> None:
        self._count = counts.after(self._count, event, self.engine.job(self._count.epoch))

    # --- the start --------------------------------------------------------------------------------

    def begin(self, training: Training) -> None:
        """Joins the job and loads its parameters into the model.

        Raises:
            MisuseError: The job would have no end. Errors of `atoll.join` and the method propagate.
        """
        planned = int(training.steps) if 1 <= training.steps < math.inf else 0
        self._count = Count(planned=planned, job_steps=planned, rounds=self.choice.rounds)
        self._feeding, self.last_step, self.phase, self._epoch = None, Step(), "between", 0
        self._follow_job = training.follow
        self._last_sums: list[float] | None = None
        self._losses: list[torch.Tensor | None] = []  # of the steps that the method has not seen
        self._committed_at, self._entries, self._is_cut_short = -1, -1, False
        self._restored, start = Restored("between", 0, False), training.start
        self.schedules.begin(training.schedules, start.step, start.epoch, planned)
        self._drawn = DrawnSeed(*(start.stored or {}).get("shuffle", ()))
        training = replace(training, keep={_SHUFFLE: self._drawn, **training.keep})
        self._keep(training)
        self._session = session = self.join()
        try:
            plateaus, data = self.schedules.plateaus, training.data
            method, self._deepspeed = joining.make_method(
                session, self.choice, training, plateaus, self._closing
            )
            stride = 1 if isinstance(data, str) else data.stride
            engine = self._engine = Engine(method, training.counted, stride)
            engine.declare([own.schedule for own in self.schedules.counting], training.wrappers)
            self._attach_kept()
            is_by_hand = start.stored and not session.settings.restart
            self._resumed_at = start.step if is_by_hand else -1
            if isinstance(data := joining.why_not_fed(engine, data, session.shards) or data, str):
                self._begin_unfed(data)
            else:
                self._begin_fed(training, data)
            self._leave_to_trainer()
        except BaseException as error:
            self.end(training.model, error)
            raise

    def _keep(self, training: Training) -> None:
        self.kept = kept = training.kept
        kept.is_declared_private = options_of(self.choice.private) is not None
        if (place := training.place) is not None:
            part = Part(lambda: self._read_place(place), lambda own: self._load_place(place, own))
            kept.parts = {"loop": part, **kept.parts}

    def _attach_kept(self) -> None:
        kept, engine = self.kept, self.engine
        kept.attach(engine)

        def load_rates(values: Values) -> None:
            self.schedules.enter(self.now, self._epoch, values["place"][2:], values.get("due"))
            if not engine.is_script_changed:
                self.schedules.load(values, engine.method.inner)

        if kept.parts:
            advice = "make the same schedules on all islands"
            rates = Part(lambda: self.schedules.read(engine.method.inner), load_rates, advice)
            kept.parts |= {"rates": rates, "draws": draws_part(kept, engine)}

    def _begin_fed(self, training: Training, data: TrainerData) -> None:
        engine, session, count = self.engine, self.session, self._count
        data, steering = joining.for_job(engine, self.choice, data, self._drawn)
        feeding = self._feeding = Feeding(session, data, steering)
        if steering.follows_loader:
            session.draws.wait_for_others(lambda: engine.islands == 1)
            if engine.progress.done.steps and not session.draws.switches:
                session.script.load_again(Saved(generators()).restore)
        roster = self.method.ledger.roster
        before = roster.steps_before if roster else engine.progress.done.steps
        # Nobody knows which samples those steps have used.
        is_apart = count.planned and before and not engine.progress.earlier.is_in_ledger
        epochs = None if is_apart else training.epochs
        max_steps = training.max_steps if epochs else count.planned or None
        count = replace(count, epochs=epochs, max_steps=max_steps)
        feeding.open(count := replace(count, stride=data.stride, steps_before=before))
        self._count = count
        self._draw()
        if (roster := self.method.ledger.roster) is not None:  # Now all sites' lengths are known.
            own = roster.sites[0].data.plan
            own_steps = own.steps_in(own.samples)
            first = self._count.in_trainers_steps(self._count.epoch * roster.pass_steps)
            self._note(Placed(self._count.epoch, min(first, self.now.steps)))
            if epochs:
                is_recipes = steering.divides and roster.pass_steps == own_steps
                self._count, is_cut = counts.fitted(
                    self._count, roster.pass_steps, is_recipes=is_recipes
                )
                if steering.divides and not (max_steps or count.rounds):
                    feeding.whole_steps = self._count.in_jobs_steps(
                        math.ceil(epochs) * own_steps * data.stride
                    )
                if (is_cut or epochs % 1) and not self._count.is_over:
                    samples = None if is_cut else math.ceil(epochs * roster.samples) or None
                    feeding.open(self._count, samples)
                    self._draw()
        session.draws.leave(f"pass {self._count.epoch}")

    def _begin_unfed(self, why: str) -> None:
        session, planned = self.session, self._count.planned
        joining.check_own_loader(self.choice, planned, why, warns=not session.training.is_over)
        self._count = replace(self._count, max_steps=planned or None)
        session.wind_down.ends_loop = True
        session.announce(Limits(rounds=self.choice.rounds, steps=planned or None))
        if self.engine.is_new:
            session.draws.wait_for_others(lambda: self.engine.islands == 1)
        session.draws.enter()
        if session.training.is_over:
            self._finish()
        else:
            self._round_ended()

    def enter(self, epoch: int) -> None:
        """Puts the schedules at the job's count. Call it once the trainer is in this `epoch`."""
        self._epoch = epoch
        self.schedules.enter(self.now, epoch)

    def seed(self, base: int) -> int:
        """Derives a seed that differs by island and by first round."""
        text = f"{base} {self.session.island} {self.method.round}"
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4], "little")

    def reseed(self, loader: Any, base: int) -> bool:
        """Has a loader that the trainer keeps shuffle in this island's way, and returns whether.
        The only island of a new job shuffles as it does alone."""
        if is_other := self.engine.islands > 1 or not self.engine.is_new:
            reseed(loader, self.seed(base))
        return is_other

    # --- the trainer's state ----------------------------------------------------------------------

    def restore(self) -> Restored | None:
        """Loads the job's state into the trainer, if a new one has come."""
        self._leave_to_trainer()
        self.kept.begin()
        if self._count.is_over and self._awaits_state:  # It has ended before this island's step.
            self.engine.take_known_kept()
            self.kept.forget_unless_agreed()
        return self._restored if not self._awaits_state and self.kept.restore() else None

    def _leave_to_trainer(self) -> None:
        """A trainer that is resumed by hand, at the job's step, goes on as it does alone. The job's
        state would have it repeat the end of that step."""
        is_there = self._resumed_at == self.now.steps and not self.method.steps_taken
        if is_there and self.kept.is_pending:
            self.kept.forget()

    def restore_model(self) -> None:
        """Undoes what a script has done to the model since the method has given it the job's."""
        self.engine.restore_model()

    def _read_place(self, own: Part) -> Values:
        return {
            "count": (self._count.epoch, self._count.first_step, self.last_step.ends_epoch),
            **(values := own.read()),
            "place": (self.phase, *values["place"]),
            "stops": bool(values["stops"]) and not self._count.is_over,
        }

    def _load_place(self, own: Part, values: Values) -> None:
        """A stop does not hold in a job that was started again by hand, as after a time limit."""
        (self.phase, self._epoch, _), stops = values["place"], values["stops"]
        if "count" in values:  # since 0.8
            epoch, first_step, ends_epoch = values["count"]
            self._note(Placed(epoch, first_step))
            self.last_step = Step(ends_epoch=ends_epoch)
        if stops and self.kept.is_own and not self.session.settings.restart:
            stops = False
            self.kept.warn(
                f"a callback had stopped the training at step {self.now.steps}; it goes on, "
                "because the job was started again"
            )
        self._restored = Restored(self.phase, self._epoch, stops)
        own.load(values)

    def state(self, *, tensors: bool) -> dict[str, Any]:
        """Returns what a trainer's checkpoint needs for `Start.stored`. Without `tensors` it is
        JSON that fits all processes, and lacks the outer momentum."""
        state = self.method.state_dict() if tensors else {"position": self.engine.position()}
        return state | {"shuffle": [self._drawn.epoch, self._drawn.seed]}

    # --- training ---------------------------------------------------------------------------------

    def records(self, epoch: int, *, tells_data: bool = True) -> Iterator[Record]:
        """Yields the rest of an epoch, and then EpochEnded or Stopped. The epoch is that of the
        last `Restored`, if there is one. Raises MisuseError.

        Args:
            tells_data: Whether the trainer calls `set_epoch` of a data set.
        """
        feeding = self._feeding
        assert feeding is not None
        feeding.begin_epoch(epoch, tells_data=tells_data)
        while True:
            if restored := self.restore():
                self.session.draws.enter()
                epoch = restored.epoch
                self._look_ahead(epoch)
                yield restored
                feeding.begin_epoch(epoch, tells_data=tells_data)
                continue  # An outage may have brought another state meanwhile.
            self._epoch, self.phase = epoch, "between"
            if not self._awaits_state:
                self._skip_to(epoch)
                if self._count.is_over or self._count.epoch > epoch:
                    break
                self._seed_pass()
            with self.kept.safe():
                drawn = self._draw()
            if drawn is not None:
                yield from self._batches_of(drawn)
        self._between_epochs()
        yield EpochEnded() if self._count.epoch > epoch else Stopped()

    def _seed_pass(self) -> None:
        feeding = self._feeding
        assert feeding is not None
        shuffle, ledger = feeding.steering.shuffle, self.method.ledger
        if shuffle is None or shuffle.seed is not None or feeding.is_in_round:
            return
        is_alone = len({share.peer for share in (*ledger.shares, *ledger.ahead)}) == 1
        is_first = ledgers.at_start(ledger) or self.engine.is_new
        is_first &= self.round.closed == self.round.number and not self.engine.steps_in_round
        if is_alone and is_first and feeding.round.trains and self.session.shards == 1:
            self._drawn.draw(self._count.epoch)

    def _batches_of(self, drawn: Drawn) -> Iterator[Batch]:
        assert self._feeding is not None
        shape, steps = drawn.shape, self.method.steps_taken
        if not shape.index:
            self.last_step = self._feeding.step_of(shape, self.engine.islands)
            if self._deepspeed is not None and self.last_step.batches:
                accumulate(self._deepspeed, self.last_step.batches)
            self.before_step()
        for _ in range(self.last_step.repeats):
            yield Batch(drawn.batch, shape.index, self.last_step)
            if self._count.stride > 1 and self.method.steps_taken != steps and self._is_cut_short:
                break

    def before_step(self) -> None:
        """Moves the schedules. `records` calls it before the first batch of each step."""
        if self._feeding is None:
            self.last_step = Step(scale=self.engine.islands)
        self._follow()

    def _follow(self) -> None:
        # A script's state is loaded at any time between an island's entry and its first step.
        if self._entries != self.session.comeback.count and not self.kept.parts:
            self.schedules.enter(self.now, self._epoch)
        self.schedules.follow(self.now, self.steps_committed)

    def step(self, loss: torch.Tensor | None) -> Position:
        """Counts an optimizer step with its scalar loss. Raises the errors of `Method.step`."""
        is_repeated = self.is_training and self.session.script.undo_repeated()
        if self._count.is_over:  # A trainer may ignore the request to stop. That does not count.
            self._last_sums = None
        elif not is_repeated:
            self.phase, is_last = "step", self.now.steps + 1 == self._count.max_steps
            self._losses.append(loss)
            self._entries = self.session.comeback.count
            self.schedules.stepped()
            if len(self._losses) < self._count.stride and not is_last:
                self._note(Stepped(is_seen=False))
            else:
                self._step_method()
        return self.now

    def _step_method(self) -> None:
        losses, epoch = [loss for loss in self._losses if loss is not None], self._count.epoch
        self._is_cut_short, self._losses = len(self._losses) < self._count.stride, []
        share, script = self.round.share, self.session.script
        self._note(Stepped(is_seen=True))
        with self.kept.safe():
            self.method.step(sum(losses[1:], losses[0]) / len(losses) if losses else None)
            has_halted = self.session.wind_down.has_halted
            if has_halted and not script.is_before_tail:  # Otherwise it ends with its next batch.
                self._finish()
            elif self.round.share != share and not has_halted:
                self._round_ended()
                if not script.is_before_tail:
                    self._look_ahead(epoch)

    def _look_ahead(self, epoch: int) -> None:
        """Finds out whether the last step has ended the epoch, as it was expected to."""
        feeding = self._feeding
        while feeding and self.last_step.ends_epoch and not self._count.is_over:
            if self._count.epoch > epoch or feeding.round.trains or self._awaits_state:
                break
            self._draw()

    def _draw(self) -> Drawn | None:
        assert self._feeding is not None
        if (record := self._feeding.draw()) is None:
            self._finish()
        elif isinstance(record, RoundBegins):
            self._note(record)
            if self._follow_job is not None:
                self._follow_job()
                if not record.trains:  # Two results would otherwise arrive at once.
                    self.engine.method.wait_for_ops()
        return record if isinstance(record, Drawn) else None

    def _round_ended(self) -> None:
        engine, feeding = self.engine, self._feeding
        if feeding is not None:
            goal = engine.progress.goal
            oldest = Limits(steps=goal.steps or None, samples=goal.samples or None)
            self._count = feeding.end_round(self._count, oldest)
            # A draw may store the job, which must wait for the end of a script's loop body. Only
            # the job's end cannot wait, because many scripts leave their loop there.
            now = self.now
            if not self.session.script.is_before_tail or now.steps + 1 >= now.total_steps:
                self._draw()  # It gives no batch yet.
            return
        method, rounds = engine.method, self.choice.rounds
        with self._unless_halted():
            if method.running >= (rounds or math.inf) or method.has_reached_limit():
                engine.finish_with_others(rounds)
                self._finish()
            else:
                method.begin_share(method.sync_every)

    # --- what a trainer does between steps --------------------------------------------------------

    def commit(self, *, even_if_idle: bool = False) -> Position:
        """Ends the round early, so that the job's model has all steps so far. It does nothing in a
        job whose length is given in rounds, or whose islands have no common model. `even_if_idle`
        ends one without steps too, for what the trainer has counted."""
        steps = self.method.steps_taken
        is_new = (self._committed_at != steps or even_if_idle) and not self._losses
        if is_new and self.engine.has_one_model and not (self._count.is_over or self.choice.rounds):
            self.kept.mark()
            with self._unless_halted():
                self._end_round(even_if_idle=even_if_idle)
                if not self._count.is_over:
                    with self.session.draws.own():  # A checkpoint may take the generators.
                        self.engine.method.wait_for_ops()
            self._committed_at = steps
        return self.now

    @contextlib.contextmanager
    def paused(self, what: str) -> Iterator[None]:
        """Surrounds an evaluation or a save. After `commit` the model is the job's meanwhile."""
        is_between = not self._count.is_over and self._committed_at == self.method.steps_taken
        is_between &= self.engine.islands > 1
        with self.session.working(what), self.engine.evaluating(shows_shared=is_between):
            yield

    def shared_weights(self) -> contextlib.AbstractContextManager[None]:
        return self.method.shared_weights()

    def report_validation(self, loss: float) -> None:
        """Reports a validation loss from rank 0 only, since all models are equal after a round."""
        if self.session.rank == 0:
            self.session.report(validation_loss=loss)

    def end_epoch(self, epoch: int) -> None:
        """Has the job leave out what is left of an epoch, and waits until it has. Idempotent."""
        if self._feeding is not None and not self.is_behind:
            self._skip_to(epoch + 1)
            self._between_epochs()

    def _skip_to(self, epoch: int) -> None:
        if self._count.epoch < epoch and not self._count.is_over:
            self.session.ask_job(first_epoch=epoch)
            self._sit_out(lambda: self._count.epoch >= epoch)

    def _between_epochs(self) -> None:
        self._follow()
        self.session.draws.leave(f"pass {self._count.epoch}")  # A hook may draw the next data.

    def accumulate(self, batches: int) -> None:
        """Has the job's steps take so many of the trainer's batches from now on. Idempotent."""
        assert self._feeding is not None
        if batches == self._feeding.data.arguments["accumulate"]:
            return
        self.commit()
        self.session.ask_job(first_epoch=self._count.epoch)
        if not self._count.is_over:
            self._feeding.accumulate(batches)

    def stop(self) -> Position:
        """Ends the job early on all islands, and waits for their last round. Idempotent.

        Trainers that keep their loaders are not stopped, but awaited.
        """
        if self._feeding is not None and not self._count.is_over:
            self.session.ask_job(stops=True)
        self._sit_out(bool)
        with self._unless_halted():
            if not self._count.is_over:
                self.engine.finish_with_others(self.choice.rounds)
                self._finish()
        return self.now

    def _sit_out(self, is_done: Callable[[], bool]) -> None:
        """Ends the running round, and takes part in further ones until the job is over."""
        if self._losses and not self._count.is_over:
            self._step_method()
        with self._unless_halted():
            if not self._count.is_over:
                self.kept.mark()
                self._end_round()
            while self._feeding and not (self._count.is_over or is_done()):
                self._draw()

    def _end_round(self, *, even_if_idle: bool = False) -> None:
        is_open = self._feeding.is_in_round if self._feeding else self.engine.steps_in_round
        if is_open or even_if_idle:
            self.engine.method.end_round()
            self._round_ended()

    @contextlib.contextmanager
    def _unless_halted(self) -> Iterator[None]:
        """Encloses a wait for other islands, which ends training if this one must leave."""
        with self.session.wind_down.catching():
            yield
        if self.session.wind_down.has_halted and not self._count.is_over:
            self._finish()

    # --- the end ----------------------------------------------------------------------------------

    def _finish(self) -> None:
        self._note(Ended(self.method.ledger.epoch if self._feeding else 0))
        self.method.finish()
        self._shown.enter_context(self.method.shared_weights())
        self._last_sums = final_model.sums_of(self.engine.model)

    @property
    def is_edited(self) -> bool:
        """Whether a hook has changed the job's last weights, as pruning does."""
        sums = self._last_sums
        return sums is not None and sums != final_model.sums_of(self.engine.model)

    def copy_of(self, model: torch.nn.Module) -> final_model.Copy:
        """Copies all that the job trains, whether or not it is frozen now."""
        return final_model.copy_of(model, self.engine.trained)

    def end(
        self,
        model: torch.nn.Module,
        error: BaseException | None = None,
        *,
        keeps_model: bool = False,
        loss: float | None = None,
    ) -> float:
        """Leaves the job. Idempotent.

        Unless there was an `error`, the model ends with the shared parameters and buffers, and with
        what hooks have done to them since. With `keeps_model` it ends as it is. If all islands give
        their model's `loss`, all end with the model that has the lowest. Returns that loss, or
        infinity.
        """
        if self._session is None:
            return math.inf
        session, final = self._session, {}
        try:
            with self._shown:
                is_edited = error is None and not keeps_model and self.is_edited
                if error is None:
                    final = self.copy_of(model) if keeps_model or is_edited else {}
                    self.stop()
            if error is None and not (keeps_model or is_edited):
                with self.method.shared_weights():
                    final = self.copy_of(model)
            if final and self.can_compare and loss is not None:
                final, loss = final_model.best_of_islands(session, final, loss)
            if final and self.can_compare and self.engine.islands > 1 and self.kept.parts:
                if final_model.on_any(session, is_edited):  # A late joiner has missed those hooks.
                    final, _ = final_model.best_of_islands(session, final, float(not is_edited))
                if not self.kept.is_private:
                    final |= final_model.of_oldest(session, self.kept.tensors_like(final))
        except BaseException as failure:
            error = failure
            raise
        finally:
            self._session, self.schedules = None, Schedules()
            self._closing.close()
            session.__exit__(None if error is None else type(error), error, None)
        # Write only now, so that the last checkpoint holds the island's state as it was trained.
        if final:
            final_model.write(final)
            self.engine.after_write()
        return math.inf if loss is None else loss
