"""What a Hugging Face Trainer holds beside the model: its log, best checkpoint and callbacks.

Thread: the user's.
"""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from transformers.trainer_callback import ExportableState

from atoll.errors import CheckpointError
from atoll.script_state.trainer import attributes
from atoll.script_state.trainer.attributes import NAME_IT, is_of_script
from atoll.script_state.trainer.kept_state import KeptState, TrainerPart, Values, bytes_of
from atoll.trainers.huggingface.checkpoints import POSITION_FILE, mark_incomplete, state_in
from atoll.trainers.loaders import gathered

if TYPE_CHECKING:
    from transformers import Trainer, TrainerCallback

    from atoll.trainers.loop.job_loop import JobLoop

_LOSS_COUNTERS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")
_COUNTERS = (*_LOSS_COUNTERS, "current_flos", "_total_train_tokens")
_STATE = ("global_step", "num_input_tokens_seen", "total_flos")
_TOOLS = ("llamafactory.", "swift.", "axolotl.")
"""Their Trainers add only sums for the log. Their callbacks may hold more, and are looked into."""
_CLOCK = ("llamafactory.train.callbacks", "LogCallback")
"""It holds only the times that it logs."""
_EXPORT = "derive it from transformers.trainer_callback.ExportableState, and return that in state()"


class _Best(NamedTuple):
    folder: Path
    metric: float


class TrainerParts:
    """Adds a Trainer's parts to `kept`, and looks after its best checkpoint."""

    def __init__(self, trainer: Trainer, loop: JobLoop, kept: KeptState, own: object) -> None:
        """`own` is atoll's callback."""
        self._trainer, self._loop, self._kept = trainer, loop, kept
        self._lines: list[bytes] = []  # of the log, as JSON
        self._stand_in: tuple[int, float | None] | None = None
        """The job's best step if it is not on this disk, and the metric of the best that is."""
        self._resumed_best: str | None = trainer.state.best_model_checkpoint
        """The best checkpoint of the run that is resumed, which may lie in another folder."""
        callbacks = trainer.callback_handler.callbacks
        known = [trainer, trainer.model, trainer.lr_scheduler, trainer.state, *callbacks]
        known.append(trainer.optimizer)  # The job keeps the loss's weights that it trains.
        if any(
            kind.__module__.startswith("sentence_transformers.") for kind in type(trainer).mro()
        ):
            known.append(getattr(trainer, "accum_loss_components", trainer))  # sums for the log
        kept.parts |= {
            "counters": TrainerPart(self._read_counters, self._load_counters),
            "best": TrainerPart(self._read_best, self._load_best),
            "model": attributes.switches(trainer.model),
        }
        if (scaler := getattr(trainer.accelerator, "scaler", None)) is not None:
            kept.parts["scaler"] = TrainerPart(scaler.state_dict, scaler.load_state_dict)
        if is_of_script(type(trainer)) and not type(trainer).__module__.startswith(_TOOLS):
            kept.parts[type(trainer).__name__] = attributes.undeclared(
                trainer, kept, known, NAME_IT
            )
        for callback in callbacks:
            if callback is own or (type(callback).__module__, type(callback).__name__) == _CLOCK:
                continue
            name, is_exported = kept.name_for(callback), isinstance(callback, ExportableState)
            if is_exported:
                kept.parts[name] = _exported(callback)
            if is_of_script(type(callback)) and not (is_exported and is_of_script(callback.state)):
                name = f"this {name}" if is_exported else name
                kept.parts[name] = attributes.undeclared(callback, kept, known, _EXPORT)
        kept.parts["the script"] = attributes.variables(trainer.model, known)

    def read_log_from(self, entry: int) -> None:
        """Notes that the log has changed from this entry on."""
        del self._lines[entry:]

    def _read_counters(self) -> Values:
        trainer, log = self._trainer, self._trainer.state.log_history
        if len(log) < len(self._lines):
            self._lines = []
        new = log[len(self._lines) :]
        self._lines += [(json.dumps(entry, default=_as_json) + "\n").encode() for entry in new]
        means = getattr(trainer, "_metrics", None)  # TRL's, since it has last logged
        return {
            "trainer": {
                name: getattr(trainer, name) for name in _COUNTERS if name in vars(trainer)
            },
            "state": {name: getattr(trainer.state, name) for name in _STATE},
            "loss": getattr(trainer, "_tr_loss", None),
            "log": bytes_of(b"".join([b"\n", *self._lines])),
            "means": json.dumps(means.get("train", {}) if means else {}, default=_as_json),
        }

    def _load_counters(self, values: Values) -> None:
        trainer = self._trainer
        for owner, names in ((trainer, values["trainer"]), (trainer.state, values["state"])):
            for name in names.keys() & {*_COUNTERS, *_STATE}:
                setattr(owner, name, names[name])
        trainer._initial_num_input_tokens_seen = trainer.state.num_input_tokens_seen
        if values["loss"] is not None:
            trainer._tr_loss.copy_(values["loss"])
        self._lines = values["log"].numpy().tobytes().splitlines(keepends=True)[1:]
        trainer.state.log_history[:] = map(json.loads, self._lines)
        if "train" in (getattr(trainer, "_metrics", None) or ()):
            trainer._metrics["train"].clear()
            trainer._metrics["train"].update(json.loads(values["means"]))

    # --- the best checkpoint ----------------------------------------------------------------------

    def _read_best(self) -> Values:
        state = self._trainer.state
        saved = Path(state.best_model_checkpoint or "-0").name.rpartition("-")[2]
        step = int(saved) if saved.isdecimal() else 0
        return {
            "metric": state.best_metric,
            "step": getattr(state, "best_global_step", None),
            "saved": self._stand_in[0] if self._stand_in else step,
        }

    def _load_best(self, values: Values) -> None:
        """Takes the job's best checkpoint if this disk has it, and otherwise the best that it has.
        An island with other data than the state's goes by its own checkpoints alone."""
        trainer, state = self._trainer, self._trainer.state
        wanted, self._stand_in = values["saved"], None
        if wanted and trainer.args.should_save:
            self._former.bring_back(self._folder(wanted))
        own = gathered(self._bests_on_disk() if trainer.args.should_save else {})[0]
        is_here = wanted == values["step"] and wanted in own
        is_other = is_here and not _is_close(own[wanted].metric, values["metric"])
        if is_other and not self._kept.is_own and self._kept.is_of_silo:
            del own[wanted]  # It is of another run, or of undone steps.
        last = wanted if self._kept.is_of_silo else self._loop.now.steps
        step = max((saved for saved in own if saved <= last), default=None)
        state.best_model_checkpoint = step and str(own[step].folder)
        state.best_metric, state.best_global_step = values["metric"], values["step"]
        if not self._kept.is_of_silo:
            state.best_metric, state.best_global_step = step and own[step].metric, step
        elif wanted and step != wanted:
            self._stand_in = wanted, own[step].metric if step else None

    def _bests_on_disk(self) -> dict[int, _Best]:
        """Returns by its step each complete checkpoint that was the best when it was saved."""
        files = Path(self._trainer.args.output_dir).glob(f"checkpoint-*/{POSITION_FILE}")
        folders = [Path(self._resumed_best)] if self._resumed_best else []
        bests = {}
        for folder in (*folders, *(file.parent for file in files)):
            state = state_in(folder)
            if state and Path(state["best_model_checkpoint"] or "").name == folder.name:
                bests[state["global_step"]] = _Best(folder, state["best_metric"])
        return bests

    @contextlib.contextmanager
    def saving(self, folder: Path) -> Iterator[None]:
        """Surrounds the Trainer's saving, which chooses the best checkpoint and deletes others."""
        args, state = self._trainer.args, self._trainer.state
        step, before = getattr(state, "best_global_step", None), state.best_model_checkpoint
        is_best = step == state.global_step
        may_delete = args.should_save and args.save_total_limit
        if may_delete and is_best and before and Path(before) != folder:
            self._former.add(before, self._loop.round.closed)
        if self._stand_in and not is_best:  # It would take any folder of that step.
            state.best_global_step = None
        try:
            yield
        finally:
            state.best_global_step = step
        if is_best:
            state.best_model_checkpoint, self._stand_in = str(folder), None

    def begin(self) -> None:
        self._former = self._loop.former_bests()

    def end(self) -> None:
        """Leaves the job. An island that was away when the best checkpoint was saved gets its
        weights from another. Raises CheckpointError if none has them."""
        trainer, loop, state = self._trainer, self._loop, self._trainer.state
        args, has_best = trainer.args, state.best_model_checkpoint is not None
        metric = self._stand_in[1] if self._stand_in else state.best_metric
        sign = -1 if args.greater_is_better else 1
        has_result = loop.island.has_result
        loss = sign * metric if has_best and metric is not None else math.inf
        if args.load_best_model_at_end:  # The trainer has loaded it before it calls this.
            self._take_best(sign * loop.end(keeps_model=has_best, loss=loss))
        else:
            loop.stop()
            if args.metric_for_best_model and loop.on_any_island(bool(self._stand_in)):
                load = trainer._load_best_model if has_best else lambda: None
                with loop.saving_best(load, loss) as lowest:
                    self._take_best(sign * lowest)
            loop.end()
        if args.should_save:
            self._former.clear(args.output_dir)
        if self._stand_in and has_result:
            raise CheckpointError(
                "the job's last weights are stored, but its best checkpoint is on no disk of the "
                f"islands that are left; copy {self._folder(self._stand_in[0])} from an island "
                "that has saved it, and start the job again"
            )

    def _take_best(self, metric: float) -> None:
        """Saves the model as the best checkpoint, if its metric is that of the missing one."""
        state = self._trainer.state
        if self._stand_in and _is_close(metric, state.best_metric):
            state.best_model_checkpoint, self._stand_in = str(self._folder(self._stand_in[0])), None
            if self._trainer.args.should_save:  # It cannot be resumed from.
                mark_incomplete(Path(state.best_model_checkpoint))
            self._trainer.save_model(state.best_model_checkpoint, _internal_call=True)

    def _folder(self, step: int) -> Path:
        return Path(self._trainer.args.output_dir, f"checkpoint-{step}")


def _is_close(metric: float, other: float | None) -> bool:
    """Islands with different accelerators measure one model a little differently."""
    return other is not None and math.isclose(metric, other, rel_tol=1e-3)


def _as_json(value: Any) -> object:
    return value.tolist() if hasattr(value, "tolist") else str(value)


def _exported(callback: TrainerCallback) -> TrainerPart:
    """Keeps an `ExportableState`. Its arguments stay those of this script, unless it has changed
    them."""
    made = json.dumps(dict(callback.state().get("args", {})), default=id)

    def read() -> Values:
        arguments = dict(callback.state().get("args", {}))
        is_changed = json.dumps(arguments, default=id) != made
        return {**(arguments if is_changed else {}), **callback.state().get("attributes", {})}

    def load(state: Values) -> None:
        for name, value in state.items():
            setattr(callback, name, value)

    return attributes.declared(read, load)
