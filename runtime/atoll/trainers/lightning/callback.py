"""Lightning's Trainer as an island of a job.

    trainer = Trainer(max_epochs=3, callbacks=[AtollCallback()])

The callback replaces the fit loop's data fetcher. Lightning expects to know an epoch's last batch
beforehand, but a lost island can lengthen a pass. The fetcher therefore ends each epoch itself.

Thread: the user's.
"""

from __future__ import annotations

import logging
import math
import signal
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from atoll.data.ranks import DataRank
from atoll.errors import MisuseError
from atoll.restoring.schedules import counts_steps
from atoll.system.libraries.overrides import Overrides
from atoll.trainers.callback_work import count_as_work
from atoll.trainers.lightning.batch import StepBatches
from atoll.trainers.lightning.classes import Callback, DataFetcher, classes
from atoll.trainers.lightning.state import TrainerParts
from atoll.trainers.loaders import TrainerData, data_of, gathered, note_tokenizer, reseed
from atoll.trainers.rounds import Divide, TrainerRounds
from atoll.trainers.state.attributes import is_of_script
from atoll.trainers.state.kept_state import KeptState, Part, Values
from atoll.trainers.state.schedules import ForeignSchedule

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

    from atoll.data.sites.private import Private
    from atoll.methods.method import Method

logger = logging.getLogger(__name__)


class AtollCallback(Callback):
    """Runs a Lightning Trainer as an island. The module must have exactly one optimizer.

    The islands divide each batch, and use every sample once. The trainer's step, schedules, early
    stopping and checkpoints are the job's, and it ends with the job's parameters.
    """

    def __init__(
        self,
        method: type[Method] | None = None,
        *,
        rounds: int | None = None,
        private: bool | Private | None = None,
        divide: Divide = True,
        validation: str = "val_loss",
        settings: Mapping[str, object] | None = None,
        **options: Any,
    ) -> None:
        """Raises MisuseError if an argument is invalid.

        Args:
            method: The method's class. Defaults to `atoll.Auto`, or to `atoll.DiLoCo` with `rounds`
                or `options`, unless one of those is only Auto's.
            rounds: Ends the job after this many rounds, if the trainer's end comes later.
            private: Whether each site has its own data, as in `Session.batches`. By default that is
                told from the content, with a warning if it differs.
            divide: Whether the islands divide the trainer's batch, so that the job takes the steps
                that it takes alone. "accumulation" keeps each process's batch whole, and False
                gives every island the whole batch. A job that has begun keeps dividing, or not.
            validation: The metric to report as the validation loss.
            settings: Passed to `atoll.join`.
            options: Passed to the method, for example `sync_every`.
        """
        self.rounds = TrainerRounds(
            method,
            rounds=rounds,
            private=private,
            divide=divide,
            settings=settings,
            options=options,
        )
        """Gives access to the job's `method` and `session` during training."""
        self._validation = validation
        self._losses: list[torch.Tensor] = []
        self._overrides = Overrides()
        self._trainer: Any = None
        self._foreign: dict[int, ForeignSchedule] = {}
        self._resumed: Mapping[str, Any] | None = None

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._foreign = {}
        self._trainable = [one for one in pl_module.parameters() if one.requires_grad]
        self.rounds.note_schedules(
            self._schedule_of(trainer, one) for one in trainer.lr_scheduler_configs
        )
        for name in _averaging(trainer):
            # It must come later, because it replaces the job's last model.
            trainer.callbacks = sorted(trainer.callbacks, key=lambda one: one is not self)
            logger.warning(
                "%s averages this island's own weights, so each island ends with another average. "
                "atoll export gives the last weights; save the average with the trainer",
                name,
            )
        if self._resumed:
            self._overrides.wrap(trainer.fit_loop, "run", partial(_run_resumed, trainer.fit_loop))

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        _check(trainer)
        rounds, configs = self.rounds, trainer.lr_scheduler_configs
        if not pl_module.automatic_optimization:  # The module steps them when it likes.
            configs = [config for config in configs if not counts_steps(config.scheduler)]
        # Lightning's handler would end the island in the middle of a round.
        if trainer._signal_connector._original_handlers.get(signal.SIGTERM) is signal.SIG_DFL:
            trainer._signal_connector._register_signal(signal.SIGTERM, signal.SIG_DFL)
        resumed, self._resumed = self._resumed, None
        note_tokenizer(pl_module, pl_module, trainer.datamodule, trainer.train_dataloader)
        kept = KeptState(resumed and resumed.get("trainer"))
        kept.parts["loop"] = Part(self._read_place, self._load_place)
        self._parts = TrainerParts(trainer, rounds, kept, self)
        self._phase, self._first_step = "between", 0
        self._outputs: Any = {}
        self._counted = [one for one in configs if one.interval != "step"]
        rounds.begin(
            pl_module,
            getattr(trainer.optimizers[0], "optimizer", trainer.optimizers[0]),
            steps=trainer.estimated_stepping_batches,
            epochs=max(0, trainer.max_epochs or 0) or None,
            max_steps=max(0, trainer.max_steps) or None,
            data=_data_of(trainer),
            resumed=resumed or ({"position": trainer.global_step} if trainer.global_step else None),
            schedules=[self._schedule_of(trainer, config) for config in configs],
            state=kept,
            may_train=self._trainable,
            in_use=lambda: [config.scheduler for config in trainer.lr_scheduler_configs],
        )
        self._trainer, self._is_between_steps, self._validated_at = trainer, True, -1
        count_as_work(rounds.session, [*trainer.callbacks, pl_module])
        for saver in self._parts.savers:
            saver.begin(self._overrides)
        kept.restore(only=self._parts.declared.__contains__)
        epoch = kept.peek("loop").get("place", (None, rounds.epoch))[1]
        if rounds.feeds:
            self._feed(epoch)
        else:
            seed = rounds.seed(gathered(torch.initial_seed())[0])
            for loader in self._trainer.fit_loop._combined_loader.flattened:
                reseed(loader, seed)
            iter(self._trainer.fit_loop._data_fetcher)  # Workers have drawn by the old seed.
        batches = rounds.steps_done * trainer.accumulate_grad_batches
        epoch = epoch if rounds.feeds else int(batches // trainer.num_training_batches)
        for config in configs:
            if config.interval == "step":
                rounds.catch_up(self._schedule_of(trainer, config), rate=1 / config.frequency)
            else:
                rounds.move(config.scheduler, epoch, rate=1 / config.frequency)
        self._overrides.wrap(trainer.fit_loop.epoch_loop.val_loop, "run", self._validate)
        self._overrides.wrap(trainer, "save_checkpoint", self._save)
        self._overrides.wrap(trainer.fit_loop, "on_advance_end", self._end_epoch)
        if self._foreign:
            self._overrides.wrap(pl_module, "lr_scheduler_step", self._step_schedule)
        self._show_progress()
        if not (rounds.feeds and rounds.is_behind):
            self._stop_if_over()
        elif 0 < trainer.max_steps <= self._steps:  # Lightning must enter its loop once more.
            _set_step(trainer.fit_loop.epoch_loop, trainer.max_steps - 1)

    def on_train_batch_start(self, *_: Any) -> None:
        if not self.rounds.feeds:
            self.rounds.restore()
        self._is_between_steps = False

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any
    ) -> None:
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, torch.Tensor):
            self._losses.append(loss.detach().clone())
        if trainer.global_step == self._steps:  # still accumulating gradients
            return
        self._is_between_steps, self._phase, self._outputs = True, "step", outputs
        if self.rounds.feeds:
            self._batches.after_step()
        self.rounds.step(self._loss(pl_module.automatic_optimization))
        for saver in trainer.checkpoint_callbacks if self.rounds.has_left_in_round else ():
            if hasattr(saver, "_should_skip_saving_checkpoint"):
                self._overrides.set(saver, "_should_skip_saving_checkpoint", lambda _: True)
        self._show_progress()
        if any(saver.is_due(self._steps) for saver in self._parts.savers):
            self.rounds.kept.mark()  # It ends the round in the middle of its hook.
        self._phase, self._outputs = "validation", {}
        if not self.rounds.feeds:
            self._stop_if_over()

    def on_validation_batch_end(self, *args: Any, **kwargs: Any) -> None:
        if self.rounds.is_training:
            self.rounds.session.report()  # A sign of life for the watchdog.

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        loss = trainer.callback_metrics.get(self._validation)
        if loss is not None and self.rounds.is_training:
            self.rounds.report_validation(float(loss))

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.rounds.stop()
        self.rounds.restore()
        self._show_progress()
        for saver in self._parts.savers:
            saver.fetch_best()
        self._overrides.close()
        self.rounds.end(pl_module)
        for saver in self._parts.savers:
            saver.end()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        self._overrides.close()
        self.rounds.end(pl_module, exception)

    def state_dict(self) -> dict[str, Any]:
        """Only the first process's state is saved, so several save just the job's position."""
        if not self._trainer:
            return {}
        own = self.rounds.kept.for_checkpoint() if self.rounds.is_training else {}
        return self.rounds.state(tensors=self._trainer.world_size == 1) | {"trainer": own}

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        state = checkpoint.get("callbacks", {}).get(self.state_key)
        if state and trainer.world_size > 1 and "position" not in state:
            state = {"position": state, "trainer": state.get("trainer")}
        self._resumed = state if trainer.state.fn == "fit" else None

    # --- the job's passes as Lightning's epochs ---------------------------------------------------

    def _feed(self, epoch: int) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop
        batches = loop.epoch_loop.batch_progress
        loop.on_iteration_done()  # The ledger says where to resume.
        for one in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
            one.restarting = False
            one.reset_restart_stage()
        batches.reset_on_run()
        _set_counts(loop.epoch_progress, epoch, epoch)
        loop._data_fetcher.teardown()
        loop._data_fetcher = _Fetcher(self._epoch_batches)  # The next `fit` makes its own.
        self._overrides.set(loop, "max_batches", loop.max_batches)
        self._overrides.set(
            loop.epoch_loop, "_num_ready_batches_reached", lambda: batches.is_last_batch
        )
        self._batches = StepBatches(
            trainer, self.rounds, self._overrides, lambda: self._validated_at
        )
        roster, accumulate = self.rounds.method.ledger.roster, trainer.accumulate_grad_batches
        pass_steps = roster.pass_steps if roster else 0
        self._is_as_alone = 0 <= pass_steps * accumulate - loop.max_batches < accumulate
        self._is_as_alone &= self.rounds.divides
        self._count_batches(0)
        part = trainer.val_check_interval
        is_kept = self._is_as_alone and part != 1
        if isinstance(part, float) and trainer.val_check_batch and not is_kept:
            steps = math.ceil(part * pass_steps) if roster and part < 1 else math.inf
            self._overrides.set(trainer, "val_check_batch", steps * accumulate)

    def _epoch_batches(self) -> Iterator[Any]:
        trainer, rounds, loop = self._trainer, self.rounds, self._trainer.fit_loop.epoch_loop
        self._first_step, self._phase, self._has_ended = self._steps, "between", False
        if rounds.epoch <= trainer.current_epoch or rounds.is_behind:
            for batch in rounds.batches(tells_data=False, resume=self._resume):
                self._batches.before_batch()
                yield batch
                self._phase = "between"
        if self._has_ended:
            return
        self._is_between_steps = loop.batch_progress.is_last_batch = True
        self._show_progress()
        loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        # With more islands an epoch may be shorter than an interval that is given in batches.
        is_due = bool(trainer.check_val_every_n_epoch) and self._validated_at <= self._first_step
        is_due &= isinstance(trainer.val_check_interval, int)
        is_due |= isinstance(trainer.val_check_interval, float)
        is_due &= not self._is_as_alone or trainer.val_check_batch == math.inf
        if is_due and loop._should_check_val_epoch() and self._validated_at != self._steps:
            trainer.validating = True
            loop.val_loop.run()
            trainer.training = True
        self._count_batches(0)
        self._stop_if_over()

    def _count_batches(self, done: int) -> None:
        """Sets the length of an epoch of which this process has trained `done` batches."""
        trainer = self._trainer
        left = self.rounds.steps_left_in_pass * trainer.accumulate_grad_batches
        trainer.fit_loop.max_batches = total = max(1, done + left)
        self._counted_in = self.rounds.method.running
        bar: Any = trainer.progress_bar_callback if done and total < math.inf else None
        if getattr(bar, "_train_progress_bar", None) is not None:  # tqdm
            bar.train_progress_bar.total = bar.total_train_batches
        elif getattr(bar, "train_progress_bar_id", None) is not None:  # rich
            bar.progress.update(bar.train_progress_bar_id, total=bar.total_train_batches)

    def _show_progress(self) -> None:
        trainer, rounds, loop = self._trainer, self.rounds, self._trainer.fit_loop.epoch_loop
        self._steps = rounds.steps_done
        _set_step(loop, self._steps)
        is_stale = rounds.feeds and self._counted_in != rounds.method.running
        if is_stale and rounds.epoch == trainer.current_epoch:
            self._count_batches(loop.batch_progress.current.ready)

    def _stop_if_over(self) -> None:
        if self.rounds.over:
            self._trainer.should_stop = True
            self._overrides.set(self._trainer.fit_loop, "min_epochs", None)
            self._overrides.set(self._trainer.fit_loop.epoch_loop, "min_steps", None)

    # --- the trainer's place in its loop ----------------------------------------------------------

    def _read_place(self) -> Values:
        trainer, outputs = self._trainer, self._outputs
        batches = trainer.fit_loop.epoch_loop.batch_progress
        named = outputs if isinstance(outputs, Mapping) else {}
        return {
            "place": (self._phase, trainer.current_epoch, trainer.global_step),
            "batches": (batches.current.ready, batches.total.ready),
            "validated": (self._first_step, self._validated_at),
            "stops": bool(trainer.should_stop) and not self.rounds.over,
            "outputs": {str(name): one for name, one in named.items() if _is_number(one)},
        }

    def _load_place(self, values: Values) -> None:
        """Comes before the other parts, which undo what an epoch's first hooks do to them."""
        self._place, loop, epoch = values, self._trainer.fit_loop, values["place"][1]
        if self.rounds.feeds and epoch != self._trainer.current_epoch:
            _set_counts(loop.epoch_progress, epoch, epoch)
            for config in self._counted:
                self.rounds.move(config.scheduler, epoch, rate=1 / config.frequency)
            loop.on_advance_start()

    def _resume(self) -> int | None:
        trainer, place, loop = self._trainer, self._place, self._trainer.fit_loop.epoch_loop
        _set_counts(loop.batch_progress, *place["batches"])
        self._first_step, self._validated_at = place["validated"]
        self._is_between_steps, phase = True, place["place"][0]
        trainer.should_stop = place["stops"] and self.rounds.still_stops()
        self._show_progress()
        self._count_batches(loop.batch_progress.current.ready)
        if loop.batch_progress.current.ready:  # An epoch's first batch would clear its sums.
            trainer._logger_connector._first_loop_iter = False
        if phase == "step":
            trainer._logger_connector.on_batch_start(None)
            self._repeat_batch_end(place["outputs"], loop.batch_idx)
            trainer._logger_connector.on_batch_end()
        if phase != "between":
            loop._batches_that_stepped -= 1
            loop.on_advance_end(trainer.fit_loop._data_fetcher)
        self._phase, self._has_ended = "between", loop.done and not self.rounds.is_behind
        return None if self._has_ended else int(trainer.current_epoch)

    def _repeat_batch_end(self, outputs: Values, index: int) -> None:
        """Calls the hooks that come after this callback's. The batch is gone."""
        trainer, module = self._trainer, self._trainer.lightning_module
        for one in [*trainer.callbacks[trainer.callbacks.index(self) + 1 :], module]:
            has_state = one is module or one in trainer.checkpoint_callbacks or one.state_dict()
            if not (has_state or is_of_script(one.on_train_batch_end)):
                continue
            owners = () if one is module else (trainer, module)
            module._current_fx_name = "on_train_batch_end"
            try:
                one.on_train_batch_end(*owners, outputs, None, index)
            except (TypeError, KeyError, AttributeError, ValueError) as error:
                self.rounds.kept.warn(
                    f"{type(one).__name__}.on_train_batch_end has missed step {self._steps}, whose "
                    f"batch is gone after the restart ({error!r}); put it into a callback that "
                    "comes before AtollCallback in callbacks="
                )
        module._current_fx_name = None

    def _end_epoch(self, end: Callable[[], None]) -> None:
        self._phase = "between"
        if self._trainer.should_stop:
            self.rounds.kept.mark()
        end()

    # --- around the trainer's methods -------------------------------------------------------------

    def _schedule_of(self, trainer: Trainer, config: Any) -> Any:
        """Returns the schedule, or a stand-in that the job can move if it is none of torch's."""
        schedule, module = config.scheduler, trainer.lightning_module
        follows_metric = config.reduce_on_plateau or config.monitor or hasattr(schedule, "patience")
        is_stepped = config.interval == "step" and module.automatic_optimization
        if counts_steps(schedule) or follows_metric or not is_stepped:
            return schedule

        def advance(count: int) -> None:
            """Shows the module the step that a trainer without atoll would be at."""
            loop = trainer.fit_loop.epoch_loop
            step = loop.global_step
            _set_step(loop, count * config.frequency)
            type(module).lr_scheduler_step(module, schedule, None)
            _set_step(loop, step)

        stand_in = ForeignSchedule(schedule, trainer.optimizers[0], advance)
        return self._foreign.setdefault(id(schedule), stand_in)

    def _step_schedule(self, step: Callable[..., None], schedule: Any, *args: Any) -> None:
        if id(schedule) not in self._foreign:
            step(schedule, *args)

    def _validate(self, run: Callable[[], Any]) -> Any:
        decides = any(getattr(callback, "monitor", None) for callback in self._trainer.callbacks)
        if self._is_between_steps and (decides or self.rounds.chooses):
            self.rounds.commit()
            self._show_progress()
        if self.rounds.feeds and self.rounds.is_behind:  # The job's state will say what is due.
            return []
        self._validated_at = self._steps
        with self.rounds.paused("evaluating"):
            return run()

    def _save(self, save: Callable[..., None], filepath: Any, *args: Any, **kwargs: Any) -> None:
        if self._is_between_steps:
            self.rounds.commit()
            self._show_progress()
        with self.rounds.paused("saving"):
            save(filepath, *args, **kwargs)
        for saver in self._parts.savers:
            saver.saved(str(filepath))

    def _loss(self, is_scaled: bool) -> torch.Tensor | None:
        """Returns the step's loss. If `is_scaled`, Lightning has already divided each micro-batch's
        loss by their count."""
        losses, self._losses = self._losses, []
        if len(losses) < 2:
            return losses[0] if losses else None
        return torch.stack(losses).sum() if is_scaled else torch.stack(losses).mean()


class _Fetcher(DataFetcher):
    """Gives Lightning the batches of one epoch after another, without reading ahead."""

    def __init__(self, epoch_batches: Callable[[], Iterator[Any]]) -> None:
        super().__init__()
        self._epoch_batches, self._batches = epoch_batches, epoch_batches()

    def __iter__(self) -> _Fetcher:
        self._batches = self._epoch_batches()
        return self

    def __next__(self) -> tuple[Any, int, int]:
        return next(self._batches), 0, 0


def _run_resumed(loop: Any, run: Callable[[], None]) -> None:
    """Lightning would end at once if its checkpoint looks complete, but only the job knows: a
    rollback may have undone its steps. `on_train_start` sets the job's progress."""
    if 0 <= loop.max_steps <= loop.epoch_loop.global_step:
        _set_step(loop.epoch_loop, 0)
    if 0 <= loop.max_epochs <= (epochs := loop.epoch_progress.current).processed:
        epochs.ready = epochs.started = epochs.processed = epochs.completed = 0
    run()


def _set_counts(progress: Any, current: int, total: int) -> None:
    for counts, count in ((progress.current, current), (progress.total, total)):
        counts.ready = counts.started = counts.processed = counts.completed = count


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) or (isinstance(value, torch.Tensor) and not value.dim())


def _set_step(loop: Any, step: int) -> None:
    if jump := step - loop.global_step:
        loop._batches_that_stepped += jump  # Loggers count by it.
        loop.automatic_optimization.optim_progress.optimizer.step.total.completed = step
        loop.manual_optimization.optim_step_progress.total.completed = step


def _averaging(trainer: Trainer) -> list[str]:
    """Names the callbacks that average weights. Older releases lack `WeightAveraging`."""
    kinds = {"WeightAveraging", "StochasticWeightAveraging"}
    classes = map(type, trainer.callbacks)
    return [one.__name__ for one in classes if kinds & {base.__name__ for base in one.__mro__}]


def _check(trainer: Trainer) -> None:
    """Raises MisuseError for the features that cannot work on an island."""
    if len(trainer.optimizers) != 1:
        raise MisuseError(
            f"the module has {len(trainer.optimizers)} optimizers; an outer method takes one"
        )
    if (name := type(trainer.strategy).__name__) == "XLAStrategy":
        raise MisuseError(
            f"{name} keeps its own copy of the weights, which exchanges would not reach; use "
            'strategy="ddp" or ModelParallelStrategy inside an island'
        )


def _data_of(trainer: Trainer) -> TrainerData | str:
    loop = trainer.fit_loop
    if loop._combined_loader.flattened[0] is not trainer.train_dataloader:
        return "the trainer combines several loaders"
    if trainer.reload_dataloaders_every_n_epochs:
        return "the trainer reloads its loader"
    if isinstance(loop._data_fetcher, classes("loops.fetchers:_DataLoaderIterDataFetcher")):
        return "training_step takes dataloader_iter"
    schedulers = classes("callbacks:GradientAccumulationScheduler")
    if any(isinstance(one, schedulers) for one in trainer.callbacks):
        return "GradientAccumulationScheduler changes the size of a step"
    ranks = trainer.distributed_sampler_kwargs or {"rank": 0, "num_replicas": 1}
    is_limited = isinstance(trainer.limit_train_batches, int) or trainer.limit_train_batches < 1
    return data_of(
        trainer.train_dataloader,
        DataRank(index=ranks["rank"], count=ranks["num_replicas"]),
        accumulate=trainer.accumulate_grad_batches,
        seed=torch.initial_seed(),
        most_batches=int(loop._combined_loader.limits[0]) if is_limited else None,
        counts_passes=trainer.max_steps < 0 or trainer.max_epochs not in (None, -1),
    ).limited(is_free=trainer.lightning_module.automatic_optimization)
