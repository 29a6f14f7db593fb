"""The user-facing stream types, and adapters for torch and Hugging Face iterable data sets."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from atoll import errors

logger = logging.getLogger(__name__)

OpenShard = Callable[[int], Iterable[Any]]


class Shards:
    """A stream of samples, divided into shards of unknown length.

    stream = atoll.Shards(open_shard, count=1024)
    for batch in session.batches(stream, batch_size=16): ...
    """

    def __init__(self, open_shard: OpenShard, count: int, *, fingerprint: str = "") -> None:
        """Defines the stream; no shard is opened yet.

        Args:
            open_shard: Takes a shard number in [0, count) and returns an iterable that yields the
                same samples in the same order every time. If the iterable has `state_dict()` and
                `load_state_dict()`, another process can resume it without rereading the beginning.
                If it has `set_epoch(epoch)`, that is called with the number of the pass.
            count: The number of shards.
            fingerprint: Any text. An island whose fingerprint differs from the job's is refused.

        Raises:
            MisuseError: `open_shard` is not callable, or `count` is less than 1.
        """
        if not callable(open_shard):
            raise errors.MisuseError(f"open_shard must be a function, not {open_shard!r}")
        if not isinstance(count, int) or count < 1:
            raise errors.MisuseError(f"count must be at least 1 shard, not {count!r}")
        self.count = count
        self.fingerprint = fingerprint
        self._open_shard = open_shard

    def __repr__(self) -> str:
        return f"Shards({self._open_shard!r}, count={self.count})"

    def prepare(self, seed: int, epoch: int) -> None:
        """Called on the script's thread in each round, before a shard of that pass is opened."""

    def open(self, number: int, epoch: int) -> Iterable[Any]:
        """Opens shard `number` for pass `epoch`. Exceptions of `open_shard` propagate."""
        shard = self._open_shard(number)
        set_epoch = getattr(shard, "set_epoch", None)
        if callable(set_epoch):
            set_epoch(epoch)
        return shard


class ShardMixture:
    """Combines several streams, each of which provides a fixed fraction of the samples.

        stream = atoll.ShardMixture([web, code], weights=[0.8, 0.2])

    Each stream starts its next pass as soon as it finishes one, independently of the others.
    """

    def __init__(self, sources: Iterable[Any], weights: Iterable[float]) -> None:
        """Each source is a `Shards` or any other stream that `session.batches` accepts. Raises
        MisuseError unless every source has a positive weight."""
        given, parts = list(sources), [float(weight) for weight in weights]
        if len(given) != len(parts) or not given:
            raise errors.MisuseError(
                f"ShardMixture got {len(given)} sources and {len(parts)} weights; pass at least "
                "one source, and one weight for each"
            )
        if not all(weight > 0 and math.isfinite(weight) for weight in parts):
            raise errors.MisuseError(f"weights must be above 0, not {parts}")
        converted = [shards_of(source) for source in given]
        for source, shards in zip(given, converted, strict=True):
            if shards is None:
                raise errors.MisuseError(f"a {type(source).__name__} is not a stream of shards")
        self.sources = tuple(shards for shards in converted if shards is not None)
        """The streams, each converted to `Shards`, in the order given."""
        self.weights = tuple(weight / math.fsum(parts) for weight in parts)
        """Each source's fraction of the samples. The fractions sum to 1."""


def sources_of(data: Any) -> tuple[Sequence[Shards], Sequence[float]] | None:
    """Returns a stream's sources and their weights, or None if `data` is not a stream."""
    if isinstance(data, ShardMixture):
        return data.sources, data.weights
    shards = shards_of(data)
    return None if shards is None else ((shards,), (1.0,))


def shards_of(data: Any) -> Shards | None:
    """Converts a stream to `Shards`; returns None if `data` is not a stream.

    Raises MisuseError for a plain iterable, which cannot be divided among islands.
    """
    if isinstance(data, Shards):
        return data
    from torch.utils.data import IterableDataset

    only_iterates = getattr(type(data), "__getitem__", None) is IterableDataset.__getitem__
    if hasattr(data, "__len__") and not only_iterates:
        return None
    if callable(getattr(data, "shard", None)) and hasattr(data, "num_shards"):
        return _from_hugging_face(data)
    if isinstance(data, IterableDataset):
        logger.warning(
            "every process reads all of this %s and keeps its share, so it must give the same "
            "samples everywhere; atoll.Shards(open_shard, count=...) divides the reading, too",
            type(data).__name__,
        )
        return Shards(lambda number: data, count=1)
    if hasattr(data, "__iter__"):
        raise errors.MisuseError(
            f"a {type(data).__name__} cannot be divided among islands as it is; say how its shards "
            "are opened: atoll.Shards(open_shard, count=...), or atoll.Shards(lambda number: data, "
            "count=1) for one that all islands read through"
        )
    return None


def _from_hugging_face(data: Any) -> Shards:
    """Wraps an `IterableDataset` of Hugging Face's `datasets`, keeping its shards."""
    count = int(data.num_shards)

    def open_shard(number: int) -> Iterable[Any]:
        shard: Iterable[Any] = data.shard(num_shards=count, index=number)
        return shard

    return Shards(open_shard, count)
