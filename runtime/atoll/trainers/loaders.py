"""Turns a trainer's data loader into arguments of `Session.batches`.

A DataLoader is taken apart into its data set, order and batch size. Any other loader, and one that
gives each process other samples, is read as a stream whose samples are whole batches.

Thread: the user's. All processes of an island call `data_of` together.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist
from torch.utils import data as torch_data

from atoll.data import content as contents
from atoll.data.generators import seeded
from atoll.data.order import order_of
from atoll.data.probing import content_of, content_of_stream
from atoll.data.ranks import WHOLE, DataRank
from atoll.data.shards.source import Shards, shards_of

if TYPE_CHECKING:
    from atoll.data.order import Integers

_WORKER_OPTIONS = ("worker_init_fn", "prefetch_factor", "multiprocessing_context", "timeout")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerData:
    """A data set or a stream, and how to read it. `length` is a stream's, if known."""

    dataset: Any
    content: contents.Content
    arguments: Mapping[str, Any] = field(default_factory=dict)
    length: int = 0


def data_of(
    loader: Any, part: DataRank, *, accumulate: int, seed: int, most_batches: int | None = None
) -> TrainerData:
    """Describes a loader, as its trainer has prepared it for the process `part`.

    Args:
        accumulate: The batches of an optimizer step.
        most_batches: Limits a pass to so many batches of each process of one island.
    """
    # Accelerate's loaders read one batch ahead, and communicate.
    plain = getattr(loader, "base_dataloader", loader)
    data = None
    if type(plain).__iter__.__qualname__.split(".")[0] in ("DataLoader", "StatefulDataLoader"):
        splits = any(getattr(one, "split_batches", 0) for one in (loader, plain.batch_sampler))
        data = _taken_apart(plain, part, most_batches, splits=splits)
    summaries = gathered(None if data is None else data.content)
    if data is None or any(
        one is None or contents.difference(one, summaries[0]) for one in summaries
    ):
        length = 0
        with contextlib.suppress(TypeError, NotImplementedError):
            length = len(plain)
        length = min(filter(None, (length, most_batches)), default=0)
        data = whole_batches(Shards(lambda _: _Batches(plain, most_batches), 1), length)
    arguments = {**data.arguments, "accumulate": accumulate, "seed": gathered(seed)[0] % (1 << 31)}
    return replace(data, arguments=arguments)


def whole_batches(stream: Shards, length: int = 0) -> TrainerData:
    """Describes a stream that gives each process its own batches, as `Batch` objects."""
    arguments = {"batch_size": 1, "collate": lambda one: one[0].value, "data_parallel": WHOLE}
    content, length = content_of_stream([stream]), min(gathered(length))
    return TrainerData(dataset=stream, content=content, arguments=arguments, length=length)


@dataclass(frozen=True, slots=True)
class Batch:
    """Hides a batch from the check that the processes with one data rank read equal samples."""

    value: Any


def gathered(value: Any) -> list[Any]:
    """Returns the value of each process of this island."""
    values = [value] * (dist.get_world_size() if dist.is_initialized() else 1)
    if len(values) > 1:
        dist.all_gather_object(values, value)
    return values


def reseed(loader: Any, seed: int) -> None:
    """Makes a loader that its trainer keeps shuffle by this island's seed."""
    for sampler in _samplers_of(loader):
        if hasattr(sampler, "initial_seed"):  # Accelerate's
            sampler.initial_seed = seed
        elif isinstance(sampler, torch_data.RandomSampler) and sampler.generator is None:
            sampler.generator = torch.Generator().manual_seed(seed)
        elif isinstance(sampler, torch_data.DistributedSampler) and dist.is_initialized():
            # One that divides the data among islands needs the same seed on all.
            sampler.seed = seed if sampler.num_replicas == dist.get_world_size() else sampler.seed


def _samplers_of(loader: Any) -> Iterator[Any]:
    """Yields a loader's batch sampler and the samplers inside it, outermost first."""
    inner = loader
    while True:
        parts = (getattr(inner, name, None) for name in ("batch_sampler", "sampler"))
        if (inner := next((part for part in parts if part is not None), None)) is None:
            return
        yield inner


def _taken_apart(
    loader: Any, part: DataRank, most: int | None, *, splits: bool
) -> TrainerData | None:
    batches, dataset = loader.batch_sampler, loader.dataset
    if type(batches).__name__ == "BatchSamplerShard":
        batches = batches.batch_sampler
    if type(batches).__name__ != "BatchSampler":
        return None
    size = batches.batch_size // (part.count if splits else 1)
    arguments = {"batch_size": size, "drop_last": batches.drop_last, "data_parallel": part}
    arguments["collate"] = loader.collate_fn
    workers = {name: getattr(loader, name) for name in _WORKER_OPTIONS if loader.num_workers}
    if isinstance(dataset, torch_data.IterableDataset):
        if type(dataset).__name__ == "IterableDatasetShard":
            dataset = loader.dataset.dataset
        stream = shards_of(dataset) if hasattr(dataset, "num_shards") else None
        stream = stream or Shards(lambda _: _Samples(dataset, loader.num_workers, workers), 1)
        content = "" if most else content_of_stream([stream])
        length = len(dataset) if hasattr(dataset, "__len__") else 0
        data = TrainerData(dataset=stream, content=content, arguments=arguments, length=length)
        return data if content else None
    arguments["num_workers"] = loader.num_workers
    pins = loader.pin_memory and torch.cuda.is_available()
    arguments["loader"] = workers | ({"pin_memory": True} if pins else {})
    sampler = _for_one_process(batches.sampler, part)
    if not hasattr(sampler, "__len__"):
        return None
    length = min(len(sampler), most * size * part.count if most else len(sampler))
    if _shuffles_all(sampler) and length == len(dataset):
        return TrainerData(dataset=dataset, content=content_of(dataset), arguments=arguments)
    ordered = Ordered(dataset, sampler, length)
    return TrainerData(dataset=ordered, content=ordered.content(), arguments=arguments)


def _for_one_process(sampler: Any, part: DataRank) -> Any:
    """Undoes a DistributedSampler that divides the data among this island's processes."""
    kind = type(sampler).__name__
    if kind.startswith("DistributedSampler") and sampler.num_replicas == part.count:
        if hasattr(sampler.dataset, "_sampler"):  # Lightning's wrapper around the user's sampler
            return sampler.dataset._sampler
        plain = torch_data.RandomSampler if sampler.shuffle else torch_data.SequentialSampler
        return plain(sampler.dataset)
    return sampler


def _shuffles_all(sampler: Any) -> bool:
    is_random = type(sampler).__name__ in ("RandomSampler", "SeedableRandomSampler")
    return is_random and not sampler.replacement and len(sampler) == len(sampler.data_source)


class Ordered:
    """A data set whose passes are the first `length` indices of a sampler.

    The sampler is seeded by the job, so that all islands draw the same ones.
    """

    def __init__(self, dataset: Any, sampler: Any, length: int) -> None:
        self._dataset, self._sampler, self._length = dataset, sampler, length
        self._is_listed = not (
            _shuffles_all(sampler) or type(sampler) is torch_data.SequentialSampler
        )
        self._drawn: dict[tuple[int, int], Integers] = {}

    def __getattr__(self, name: str) -> Any:
        if name not in ("fingerprint", "set_epoch", "__getitems__"):
            raise AttributeError(name)
        return getattr(self._dataset, name)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> Any:
        return self._dataset[index]

    def content(self) -> contents.Content:
        if not self._is_listed:
            return content_of(self._dataset)
        order = self._draw(0, 0)
        # A sampler may give each island other samples of one data set with a fingerprint.
        return content_of(self._dataset, order) or content_of(order)

    def sample_order(self, positions: Integers, *, seed: int, epoch: int) -> Integers:
        """Implements `SampleOrder`."""
        if _shuffles_all(self._sampler):
            return order_of(self._dataset, len(self._sampler))(positions, seed=seed, epoch=epoch)
        if not self._is_listed:
            return positions
        if (seed, epoch) not in self._drawn:  # A pass begins with the last one's leftovers.
            self._drawn = {key: one for key, one in self._drawn.items() if key[1] >= epoch - 1}
            self._drawn[seed, epoch] = self._draw(seed, epoch)
        return self._drawn[seed, epoch][positions]

    def _draw(self, seed: int, epoch: int) -> Integers:
        _set_epoch([self._sampler], epoch)
        if isinstance(generator := getattr(self._sampler, "generator", None), torch.Generator):
            generator.manual_seed(seed + epoch)
        with seeded(seed + epoch):
            return np.fromiter(self._sampler, np.int64, self._length)


class _Samples:
    """Reads an IterableDataset, with the loader's workers if it has any."""

    def __init__(self, dataset: Any, workers: int, options: Mapping[str, Any]) -> None:
        self.set_epoch = functools.partial(_set_epoch, [dataset])
        self._samples: Iterable[Any] = dataset
        if workers:
            self._samples = torch_data.DataLoader(
                dataset, batch_size=None, num_workers=workers, collate_fn=_unchanged, **options
            )

    def __iter__(self) -> Iterator[Any]:
        return iter(self._samples)


class _Batches:
    """Reads up to `most` batches of any loader."""

    def __init__(self, loader: Any, most: int | None) -> None:
        self._loader, self._most = loader, most

    def set_epoch(self, epoch: int) -> None:
        loader = self._loader
        _set_epoch([loader, getattr(loader, "dataset", None), *_samplers_of(loader)], epoch)

    def __iter__(self) -> Iterator[Batch]:
        return map(Batch, itertools.islice(self._loader, self._most))


def _set_epoch(parts: Iterable[Any], epoch: int) -> None:
    for part in parts:
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def _unchanged(sample: Any) -> Any:
    return sample
