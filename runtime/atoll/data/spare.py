"""Loads batches outside of the ledger, for a step that must not count. Thread: the user's."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from itertools import islice
from typing import Any

from atoll.data.loading import Loader, collate_or_default, items_of
from atoll.data.order import order_of
from atoll.data.shards.source import Shards, sources_of


def spare_batches(data: Any, arguments: Mapping[str, Any], epoch: int) -> Iterator[Any]:
    """Yields the first batch of a pass once for each batch of a step. `arguments` are those of
    `Session.batches`."""
    import numpy as np

    size, collate = arguments["batch_size"], arguments.get("collate")
    for _ in range(arguments.get("accumulate", 1)):  # The script may change a batch in place.
        if (stream := sources_of(data)) is not None:
            every = _samples_of(stream[0][0], epoch)
            yield from map(collate_or_default(collate), filter(None, [[*islice(every, size)]]))
            continue
        positions, seed = np.arange(min(size, len(data))), arguments.get("seed", 0)
        indices = order_of(data, len(data))(positions, seed=seed, epoch=epoch)
        workers, options = arguments.get("num_workers", 0), arguments.get("loader", {})
        loader = Loader(data, collate, workers=workers, options=options)
        batches = [*loader.batches([indices], lambda at: at[:0])]
        loader.close()
        yield from batches


def batch_parts(data: Any, arguments: Mapping[str, Any]) -> Callable[[int, int, int], Any]:
    """Returns a function that makes a batch of the samples [begin, end) of a batch with a number.
    It reads each sample once, and goes round if the data has too few."""
    import numpy as np

    size, collate = arguments["batch_size"], collate_or_default(arguments.get("collate"))
    stream, read = sources_of(data), list[Any]()
    unread = stream and _samples_of(stream[0][0], 0)

    def indices_of(number: int) -> list[int]:
        positions = np.arange(number * size, (number + 1) * size) % len(data)
        return [*order_of(data, len(data))(positions, seed=0, epoch=0).tolist()]

    @cache
    def samples_of(number: int) -> Any:
        if unread is None:
            return items_of(data, indices_of(number))
        read.extend(islice(unread, max(0, (number + 1) * size - len(read))))
        return [read[at % len(read)] for at in range(number * size, (number + 1) * size)]

    def load(number: int, begin: int, end: int) -> Any:
        if type(samples := samples_of(number)) is list and len(samples) == size:
            return collate([*map(copy.copy, samples[begin:end])])  # `collate` may pop keys.
        return collate(items_of(data, indices_of(number)[begin:end]))

    return load


def _samples_of(shards: Shards, epoch: int) -> Iterator[Any]:
    return (sample for number in range(shards.count) for sample in shards.open(number, epoch))
