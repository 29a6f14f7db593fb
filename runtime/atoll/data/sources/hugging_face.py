"""Divides a stream of Hugging Face's `datasets` by its files, or else reads it as one shard.

Thread: the user's, except that a stream's thread opens the shards.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from atoll import errors
from atoll.data.shards.stream import Adapted
from atoll.data.sources import operators
from atoll.data.sources.files import by_files
from atoll.data.sources.iterables import as_one_shard
from atoll.data.sources.operators import Divider, Source, copied, kind_of, nodes_of
from atoll.data.sources.reading import Reading, Undividable
from atoll.data.sources.steadiness import Memory

_MANY_FILES = 32
"""From so many files on, a loop that counts steps reads an interleaved stream as a mixture. Fewer
hold so little that the loop may well reach the end of an epoch, where the two differ."""

_AS_MIXTURE = (
    "the job draws from the sources of interleave_datasets in their proportions, each in an order "
    "of its own, and begins a source anew when it runs out; a loop that counts epochs gets exactly "
    "the stream's rows instead"
)
_RELEASED = (
    "an earlier release began this job, and cut the stream into files beneath its operators. The "
    "job goes on so, because its position counts in those files; skip, take, shuffle and "
    "interleave_datasets then act on each file by itself. Begin a new job to end that"
)


def is_known(data: Any, reading: Reading) -> bool:
    """Returns whether `data` is a stream that is read by the library's own code."""
    if reading.is_released:
        return callable(getattr(data, "shard", None)) and hasattr(data, "num_shards")
    iterate = getattr(type(data), "__iter__", None)
    return getattr(iterate, "__qualname__", "") == "IterableDataset.__iter__" and bool(
        kind_of(data)
    )


def sources_of(data: Any, reading: Reading) -> tuple[Sequence[Adapted], Sequence[float]]:
    """Returns the stream's sources and their weights."""
    if reading.is_released:
        return (_released(data),), (1.0,)
    try:
        division = _Division(data, reading)
        streams, weights = division.streams, [one.weight for one in division.sources[0]]
    except Undividable as error:
        return (_whole(data, reading, str(error)),), (1.0,)
    streams[0].notice = _AS_MIXTURE if len(streams) > 1 else ""
    streams[0].whole = lambda: _whole(data, reading, "")
    return streams, [weight / sum(weights) for weight in weights]


class _Division:
    """The files of a stream in each of its epochs."""

    def __init__(self, data: Any, reading: Reading) -> None:
        """Raises Undividable."""
        if getattr(data, "_starting_state_dict", None):
            raise Undividable("this stream begins at a loaded state")
        self._data, self._reading = data, reading
        split = data._distributed
        is_own = split and (split.rank, split.world_size) == (
            reading.part.index,
            reading.part.count,
        )
        self._splits = [split]
        """How the script's processes split the stream among them, which the job undoes."""
        if is_own:
            self._splits = [replace(split, rank=rank) for rank in range(split.world_size)]
        self._skips = any(kind_of(one) == operators.SKIP for one in nodes_of(data._ex_iterable))
        self._is_constant = not self._skips and bool(is_own or not split)
        """Whether the rows are the same in every epoch, and however the script splits them."""
        self._epochs: dict[int, int] = {}
        self.sources: dict[int, list[Source]] = {}
        divider = Divider(counts_passes=reading.counts_passes)
        try:
            self.sources[0] = self._divided(0, divider)
            self.streams = [self._stream(at) for at in range(len(self.sources[0]))]
        finally:
            divider.forget_heads()

    def _stream(self, index: int) -> Adapted:
        source = self.sources[0][index]

        def rows(number: int, epoch: int) -> Iterable[Any]:
            file = self.sources[self._epochs.get(epoch, 0)][index].files[number]
            if file.is_skipped:
                return ()
            dataset: Iterable[Any] = _dataset(self._data, file.branch())
            return iter(dataset) if self._skips else dataset  # A state would not count the skipped.

        first = next((at for at, file in enumerate(source.files) if not file.is_skipped), 0)
        code = _code_of(self._data)
        stream = by_files(
            rows,
            len(source.files),
            code,
            buffer=source.buffer,
            lanes=source.lanes,
            workers=self._reading.workers,
            first=first,
        )
        stream.name = lambda number: source.files[number].path
        stream.on_pass, stream.has_plain_state = self._prepare, True
        return stream

    def _prepare(self, epoch: int, newest: int) -> None:
        own = _epoch_of(self._data, self._reading, epoch, newest)
        own = self._epochs.setdefault(epoch, 0 if self._is_constant else own)
        if own not in self.sources:
            divider = Divider(counts_passes=self._reading.counts_passes)
            try:
                sources = self._divided(own, divider)
                if [len(one.files) for one in sources] != [one.count for one in self.streams]:
                    raise Undividable("it has another number of files")
            except Undividable as error:
                raise errors.DataError(
                    f"epoch {own} of this stream cannot be divided as the first was: {error}"
                ) from error
            finally:
                divider.forget_heads()
            kept = (0, self._epochs.get(epoch - 1))  # A pass begins with the last one's leftovers.
            self.sources = {at: self.sources[at] for at in kept if at in self.sources} | {
                own: sources
            }

    def _divided(self, epoch: int, divider: Divider) -> list[Source]:
        data, tree = self._data, divider.with_heads(self._data._ex_iterable)
        is_cast = data._formatting or (data.features and tree.features != data.features)
        trees = [tree] if self._is_constant else [*self._of_readers(tree, epoch)]
        memory = Memory(_code_of(data))
        try:
            by_table = bool(is_cast and tree.iter_arrow)
            found = [
                divider.sources(one, by_table=by_table, is_top=len(trees) == 1) for one in trees
            ]
        except Undividable:
            raise
        except Exception as error:
            raise Undividable(f"this stream's first rows raise {type(error).__name__}") from error
        finally:
            memory.keep_changed()
            memory.restore(memory.first)
        sources = found[0] if len(found) == 1 else [operators.joined([one for (one,) in found])]
        if len(sources) > 1 and sum(len(one.files) for one in sources) < _MANY_FILES:
            return self._divided(epoch, divider.counting_passes())
        if not all(one.files for one in sources):
            raise Undividable("this stream has no files")
        is_shuffled = any(kind_of(one) == operators.SHUFFLE for one in nodes_of(tree))
        # A shuffle has put the files into an order that may differ between processes.
        return [
            replace(one, files=sorted(one.files, key=lambda file: file.key)) if is_shuffled else one
            for one in sources
        ]

    def _of_readers(self, tree: Any, epoch: int) -> Iterator[Any]:
        """Yields the trees that the script's processes and their workers read alone."""
        from datasets import IterableDataset
        from datasets.iterable_dataset import shift_ex_examples_rngs

        for split in self._splits:
            dataset = IterableDataset(copied(tree), distributed=split)
            dataset.set_epoch(epoch)
            own, workers = dataset._prepare_ex_iterable_for_iteration(), self._reading.workers
            for worker in range(min(workers, own.num_shards)):
                part = own.shard_data_sources(workers, worker, contiguous=False)
                yield shift_ex_examples_rngs(part, worker)
            if not workers:
                yield own


def _epoch_of(data: Any, reading: Reading, epoch: int, newest: int) -> int:
    """Returns the stream's own epoch in a pass. Only the script may change it, because it can
    change the rows, as after `shuffle` and `skip`. An older pass has a few rows left."""
    return epoch if reading.sets_epoch else max(0, int(data.epoch) - (newest - epoch))


def _dataset(data: Any, tree: Any, **more: Any) -> Any:
    from datasets import IterableDataset

    options = {"formatting": data._formatting, "token_per_repo_id": data._token_per_repo_id}
    return IterableDataset(tree, info=data.info, **options, **more)


def _code_of(data: Any) -> list[Any]:
    """Returns the script's functions in a stream, with their arguments."""
    found: dict[int, Any] = {}
    for node in nodes_of(data._ex_iterable):
        builder = getattr(getattr(node, "generate_examples_fn", None), "__self__", None)
        generator = getattr(getattr(builder, "config", None), "generator", None)
        function = getattr(node, "mask_function", None) or getattr(node, "function", generator)
        found |= {id(one): one for one in (function, getattr(node, "fn_kwargs", None)) if one}
    return [*found.values()]


def _whole(data: Any, reading: Reading, why: str) -> Adapted:
    def seed(node: Any) -> None:
        if kind_of(node) == operators.DRAWS and operators.is_unseeded(node):
            node.generator = np.random.default_rng(0)

    tree, epochs = copied(data._ex_iterable, seed), dict[int, int]()
    shuffles = [one for one in nodes_of(tree) if kind_of(one) == operators.SHUFFLE]

    def rows(epoch: int) -> Iterable[Any]:
        dataset = _dataset(data, copied(tree), distributed=data._distributed)
        dataset.set_epoch(epochs.get(epoch, 0))
        if state := getattr(data, "_starting_state_dict", None):
            dataset.load_state_dict(state)
        return _Stateless(dataset) if shuffles else dataset

    stream = as_one_shard(rows, _code_of(data), reading, "stream", why)
    stream.on_pass = lambda at, newest: epochs.setdefault(at, _epoch_of(data, reading, at, newest))
    stream.has_plain_state = True
    if any(map(operators.is_unseeded, shuffles)):
        stream.obstacle = (
            f"{why or 'each process has other files'}, and its shuffle has no seed; give it one"
        )
    return stream


def _released(data: Any) -> Adapted:
    count, kinds = int(data.num_shards), {*map(kind_of, nodes_of(getattr(data, "_ex_iterable", 0)))}

    def open_shard(number: int, epoch: int) -> Iterable[Any]:
        shard = data.shard(num_shards=count, index=number)
        if kind_of(shard):
            shard._ex_iterable = copied(shard._ex_iterable)
        if hasattr(shard, "set_epoch"):
            shard.set_epoch(epoch)
        return _Stateless(shard) if operators.SHUFFLE in kinds else shard

    stream = Adapted(open_shard, count)
    stream.has_plain_state = bool(kind_of(data))
    stream.notice = _RELEASED if count > 1 and not kinds <= operators.BY_ROW else ""
    return stream


class _Stateless:
    """Hides a stream's state, which lacks the rows in a shuffle's buffer."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[Any]:
        return iter(self._dataset)
