"""Divides Lightning's validations among the islands, by recording its `validation_step`.

A batch's result lists the step's calls of `log`, of `log_dict` and of the module's torchmetrics.
Every island repeats those calls in the batches' order, so any reduction is exact.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from atoll.model.tensors import children_of
from atoll.system.libraries.overrides import Overrides
from atoll.trainers.lightning.classes import classes
from atoll.trainers.loop.evaluation import Evaluation, raise_if_any
from atoll.trainers.state.attributes import is_of_script

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from atoll.trainers.loop.job_loop import JobLoop

Call = tuple[str, str, tuple[Any, ...], dict[str, Any]]
"""The path of a module, one of its methods, and the arguments."""
_METRIC = "atoll.metric"
"""A dictionary with this key stands for the metric at that path."""


def why_whole(trainer: Trainer) -> str:
    """Says why every island must validate on all rows, as far as the trainer's classes tell."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    if is_of_script(type(loop)) or is_of_script(trainer.strategy.validation_step):
        return "it has its own validation loop"
    if _is_hooked(trainer, "on_validation_batch_start"):
        return "a hook prepares each batch"
    if isinstance(loop._data_fetcher, classes("loops.fetchers:_DataLoaderIterDataFetcher")):
        return "validation_step takes dataloader_iter"
    loaders = () if loop._combined_loader is None else loop._combined_loader.flattened
    for loader, batches in zip(loaders, loop.max_batches, strict=False):
        is_sized = isinstance(loader, torch.utils.data.DataLoader) and batches < math.inf
        if not is_sized or isinstance(loader.dataset, torch.utils.data.IterableDataset):
            return "a stream may not be read twice"
    return ""


class Validations:
    """Divides those of one `fit`."""

    def __init__(self, trainer: Any, loop: JobLoop, overrides: Overrides) -> None:
        self._trainer, self._loop, self._module = trainer, loop, trainer.lightning_module
        self._validation = validation = trainer.fit_loop.epoch_loop.val_loop
        self._evaluation: Evaluation | None = None
        overrides.wrap(validation, "on_run_start", self._divide)
        overrides.wrap(validation, "_evaluation_step", self._replay)

    def _divide(self, start: Callable[[], None]) -> None:
        """The hooks come first, since they may put other weights into the module."""
        start()
        validation, evaluations, self._evaluation = self._validation, self._loop.evaluations, None
        why = why_whole(self._trainer) or "it resumes one" * validation.batch_progress.current.ready
        if evaluations.may_divide("validation", why):
            loaders = validation._combined_loader
            evaluation = Evaluation(evaluations, "validation", [self._module], loaders.flattened)
            evaluation.divide(partial(self._scan, evaluation), len(loaders))
            self._evaluation = evaluation

    # --- recording --------------------------------------------------------------------------------

    def _scan(self, evaluation: Evaluation) -> None:
        fetcher = self._validation._data_fetcher
        self._copies = _copy_of(dict(_metrics_in(self._module)))
        try:
            while (batch := next(fetcher, None)) is not None:
                evaluation.visit(batch, partial(self._record, *batch))
        finally:
            iter(fetcher)

    def _record(self, batch: Any, index: int, loader: int) -> tuple[Any, list[Call]]:
        """Does what Lightning does for a batch, without its hooks, its log and its metrics."""
        trainer, module, validation = self._trainer, self._module, self._validation
        batch = trainer.precision_plugin.convert_input(batch)
        batch = module._on_before_batch_transfer(batch, dataloader_idx=loader)
        batch = trainer.strategy.batch_to_device(batch, dataloader_idx=loader)
        has_several = validation._is_sequential and validation.num_dataloaders > 1
        named = validation._build_kwargs(batch, index, loader if has_several else None)
        arguments = validation._build_step_args_from_hook_kwargs(named, "validation_step")
        calls: list[Call] = []
        with Overrides() as meanwhile:
            meanwhile.set(module, "_current_fx_name", "validation_step")
            for name in ("log", "log_dict"):
                meanwhile.set(module, name, partial(_note, calls, "", name))
            for path, metric in self._copies.items():
                parent, _, name = path.rpartition(".")
                children = children_of(module.get_submodule(parent))
                meanwhile.callback(children.__setitem__, name, children[name])
                children[name] = _StandIn(calls, path, metric)
            output = trainer.strategy.validation_step(*arguments)
        read = {name for _, name, *_ in calls} - {"log", "log_dict", "update", "__call__"}
        raise_if_any(f"validation_step uses a metric's {min(read)}" if read else "")
        return output if _is_hooked(trainer, "on_validation_batch_end") else None, calls

    # --- Lightning's own loop ---------------------------------------------------------------------

    def _replay(self, run: Callable[..., None], *arguments: Any) -> None:
        """`arguments` are the batch, its number, its loader's number and an iterator."""
        with Overrides() as meanwhile:
            if self._evaluation is not None:
                step = partial(self._step, self._evaluation, arguments[:3])
                meanwhile.wrap(self._trainer.strategy, "validation_step", step)
            run(*arguments)

    def _step(
        self, evaluation: Evaluation, batch: object, step: Callable[..., Any], *arguments: Any
    ) -> Any:
        module = self._module
        output, calls = evaluation.result(batch, lambda: (step(*arguments), []))

        def restored(value: Any) -> Any:
            if isinstance(value, Mapping) and _METRIC in value:
                return module.get_submodule(value[_METRIC])
            if type(value) is dict:
                return {key: restored(part) for key, part in value.items()}
            return tree_map_only(torch.Tensor, lambda tensor: tensor.to(module.device), value)

        for path, name, args, kwargs in calls:
            getattr(module.get_submodule(path), name)(*map(restored, args), **restored(kwargs))
        return restored(output) if calls else output


class _StandIn:
    """Takes a metric's place while a step is recorded. `metric` is a copy, which computes."""

    def __init__(self, calls: list[Call], path: str, metric: Any) -> None:
        self._calls, self.path, self._metric = calls, path, metric

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        _note(self._calls, self.path, "__call__", *args, **kwargs)
        return self._metric(*args, **kwargs)

    def update(self, *args: Any, **kwargs: Any) -> None:
        _note(self._calls, self.path, "update", *args, **kwargs)
        self._metric.update(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        """Anything else may read a state that lacks the other islands' batches."""
        _note(self._calls, self.path, name)
        return getattr(self._metric, name)

    def __getitem__(self, key: str) -> Any:
        return self.__getattr__("__getitem__")(key)

    def __iter__(self) -> Any:
        return self.__getattr__("__iter__")()


def _note(calls: list[Call], path: str, name: str, /, *args: Any, **kwargs: Any) -> None:
    def kept(value: torch.Tensor | _StandIn) -> object:
        return {_METRIC: value.path} if isinstance(value, _StandIn) else value.detach().clone()

    calls.append((path, name, *tree_map_only((torch.Tensor, _StandIn), kept, (args, kwargs))))


def _metrics_in(module: torch.nn.Module, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the outermost metrics and collections of torchmetrics, with their paths."""
    for name, child in module.named_children():
        if any(kind.__module__.startswith("torchmetrics.") for kind in type(child).__mro__):
            yield prefix + name, child
        else:
            yield from _metrics_in(child, f"{prefix}{name}.")


def _copy_of(metrics: dict[str, Any]) -> dict[str, Any]:
    """Ends the scan if they cannot be copied. A value from training may still have its graph."""
    held = tree_leaves([vars(part) for metric in metrics.values() for part in metric.modules()])
    graphs = (value for value in held if torch.is_tensor(value) and not value.is_leaf)
    why = ""
    try:
        metrics = copy.deepcopy(metrics, {id(value): value.detach().clone() for value in graphs})
    except (TypeError, RuntimeError) as error:
        why = f"a metric cannot be copied: {error}"
    raise_if_any(why)
    return metrics


def _is_hooked(trainer: Any, hook: str) -> bool:
    """Returns whether the module or a callback has this hook, other than from Lightning."""
    owners = [trainer.lightning_module, *trainer.callbacks]
    return any(is_of_script(getattr(owner, hook)) for owner in owners)
