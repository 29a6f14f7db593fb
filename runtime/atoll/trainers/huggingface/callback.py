"""Hugging Face's Trainer, or a subclass such as TRL's GRPOTrainer, as an island of a job.

    trainer = Trainer(model, args, train_dataset=..., callbacks=[AtollCallback()])

The Trainer fixes the number and length of its epochs before it calls a callback. This one therefore
wraps `Trainer._run_epoch`, and runs the job's passes in the first call. `inline` serves the
releases without that method.

Thread: the user's.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from accelerate.utils import send_to_device
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

import atoll
from atoll.data.ranks import DataRank
from atoll.errors import MisuseError
from atoll.restoring import frames
from atoll.system.libraries.overrides import Overrides
from atoll.trainers.accelerate import check_accelerator, data_rank_in, unwrapped_if_alone
from atoll.trainers.callback_work import count_as_work
from atoll.trainers.huggingface.batch import StepBatches, may_train, why_whole
from atoll.trainers.huggingface.counts import TrainerCounts
from atoll.trainers.huggingface.inline import feed, has_inline_loop
from atoll.trainers.huggingface.state import (
    POSITION_FILE,
    TrainerParts,
    complete_checkpoint,
    mark_incomplete,
)
from atoll.trainers.loaders import TrainerData, data_of, gathered, note_tokenizer, reseed
from atoll.trainers.rounds import Divide, TrainerRounds
from atoll.trainers.state.kept_state import KeptState, Part, Values
from atoll.trainers.tools.axolotl import stands_for_epochs
from atoll.trainers.tools.swift import plain_loader
from atoll.trainers.trl.prompts import prompts_of
from atoll.trainers.trl.state import TrlState

if TYPE_CHECKING:
    from types import FrameType

    from atoll.data.sites.private import Private
    from atoll.methods.method import Method

_ACTS = ("log", "evaluate", "save")


class AtollCallback(TrainerCallback):
    """Runs a Hugging Face Trainer as an island.

    The islands divide each batch, and use every sample once. The trainer's step, schedule, early
    stopping and checkpoints are the job's, and it ends with the job's parameters.
    """

    def __init__(
        self,
        method: type[Method] | None = None,
        *,
        rounds: int | None = None,
        private: bool | Private | None = None,
        divide: Divide = True,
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
        self._overrides = Overrides()
        self._is_inline = False
        self._trainable: list[torch.Tensor] = []

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._prepare(_caller()["self"])

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        caller, rounds, model = _caller(), self.rounds, kwargs["model"]
        trainer = self._trainer = caller["self"]
        _check(trainer)
        self._overrides.close()
        self._is_inline = has_inline_loop(_calling_frame())
        if self._is_inline:
            trainer._tr_loss = caller["tr_loss"]
        if hasattr(kwargs.get("processing_class"), "save_pretrained"):
            atoll.export_with(model, kwargs["processing_class"])
        else:
            note_tokenizer(model, trainer.data_collator)
        loader, optimizer = kwargs["train_dataloader"], kwargs["optimizer"]
        self._trl = TrlState(trainer, rounds, self._overrides)
        self._resumed_from = caller.get("resume_from_checkpoint")
        resumed = _read_state(trainer, self._resumed_from)
        kept = KeptState(resumed and resumed.pop("trainer", None))
        kept.parts["loop"] = Part(self._read_place, self._load_place)
        self._parts = TrainerParts(trainer, rounds, kept, self)
        self._counts = TrainerCounts(trainer, rounds, self._parts.read_log_from)
        kept.parts["counts"] = self._counts.part
        self._phase, self._is_repeating = "between", False
        self._frame: FrameType | None = None
        self._place: Values = {}
        optimizer = getattr(optimizer, "optimizer", optimizer)  # accelerate wraps it
        rounds.begin(
            model,
            optimizer,
            steps=state.max_steps,
            epochs=args.num_train_epochs if _counts_epochs(args) else None,
            data=_data_of(trainer, loader),
            resumed=resumed,
            schedules=[_schedule_of(trainer)],
            keep=self._trl.keep,
            state=kept,
            may_train=may_train(model, optimizer, self._trainable),
            counted=self._counts.report,
        )
        self._parts.begin()
        count_as_work(rounds.session, trainer.callback_handler.callbacks)
        self._epoch = rounds.epoch
        self._trl.seed_engine()
        self._loss: torch.Tensor | None = None
        self._done_at = dict.fromkeys(_ACTS, rounds.steps_done)
        self._is_fed = False
        self._put_off: set[str] = set()
        self._steps = StepBatches(trainer, rounds, self._overrides, _calling_frame)
        self._overrides.wrap(trainer, "training_step", self._training_step)
        self._overrides.wrap(trainer, "_maybe_log_save_evaluate", self._log_save_evaluate)
        self._overrides.wrap(trainer, "_save_checkpoint", self._save_checkpoint)
        if rounds.feeds and self._is_inline:
            self._begin_passes(caller)
            feed(_calling_frame(), self._next_pass)
        elif rounds.feeds:
            self._overrides.wrap(trainer, "_run_epoch", self._run_passes)
        elif args.data_seed is None:
            reseed(loader, rounds.seed(args.seed))
        # The other callbacks must see the job's step.
        handler = trainer.callback_handler
        handler.callbacks = sorted(handler.callbacks, key=lambda callback: callback is not self)
        self._follow_schedule()
        self._show_progress()

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if not self.rounds.feeds and self.rounds.restore():
            self._show_progress()
        if not self.rounds.over:
            self._trl.before_step()
            self._counts.before_step()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        loss, self._loss = self._loss, None
        self._steps.after_step()
        if not self._is_repeating:
            self._phase, self._frame = "step", _calling_frame()
            if self._is_inline:  # This loop replaces the tensor at every batch.
                self._trainer._tr_loss = frames.parts_of(self._frame)["tr_loss"]
            self._counts.after_step(self._steps.targets)
            self.rounds.step(loss)
            self._trl.follow_job()
        if self.rounds.over:
            control.should_training_stop = True
        self._show_progress()
        self._make_up(control)

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        loss = kwargs["metrics"].get("eval_loss")
        if loss is not None and self.rounds.is_training:
            self.rounds.report_validation(loss)

    def on_prediction_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self.rounds.is_training:
            self.rounds.session.report()  # A sign of life for the watchdog.
        elif args.world_size > 1 and not _caller()["self"].is_fsdp_enabled:
            # Otherwise accelerate takes an evaluated model as prepared, and trains it without DDP.
            vars(kwargs["model"]).pop("_is_accelerate_prepared", None)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        with self._leaving_on_error():
            if self.rounds.feeds and not (self._is_fed or self.rounds.over):
                raise MisuseError(
                    "the Trainer has ended because its checkpoint looks complete, but the job "
                    "has steps left; pass the callback in Trainer(callbacks=[...]) instead of "
                    "adding it later"
                )
        self._overrides.close()
        self._trl.reload_engine()
        self._parts.end(kwargs["model"])
        self._frame = None

    # --- around the trainer's methods -------------------------------------------------------------

    def _prepare(self, trainer: Any) -> None:
        self.rounds.note_schedules([trainer.lr_scheduler])
        if hasattr(trainer, "_init_training_state"):
            Overrides().wrap(trainer, "_init_training_state", self._init_state)
        Overrides().wrap(trainer, "train", functools.partial(self._train, trainer))

    def _add_and_train(self, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        """Works like `_train` for a trainer that was made without this callback."""
        trainer.add_callback(self)
        self._prepare(trainer)
        return self._train(trainer, *args, **kwargs)

    def _train(self, trainer: Any, train: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        folder = trainer.args.output_dir
        self._trainable = [one for one in trainer.model.parameters() if one.requires_grad]
        if args:
            args = (complete_checkpoint(args[0], folder), *args[1:])
        elif given := kwargs.get("resume_from_checkpoint"):
            kwargs["resume_from_checkpoint"] = complete_checkpoint(given, folder)
        try:
            return train(*args, **kwargs)
        except BaseException:
            if self._is_inline and self.rounds.is_training:
                with self._leaving_on_error():
                    raise
            raise

    def _init_state(self, init: Callable[..., Any], *args: Any, **kwargs: Any) -> tuple[int, int]:
        """Leaves a resumed trainer an epoch to run. A small site takes more steps than it plans,
        and a rollback may have undone those of its checkpoint."""
        epochs, batches = init(*args, **kwargs)
        trainer = _caller()["self"]
        if self in trainer.callback_handler.callbacks:
            epochs = min(epochs, trainer.state.num_train_epochs - 1)
        return epochs, batches

    def _run_passes(self, run_epoch: Callable[..., None], **arguments: Any) -> None:
        trainer, rounds = self._trainer, self.rounds
        self._begin_passes(arguments)
        arguments |= dict.fromkeys(("steps_in_epoch", "num_update_steps_per_epoch"), sys.maxsize)
        arguments["resume_from_checkpoint"] = None
        with self._leaving_on_error():
            while (batches := self._next_pass()) is not None:
                run_epoch(**arguments | {"epoch": self._epoch, "train_dataloader": batches})
                if not rounds.over:
                    self._call("on_epoch_begin")
        trainer.control.should_training_stop = True

    def _begin_passes(self, variables: Mapping[str, Any]) -> None:
        """Takes what the Trainer's loop over an epoch would begin with."""
        self._is_fed = True
        if variables["resume_from_checkpoint"] is not None and not self.rounds.is_behind:
            self._trainer._load_rng_state(variables["resume_from_checkpoint"])
        names = ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")
        self._act_arguments = [*map(variables.get, names)]

    def _next_pass(self) -> Iterator[Any] | None:
        """Returns the batches of the next pass that has any for this island, or None at the end."""
        while not self.rounds.over or self.rounds.is_behind:
            self._epoch, batches = self.rounds.epoch, self._batches()
            if first := list(itertools.islice(batches, 1)):
                return itertools.chain(first, batches)
            self._call("on_epoch_end")  # The Trainer would take a pass without a batch for the end.
            self._act()
            if not self.rounds.over:
                self._call("on_epoch_begin")
        return None

    def _call(self, event: str) -> None:
        trainer = self._trainer
        call = getattr(trainer.callback_handler, event)
        trainer.control = call(trainer.args, trainer.state, trainer.control)

    def _act(self) -> None:
        """Logs, evaluates and saves outside of the Trainer's loop over an epoch."""
        trainer, (norm, rate) = self._trainer, self._last_step()
        trainer._maybe_log_save_evaluate(
            trainer._tr_loss, norm, *self._act_arguments, learning_rate=rate
        )

    def _batches(self) -> Iterator[Any]:
        trainer, device = self._trainer, self._trainer.args.device
        for batch in self.rounds.batches(resume=self._resume):
            yield (
                batch if device.type == "cpu" else send_to_device(batch, device, non_blocking=True)
            )
        trainer.control.should_epoch_stop = True
        self._trl.follow_job()
        self._show_progress()
        self._make_up(trainer.control)

    def _training_step(
        self, step: Callable[..., torch.Tensor], model: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Sums the scaled losses of a step's batches and reports its rewards. Callbacks get
        neither."""
        known = len(self._trl.rewards())
        loss = step(unwrapped_if_alone(model), *args, **kwargs)
        for reward in self._trl.rewards()[known:]:
            self.rounds.session.report(reward=reward)
        self._loss = loss if self._loss is None else self._loss + loss
        return loss

    def _log_save_evaluate(self, act: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._phase = "acts"
        if not (self.rounds.is_behind or self.rounds.has_left_in_round):
            self._act_for_job(functools.partial(act, *args, **kwargs))
        if self.rounds.is_behind:  # The job's state will say what is due.
            for name in (*_ACTS, "training_stop"):
                setattr(self._trainer.control, f"should_{name}", False)
        elif self._is_inline and self.rounds.over:
            self._trainer.control.should_training_stop = True
        self._phase = "between"

    def _act_for_job(self, act: Callable[[], None]) -> None:
        trainer, rounds = self._trainer, self.rounds
        control = trainer.control
        if control.should_training_stop:
            self._stop()
        self._put_off |= {
            name for name in ("evaluate", "save") if getattr(control, f"should_{name}")
        }
        for name in self._put_off:  # They wait until the trainer has used up its completions.
            setattr(control, f"should_{name}", rounds.is_between_steps)
        if rounds.is_between_steps:
            self._put_off.clear()
        pause: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if control.should_evaluate or control.should_save:
            if control.should_save or rounds.chooses or trainer.args.metric_for_best_model:
                rounds.commit()
                self._show_progress()
            if rounds.is_behind:
                return
            pause = rounds.paused("evaluating" if control.should_evaluate else "saving")
            self._trl.reload_engine()
        for name in self._done_at:
            if getattr(control, f"should_{name}"):
                self._done_at[name] = max(self._done_at[name], trainer.state.global_step)
        logged_at = trainer._globalstep_last_logged
        with pause:
            act()
        if trainer._globalstep_last_logged != logged_at:
            self._counts.after_log()
        if trainer.control.should_training_stop:
            self._stop()

    def _save_checkpoint(self, save: Callable[..., None], model: Any, trial: Any) -> None:
        trainer = self._trainer
        folder = Path(trainer._get_output_dir(trial), f"checkpoint-{trainer.state.global_step}")
        with self._parts.saving(folder):
            if not (self.rounds.kept.is_stored and _is_same(folder, self._resumed_from)):
                self._write_checkpoint(folder, functools.partial(save, model, trial))

    def _write_checkpoint(self, folder: Path, save: Callable[[], None]) -> None:
        """Writes atoll's files first, so that every complete checkpoint has them."""
        trainer = self._trainer
        if trainer.args.should_save:
            mark_incomplete(folder)
            (folder / POSITION_FILE).write_text(json.dumps(self.rounds.state(tensors=False)))
        if not trainer.args.save_only_model:
            folder.mkdir(parents=True, exist_ok=True)
            own = {"trainer": self.rounds.kept.for_checkpoint()}
            torch.save(self.rounds.state(tensors=True) | own, _state_file(trainer, folder))
            trainer.accelerator.wait_for_everyone()
        with self.rounds.session.draws.own():
            save()

    # --- the trainer's place in its loop ----------------------------------------------------------

    def _read_place(self) -> Values:
        control = self._trainer.control
        due = [name for name in _ACTS if getattr(control, f"should_{name}")]
        return {
            "place": (self._phase, self._epoch, self._trainer.state.global_step),
            "due": sorted({*due, *self._put_off}),
            "done_at": self._done_at,
            "stops": control.should_training_stop and not self.rounds.over,
            "last_step": [None if one is None else float(one) for one in self._last_step()],
        }

    def _load_place(self, values: Values) -> None:
        self._place, self._done_at, self._put_off = values, values["done_at"], set()
        self._frame = None

    def _last_step(self) -> list[Any]:
        """Returns the gradient's norm and the learning rate, which only the loop knows."""
        if self._frame is None:
            return list(self._place.get("last_step", (None, None)))
        return [*map(frames.parts_of(self._frame).get, ("grad_norm", "learning_rate"))]

    def _resume(self) -> int:
        trainer, place = self._trainer, self._place
        (phase, self._epoch, _), control = place["place"], trainer.control
        for name in _ACTS:
            setattr(control, f"should_{name}", name in place["due"])
        control.should_training_stop = place["stops"] and self.rounds.still_stops()
        control.should_training_stop |= self.rounds.over
        self._show_progress()
        if phase == "step":
            self._is_repeating = True
            self._call("on_step_end")
            self._is_repeating = False
        if phase != "between" or place["stops"]:
            self._act()
        return int(self._epoch)

    # --- the job's clock in the trainer -----------------------------------------------------------

    def _follow_schedule(self) -> None:
        """Makes the trainer's own schedule anew for the job's steps, so that `warmup_steps` and
        intervals given as ratios mean what they would with one large batch."""
        trainer, steps, length = self._trainer, self.rounds.job_steps, 0
        if steps and steps != trainer.state.max_steps:
            trainer.state.compute_steps(trainer.args, steps)
            is_formula = isinstance(trainer.lr_scheduler, torch.optim.lr_scheduler.LambdaLR)
            if trainer._created_lr_scheduler and is_formula:
                trainer.lr_scheduler, length = None, steps
                trainer.create_scheduler(num_training_steps=steps)
                trainer.callback_handler.lr_scheduler = trainer.lr_scheduler
        self.rounds.catch_up(_schedule_of(trainer), length=length)

    def _show_progress(self) -> None:
        trainer, rounds, state = self._trainer, self.rounds, self._trainer.state
        if jump := rounds.steps_done - state.global_step:
            # The trainer divides its sums of losses by the steps since these.
            for name in ("_globalstep_last_logged", "_initial_global_step"):
                setattr(trainer, name, getattr(trainer, name, 0) + jump)
        state.global_step = rounds.steps_done
        self._counts.show()
        if rounds.feeds:
            state.epoch = float(rounds.passes)
        if state.max_steps != rounds.total_steps:
            state.max_steps = rounds.total_steps
            for callback in trainer.callback_handler.callbacks:
                if (bar := getattr(callback, "training_bar", None)) is not None:
                    bar.total = state.max_steps

    def _make_up(self, control: TrainerControl) -> None:
        """Asks for what was due at steps that the job took without this island, or at its end."""
        args, state = self._trainer.args, self._trainer.state
        step, is_last = state.global_step, state.global_step >= state.max_steps
        at_end = ("save",) if self._is_inline else ("evaluate", "save")
        for name, strategy, every in (
            ("log", args.logging_strategy, state.logging_steps),
            ("evaluate", args.eval_delay <= step and args.eval_strategy, state.eval_steps),
            ("save", args.save_strategy, state.save_steps),
        ):
            before = self._done_at[name]
            is_on = strategy == "steps" and every > 0 and step > before
            if is_on and (step // every > before // every or (is_last and name in at_end)):
                setattr(control, f"should_{name}", True)

    def _stop(self) -> None:
        self.rounds.stop()
        self._show_progress()

    @contextlib.contextmanager
    def _leaving_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._overrides.close()
            self.rounds.end(self._trainer.model, error)
            raise


def _caller() -> dict[str, Any]:
    """Returns the variables of the Trainer's method that has called. Callbacks get no trainer."""
    return frames.parts_of(_calling_frame())


def _calling_frame() -> FrameType:
    if (frame := frames.frame_of_method(Trainer)) is None:
        raise MisuseError("AtollCallback must be called by a transformers.Trainer")
    return frame


def _check(trainer: Any) -> None:
    """Raises MisuseError for the features that cannot work on an island."""
    check_accelerator(trainer.accelerator)
    for kind in type(trainer).__mro__:
        if kind.__name__ in ("AsyncGRPOTrainer", "AsyncDistillationTrainer"):
            raise MisuseError(
                f"{kind.__name__} chooses its prompts in a worker, so all islands would train on "
                f"the same ones; use {kind.__name__.removeprefix('Async')}"
            )
    if trainer.state.is_hyper_param_search:
        raise MisuseError(
            "hyperparameter_search would choose other trials on each island; loop over the trials "
            "in the script, with a Trainer for each"
        )
    if getattr(trainer.args, "enable_jit_checkpoint", False):
        raise MisuseError(
            "enable_jit_checkpoint would end the whole job when one island gets SIGTERM; leave it "
            "out, because atoll then finishes the round and saves by itself"
        )
    if trainer.args.auto_find_batch_size:
        raise MisuseError(
            "auto_find_batch_size starts training over, which an island cannot do inside a job; "
            "find the size alone, and give it as per_device_train_batch_size"
        )


def _data_of(trainer: Any, loader: Any) -> TrainerData | str:
    args, kind = trainer.args, type(trainer)
    if not ("_run_epoch" in frames.names_in(frame := _calling_frame()) or has_inline_loop(frame)):
        if frame.f_globals["__name__"] == "transformers.trainer":
            return "transformers is older than 4.51"
        return f"{kind.__name__} has a training loop of its own"
    if hasattr(trainer, "rollout_worker"):
        return f"{kind.__name__} chooses its prompts in a worker"
    together = trainer.get_tp_size() if hasattr(trainer, "get_tp_size") else 1  # since 4.52
    part = data_rank_in(trainer.accelerator, together=together)
    if type(loader).__module__.startswith("swift.") and hasattr(loader, "world_size"):
        part = DataRank(index=loader.rank, count=loader.world_size)  # A sequence's parts share one.
    if part.count > 1 and kind.compute_loss is not Trainer.compute_loss:
        part = replace(part, is_padded=True)  # As in Accelerate, since it may gather by sample.
    seed = args.seed if args.data_seed is None else args.data_seed
    accumulate, counts = args.gradient_accumulation_steps, _counts_epochs(args)
    read = partial(data_of, part=part, accumulate=accumulate, seed=seed, counts_passes=counts)
    if isinstance(data := prompts_of(trainer, loader, part, seed) or read(loader), str):
        return data
    if (plain := plain_loader(loader)) is not None:
        data = replace(data, in_rows=read(plain))
    return data.limited(why_whole=why_whole(trainer))


def _counts_epochs(args: TrainingArguments) -> bool:
    return args.max_steps <= 0 or stands_for_epochs(args.max_steps)


def _schedule_of(trainer: Any) -> Any:
    """Accelerate wraps the schedule that a DeepSpeed engine advances."""
    return getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler)


def _state_file(trainer: Any, folder: Path) -> Path:
    return folder / f"atoll-{trainer.args.process_index}-of-{trainer.args.world_size}.pt"


def _read_state(trainer: Any, checkpoint: str | None) -> dict[str, Any] | None:
    """Returns as much of the job's state as the trainer's checkpoint has for this process."""
    if checkpoint is None or not trainer.state.global_step:
        return None
    whole, position = _state_file(trainer, Path(checkpoint)), Path(checkpoint, POSITION_FILE)
    if all(gathered(whole.exists())):
        return dict(torch.load(whole, mmap=True, weights_only=True))
    text = gathered(position.read_text() if position.exists() else "")[0]
    if not text:
        return {"position": trainer.state.global_step}
    files = Path(checkpoint).glob("atoll-0-of-*.pt")  # of another number of processes
    own = [torch.load(file, mmap=True, weights_only=True).get("trainer") for file in files]
    return {**json.loads(text), "trainer": gathered(own[0] if own else None)[0]}


def _is_same(folder: Path, other: str | None) -> bool:
    return other is not None and folder.resolve() == Path(other).resolve()
