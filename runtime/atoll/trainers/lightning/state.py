"""What a Lightning Trainer holds beside the model: its metrics, best checkpoints and callbacks.

Thread: the user's.
"""

from __future__ import annotations

import builtins
import contextlib
import math
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torchmetrics import Metric

from atoll.trainers.lightning.classes import classes
from atoll.trainers.loaders import gathered
from atoll.trainers.state import attributes, final_model
from atoll.trainers.state.attributes import NAME_IT, is_of_script
from atoll.trainers.state.former_bests import FormerBests
from atoll.trainers.state.kept_state import LOST, KeptState, Part, Values

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from atoll.system.libraries.overrides import Overrides
    from atoll.trainers.rounds import TrainerRounds

_SWITCHES = ("prog_bar", "logger", "on_step", "on_epoch", "enable_graph", "add_dataloader_idx")
_HOW_LOGGED = ("fx", "name", "metric_attribute", *_SWITCHES)
_SUMS = ("value", "cumulated_batch_size", "_forward_cache")
_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path", "_last_checkpoint_saved")
_PROGRESS = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
_DECLARE = "give it state_dict() and load_state_dict()"


class TrainerParts:
    """Adds a Trainer's parts to `kept`."""

    def __init__(
        self, trainer: Trainer, rounds: TrainerRounds, kept: KeptState, own: object
    ) -> None:
        """`own` is atoll's callback."""
        self._trainer, self._kept, module = trainer, kept, trainer.lightning_module
        self.savers: list[Saver] = []
        self.declared: set[str] = set()
        """Lightning would load these parts before the first hook of an epoch."""
        schedules = [config.scheduler for config in trainer.lr_scheduler_configs]
        known = [trainer, module, *schedules, *trainer.callbacks]
        plugin = trainer.precision_plugin
        kept.parts |= {
            "model": attributes.switches(module),
            "precision": Part(plugin.state_dict, lambda one: one and plugin.load_state_dict(one)),
            "torchmetrics": Part(
                self._read_states, self._load_states, NAME_IT, True, True, of_0_5=_without_samples
            ),
            "metrics": Part(self._read_logged, self._load_logged),
            type(module).__name__: attributes.undeclared(module, kept, known, NAME_IT),
        }
        for callback in (one for one in trainer.callbacks if one is not own):
            kind, name = type(callback), kept.name_for(callback)
            if isinstance(callback, classes("callbacks:ModelCheckpoint")):
                self.savers.append(saver := Saver(callback, trainer, rounds, len(self.savers)))
                kept.parts[name] = Part(saver.read, saver.load, _DECLARE, True, True)
            elif all(
                kind.state_dict is not one.state_dict for one in classes("callbacks:Callback")
            ):
                is_swa = isinstance(callback, classes("callbacks:StochasticWeightAveraging"))
                load = partial(_load_running_swa, callback) if is_swa else callback.load_state_dict
                kept.parts[name] = attributes.declared(callback.state_dict, load)
                self.declared.add(name)
            if hasattr(callback, "_latest_update_step"):  # WeightAveraging saves it in a hook.
                kept.parts[f"the average of {name}"] = _as_whole(callback._average_model)
            if is_of_script(kind) and not is_of_script(kind.state_dict):
                name = f"this {name}" if name in kept.parts else name
                kept.parts[name] = attributes.undeclared(callback, kept, known, _DECLARE)
        kept.parts["the script"] = attributes.variables(module, [*known, trainer.datamodule])

    def _metrics(self) -> dict[str, Any]:
        modules = self._trainer.lightning_module.named_modules()
        return {name: one for name, one in modules if isinstance(one, Metric)}

    def _read_states(self) -> Values:
        states = {
            name: {key: getattr(one, key) for key in (*one._defaults, "_update_count")}
            for name, one in self._metrics().items()
        }
        lists = [name for name, one in states.items() if any(map(_is_samples, one.values()))]
        lost = lists if self._kept.is_private else []  # They must not leave their site.
        return {name: one for name, one in states.items() if name not in lost} | {LOST: lost}

    def _load_states(self, values: Values) -> None:
        for name, one in self._metrics().items():
            for key in values.get(name, {}).keys() & {*one._defaults, "_update_count"}:
                setattr(one, key, values[name][key])
            one._computed = None

    def _read_logged(self) -> Values:
        """Returns the last value of each metric, and the sums of the epoch so far."""
        sums = [
            {name: getattr(one.meta, name) for name in _HOW_LOGGED}
            | {"sync_dist": one.meta.sync.should, "rank_zero_only": one.meta.sync.rank_zero_only}
            | {"reduce": (one.meta.reduce_fx.__module__, one.meta.reduce_fx.__name__)}
            | {"sums": {name: getattr(one, name, None) for name in _SUMS if one.is_tensor}}
            for one in self._trainer.fit_loop.epoch_loop._results.values()
            if not one.has_reset and one.meta.sync.group is None
        ]
        last = self._trainer._logger_connector._callback_metrics.items()
        return {"last": {name: one for name, one in last if torch.is_tensor(one)}, "sums": sums}

    def _load_logged(self, values: Values) -> None:
        trainer, metrics = self._trainer, self._metrics()
        trainer._logger_connector._callback_metrics.update(values["last"])
        results = trainer.fit_loop.epoch_loop._results
        results.clear()
        for how in values["sums"]:
            sums, (module, reduce) = how.pop("sums"), how.pop("reduce")
            value = sums["value"] if sums else metrics.get(how["metric_attribute"])
            if value is None or reduce not in ("mean", "sum", "min", "max"):
                continue
            how["reduce_fx"] = getattr(builtins if module == "builtins" else torch, reduce)
            results.log(value=value, sync_dist_fn=trainer.strategy.reduce, batch_size=1, **how)
            for name in sums.keys() & _SUMS:
                if sums[name] is not None:
                    setattr(results[f"{how['fx']}.{how['name']}"], name, sums[name])


class Saver:
    """Keeps a ModelCheckpoint's state, with paths that hold on this island."""

    def __init__(self, callback: Any, trainer: Trainer, rounds: TrainerRounds, number: int) -> None:
        self.callback, self._trainer, self._rounds = callback, trainer, rounds
        self._name = f"-{number}" * bool(number)
        self._files = self._listed()
        """Those of earlier runs and of the job's steps. Others are of steps that were undone."""
        self._undone: set[str] = set()
        self._unsure: set[str] = set()
        """The checkpoints that another island has chosen. This disk may have none, or another."""
        self._homes: dict[str, list[str]] = {}
        """The island that has saved each of those, and its path there."""

    def begin(self, overrides: Overrides) -> None:
        self._former = FormerBests(self._rounds.session, self._name)
        if self._trainer.is_global_zero and "://" not in str(self.callback.dirpath):
            with contextlib.suppress(OSError):  # Lightning reports a folder that is of no use.
                self._list_earlier_files()
        overrides.wrap(self.callback, "file_exists", self._exists)
        if self.callback.monitor:
            overrides.wrap(self.callback, "_remove_checkpoint", self._remove)

    @property
    def _listing(self) -> Path:
        return Path(str(self.callback.dirpath), f".atoll-earlier{self._name}")

    def _list_earlier_files(self) -> None:
        """Tells earlier runs' files from those of a start that died before the job stored a round.
        Lightning would keep that start's `last.ckpt`, and write `last-v1.ckpt`."""
        if self._rounds.session.settings.restart and self._listing.exists():
            self._undone = self._files - {*self._listing.read_text().splitlines()}
            self._files -= self._undone
        elif self.callback.save_last or self.callback.save_top_k:
            self._listing.parent.mkdir(parents=True, exist_ok=True)
            self._listing.write_text("\n".join(self._files))

    def is_due(self, step: int) -> bool:
        """Returns whether it may save at the end of this step."""
        every = self.callback._every_n_train_steps
        return bool(every and not step % every)

    def saved(self, path: str) -> None:
        self._files.add(path)
        self._undone.discard(path)
        self._unsure.discard(path)
        self._homes.pop(path, None)

    def read(self) -> Values:
        progress = {name: getattr(self.callback, name, None) for name in _PROGRESS}
        own = {"files": sorted(self._files), "unsure": sorted(self._unsure)}
        island, bests = self._rounds.method.rounds.session.island, self.callback.best_k_models
        homes = {path: self._homes.get(path, [island, path]) for path in bests}
        return {**self.callback.state_dict(), **progress, **own, "homes": homes}

    def load(self, values: Values) -> None:
        callback, is_own = self.callback, self._rounds.kept.is_own
        state = {**self.read(), **values}
        files, unsure, folder = state.pop("files"), state.pop("unsure"), state["dirpath"]
        island, homes = self._rounds.method.rounds.session.island, state.pop("homes")
        own = {path: there for path, (saver, there) in homes.items() if saver == island}

        def here(path: str) -> str:
            if path in own:
                return str(own[path])
            is_moved = path and not is_own and folder and path.startswith(folder)
            return str(callback.dirpath) + path.removeprefix(folder) if is_moved else path

        state |= {name: here(state[name]) for name in _PATHS}
        state["best_k_models"] = {here(path): one for path, one in state["best_k_models"].items()}
        # A logger gives each start another folder, and Lightning would then forget the best.
        callback.load_state_dict(state | {"dirpath": callback.dirpath})
        for name in _PROGRESS:
            setattr(callback, name, state[name])
        self._unsure = {*unsure} if is_own else {*callback.best_k_models} - {*own.values()}
        self._homes = {here(path): [*home] for path, home in homes.items()}
        if self._trainer.is_global_zero:
            for path in callback.best_k_models:
                self._former.bring_back(path)
        if is_own:
            self._files = {*files}
            self._undone = self._listed() - self._files

    def _listed(self) -> set[str]:
        folder = str(self.callback.dirpath)
        names = os.listdir(folder) if os.path.isdir(folder) else ()
        return {os.path.join(folder, name) for name in names}

    def _exists(self, exists: Callable[..., bool], path: str, trainer: Trainer) -> bool:
        """Lets a file of undone steps be replaced. The first process's answer counts."""
        return exists(path + ".undone" * (path in self._undone), trainer)

    def _remove(self, remove: Callable[..., None], trainer: Trainer, path: str) -> None:
        if trainer.is_global_zero:
            self._former.add(path, self._rounds.method.round)
        self._files.discard(path)
        remove(trainer, path)

    def fetch_best(self) -> None:
        """Gives the best checkpoint's weights to the islands that were away when it was saved.
        All islands call it at the job's end."""
        callback, trainer, rounds = self.callback, self._trainer, self._rounds
        if not callback.monitor or not callback.save_top_k or "://" in str(callback.dirpath):
            return
        path = callback.best_model_path
        has_file = gathered(os.path.exists(path))[0]
        lacks = bool(path) and (not has_file or gathered(path in self._unsure)[0])
        sharding = ("ModelParallelStrategy", "FSDPStrategy", "DeepSpeedStrategy")
        is_sharded = any(kind.__name__ in sharding for kind in type(trainer.strategy).__mro__)
        loss = math.inf
        if rounds.can_compare and not is_sharded and final_model.on_any(rounds.session, lacks):
            checkpoint = {"state_dict": {"none": torch.zeros(1)}}
            if trainer.is_global_zero and has_file:
                checkpoint = torch.load(path, "cpu", mmap=True, weights_only=False)
            elif trainer.is_global_zero:
                checkpoint = trainer._checkpoint_connector.dump_checkpoint(True)
            weights = checkpoint["state_dict"].items()
            own = {name: one.cpu() for name, one in weights if torch.is_tensor(one)}
            if path and not lacks:
                loss = float(callback.best_model_score) * (1 if callback.mode == "min" else -1)
            best, loss = final_model.best_of_islands(rounds.session, own, loss)
            if lacks and loss < math.inf and not (has_file and best is own):
                if trainer.is_global_zero:
                    checkpoint = trainer._checkpoint_connector.dump_checkpoint(True)
                    checkpoint["state_dict"].update(best)
                    trainer.strategy.checkpoint_io.save_checkpoint(checkpoint, path)
                trainer.strategy.barrier()
        if lacks and loss == math.inf and not rounds.session.leaving:
            rounds.kept.warn(
                f"the job's best checkpoint was saved by an island that could not send it, so "
                f"{path} {'may be an older one' if has_file else 'is missing'}; copy it from there"
            )

    def end(self) -> None:
        if self._trainer.is_global_zero:
            with contextlib.suppress(OSError):
                self._listing.unlink()
            for folder in {os.path.dirname(path) for path in self._files}:
                self._former.clear(folder)


def _load_running_swa(callback: Any, state: Values) -> None:
    """StochasticWeightAveraging itself takes a state only before it has begun to average."""
    callback.load_state_dict(state)
    if callback._swa_scheduler is not None and state["scheduler_state"]:
        callback._swa_scheduler.load_state_dict(state["scheduler_state"])
        callback.n_averaged.fill_(state["n_averaged"])


def _as_whole(module: torch.nn.Module) -> Part:
    """Makes a module's tensors one value, which is small or large as a whole."""
    return attributes.declared(
        lambda: {"tensors": module.state_dict()},
        lambda state: module.load_state_dict(state["tensors"]),
    )


def _without_samples(states: Values) -> Values:
    return {
        n: one for n, one in states.items() if n == LOST or not any(map(_is_samples, one.values()))
    }


def _is_samples(value: object) -> bool:
    return isinstance(value, list) and bool(value)
