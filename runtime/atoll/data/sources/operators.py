"""Takes the tree of operators of a stream of `datasets` apart into one branch for each file.

The library's own `shard` cuts beneath all operators, which changes what many of them mean. Here an
operator passes only if its type shows that the branches together give the same rows. The library
keeps these types private, so one that is unknown here does not pass.

Thread: the user's, except that a stream's thread builds the branches.
"""

from __future__ import annotations

import copy
import io
import itertools
import os
import pickle
from collections import Counter
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, replace
from typing import Any

import xxhash

from atoll.data.generators import seeded
from atoll.data.sources.reading import Undividable

LEAVES = ("ExamplesIterable", "ArrowExamplesIterable")
SHUFFLE = "BufferShuffledExamplesIterable"
SKIP = "SkipExamplesIterable"
DRAWS = "RandomlyCyclingMultiSourcesExamplesIterable"
_BY_ROW = ("FormattedExamplesIterable", "SelectColumnsIterable", "RebatchedArrowExamplesIterable")
_MAPS = ("MappedExamplesIterable", "FilteredExamplesIterable")
BY_ROW = {*LEAVES, *_BY_ROW, *_MAPS}
_NAMES = {
    "TakeExamplesIterable": "take",
    "StepExamplesIterable": "split_dataset_by_node",
    "HorizontallyConcatenatedMultiSourcesExamplesIterable": "concatenate_datasets(axis=1)",
}

_TRIED_ROWS = 64
"""A batched function must give so many rows what it gives each of them alone."""
_MAX_HELD_ROWS = 200_000
"""The first rows of a stream stay in memory while it is divided, so that they are read once."""


@dataclass(frozen=True, slots=True)
class File:
    """One file, and the operators that its rows pass through, innermost first."""

    leaf: Any
    arguments: dict[str, Any]
    above: tuple[Any, ...] = ()
    is_skipped: bool = False

    def branch(self) -> Any:
        node = copy.copy(self.leaf)
        node.kwargs = self.arguments
        for one in self.above:
            node = _over(one, node)
        return node

    @property
    def key(self) -> str:
        """The same in every process: the file's path, or whatever else tells it from the others."""
        values = [one[0] for one in self.arguments.values() if isinstance(one, list) and one]
        plain = [one for one in values if isinstance(one, str | os.PathLike | int | tuple | dict)]
        tables = [one.with_format("arrow") for one in values if hasattr(one, "with_format")]
        return repr([*map(str, plain), *((len(one), one[:2].to_pylist()) for one in tables)])

    @property
    def path(self) -> str:
        """The file's path or URL, or "". A generator's arguments may be samples instead."""
        values = (one[0] for one in self.arguments.values() if isinstance(one, list) and one)
        texts = (str(one) for one in values if isinstance(one, str | os.PathLike))
        is_generator = hasattr(self.leaf, "generate_examples_fn")
        return next((one for one in texts if not is_generator or os.path.exists(one)), "")


@dataclass(frozen=True, slots=True)
class Source:
    """Files whose rows make up `weight` of the stream."""

    files: list[File]
    weight: float = 1.0
    buffer: int = 0
    """The rows that are shuffled together; 0 if they come file after file."""
    lanes: int = 1
    """The files from which that buffer is filled at a time."""


class Divider:
    """Divides the trees of one stream."""

    def __init__(self, *, counts_passes: bool) -> None:
        self._counts_passes = counts_passes
        self._is_by_row: dict[int, bool] = {}
        self._heads: dict[object, tuple[list[Any], Iterator[Any]]] | None = {}

    def with_heads(self, tree: Any) -> Any:
        """Copies a tree. Until `forget_heads`, the copy reads no table of a file twice."""

        def change(node: Any) -> None:
            if kind_of(node) == "ArrowExamplesIterable":
                node.generate_tables_fn = self._remembering(node.generate_tables_fn)

        return copied(tree, change)

    def counting_passes(self) -> Divider:
        """Makes this divider keep the end of an epoch, and returns it."""
        self._counts_passes = True
        return self

    def forget_heads(self) -> None:
        self._heads = None

    def sources(self, node: Any, *, by_table: bool, is_top: bool = True) -> list[Source]:
        """Returns the files of a tree, in several sources if it mixes them by weights.

        `by_table` says whether the node is read in tables, which changes the order of a shuffle.
        `is_top` says that no operator above it counts rows. Raises Undividable.
        """
        kind = kind_of(node)
        if kind in LEAVES:
            from datasets.utils.sharding import _split_gen_kwargs

            parts = _split_gen_kwargs(node.kwargs, max_num_jobs=node.num_shards)
            return [Source([File(node, arguments) for arguments in parts])]
        by_table = kind == _BY_ROW[0] or (bool(node.iter_arrow) if kind in _MAPS else by_table)

        def below(child: Any, *, is_top: bool = is_top) -> list[Source]:
            return self.sources(child, by_table=by_table and bool(child.iter_arrow), is_top=is_top)

        if kind in (*_BY_ROW, *_MAPS):
            sources = below(node.ex_iterable)
            self._check_by_row(node, sources[0].files)
            return [replace(one, files=[_under(node, f) for f in one.files]) for one in sources]
        if kind == "InterleavedShardsExamplesIterable":  # Only a shuffle has this beneath it.
            return below(node.ex_iterable)
        if kind == SHUFFLE:
            child = node.ex_iterable
            lanes = max(1, min(child.num_shards, getattr(child, "max_input_shards", 1)))
            size = node.buffer_size
            return [replace(one, buffer=size + one.buffer, lanes=lanes) for one in below(child)]
        if kind == "RepeatExamplesIterable" and is_top and not self._counts_passes:
            return below(node.ex_iterable)
        if kind == "RepeatExamplesIterable" and (node.num_times or 0) > 0:
            return [joined(below(node.ex_iterable, is_top=False) * node.num_times)]
        if kind == "VerticallyConcatenatedMultiSourcesExamplesIterable":
            return [joined([below(one, is_top=False)[0] for one in node.ex_iterables])]
        if kind == SKIP:
            (source,) = below(node.ex_iterable, is_top=False)
            return [self._skipped(node, source, by_table and bool(node.iter_arrow))]
        if kind in (DRAWS, "CyclingMultiSourcesExamplesIterable"):
            children = node.ex_iterables
            if is_top and not self._counts_passes:
                weights = getattr(node, "probabilities", None)
                weights = [1 / len(children)] * len(children) if weights is None else weights
                pairs = (
                    (w, one)
                    for w, child in zip(weights, children, strict=True)
                    for one in below(child)
                )
                return [replace(one, weight=weight * one.weight) for weight, one in pairs if weight]
            if node.stopping_strategy == "all_exhausted_without_replacement":
                union = joined([below(one, is_top=False)[0] for one in children])
                return [replace(union, buffer=max(1, union.buffer))]
            raise Undividable(
                f'an epoch of interleave_datasets ends by "{node.stopping_strategy}" at a row that '
                'only reading finds (unlike one by "all_exhausted_without_replacement", or a loop '
                "that counts steps)"
            )
        name = "repeat" if kind == "RepeatExamplesIterable" else _NAMES.get(kind)
        raise Undividable(f"{name or type(node).__name__} reaches across this stream's files")

    def _check_by_row(self, node: Any, files: list[File]) -> None:
        if getattr(node, "with_indices", False):
            raise Undividable("a map, a filter or a new column of this stream counts its rows")
        if getattr(node, "drop_last_batch", False) and getattr(node, "batched", True):
            raise Undividable("drop_last_batch reaches across this stream's files")
        if getattr(node, "batched", False):
            key = id(getattr(node, "mask_function", node.function))
            if key not in self._is_by_row:
                alone, together = (_tried(node, files, size) for size in (1, _TRIED_ROWS))
                has_rows = bool(alone) or kind_of(node) == _MAPS[1]
                self._is_by_row[key] = has_rows and alone == together
            if not self._is_by_row[key]:
                raise Undividable("a batched function of this stream combines rows")

    def _skipped(self, node: Any, source: Source, by_table: bool) -> Source:
        """Returns the source without the rows that `skip` drops from the whole stream."""
        files, left = [*source.files], node.n
        if left > _MAX_HELD_ROWS:
            self.forget_heads()
        if source.buffer:
            return replace(source, files=self._without_first(node, files, by_table))
        for at, file in enumerate(files):
            if left <= 0:
                break
            rows = itertools.islice(_rows(file.branch(), by_table), left)
            count = left if at == len(files) - 1 else sum(1 for _ in rows)
            files[at] = replace(_under(_dropping(range(left)), file), is_skipped=count < left)
            left -= count
        return replace(source, files=files)

    def _without_first(self, node: Any, files: list[File], by_table: bool) -> list[File]:
        """Reads the first rows of a shuffled stream, and finds each of them in its file."""
        if node.n > _MAX_HELD_ROWS or any(map(is_unseeded, nodes_of(node))):
            raise Undividable("skip follows a shuffle that has no seed, or drops very many rows")
        taken: Counter[object] = Counter()

        def counting(leaf: Any) -> None:
            if kind_of(leaf) in LEAVES:
                _count_rows(leaf, taken)

        first = itertools.islice(_rows(copied(node.ex_iterable, counting), by_table), node.n)
        held, files = Counter(map(_key_of, first)), [*files]
        for at, file in enumerate(files):
            if count := taken[_identity(file.arguments)]:
                head = replace(file, above=(_taking(count), *file.above))
                dropped = set()
                for index, key in enumerate(map(_key_of, _rows(head.branch(), by_table))):
                    if held[key]:
                        held[key] -= 1
                        dropped.add(index)
                files[at] = _under(_dropping(dropped), file)
        if held.total():
            raise Undividable("skip follows a shuffle of rows that differ on every read")
        return files

    def _remembering(self, generate: Callable[..., Any]) -> Callable[..., Iterator[Any]]:
        def tables(**arguments: Any) -> Iterator[Any]:
            if (heads := self._heads) is None:
                yield from generate(**arguments)
                return
            key = id(generate), _identity(arguments)
            read, rest = heads.get(key) or ([], generate(**arguments))
            heads[key] = read, rest
            try:
                for at in itertools.count():
                    read += itertools.islice(rest, int(at == len(read)))
                    if at == len(read):
                        return
                    yield read[at]
            except Exception:
                heads.pop(key, None)  # Or the file would seem to end here.
                raise

        return tables


def kind_of(node: Any) -> str:
    """Returns the name of an operator's class, or "" if that is not the library's."""
    return type(node).__name__ if type(node).__module__ == "datasets.iterable_dataset" else ""


def nodes_of(tree: Any) -> Iterator[Any]:
    yield tree
    for child in getattr(tree, "ex_iterables", None) or filter(
        None, [getattr(tree, "ex_iterable", None)]
    ):
        yield from nodes_of(child)


def copied(tree: Any, change: Callable[[Any], None] = lambda _: None) -> Any:
    """Copies the operators, which hold a position each, and calls `change` on each copy."""
    node = copy.copy(tree)
    if hasattr(node, "ex_iterable"):
        node.ex_iterable = copied(node.ex_iterable, change)
    if hasattr(node, "ex_iterables"):
        node.ex_iterables = [copied(child, change) for child in node.ex_iterables]
    if hasattr(node, "_sleep_on_threads_shutdown"):  # It would wait 5 s whenever a shuffle ends.
        node._sleep_on_threads_shutdown = False
    change(node)
    return node


def is_unseeded(node: Any) -> bool:
    """Returns whether an operator's seed is from the system, which gives 128 bits."""
    bits = getattr(getattr(node, "generator", None), "bit_generator", None)
    entropy = getattr(getattr(bits, "seed_seq", None), "entropy", 0)
    return isinstance(entropy, int) and entropy >> 64 > 0


def _over(node: Any, child: Any) -> Any:
    node = copy.copy(node)
    node.ex_iterable = child
    return node


def _under(node: Any, file: File) -> File:
    return replace(file, above=(*file.above, node))


def joined(sources: list[Source]) -> Source:
    files = [file for one in sources for file in one.files]
    most = max(sources, key=lambda one: one.buffer, default=Source([]))
    return replace(most, files=files)


def _rows(tree: Any, by_table: bool) -> Iterator[Any]:
    tree._init_state_dict()
    if by_table and tree.iter_arrow:
        batches = (one for _, table in tree.iter_arrow() for one in table.to_batches(_TRIED_ROWS))
        return (row for batch in batches for row in batch.to_pylist())
    return (row for _, row in tree)


def _tried(node: Any, files: list[File], size: int) -> list[bytes]:
    """Returns what a batched function makes of the stream's first rows in batches of this size."""
    from datasets import iterable_dataset as library

    first = [file.branch() for file in [one for one in files if not one.is_skipped][:_TRIED_ROWS]]
    rows = _over(
        _taking(_TRIED_ROWS), library.VerticallyConcatenatedMultiSourcesExamplesIterable(first)
    )
    if node.iter_arrow:
        rows = library.RebatchedArrowExamplesIterable(rows, size, force_convert_to_arrow=True)
    tried = _over(node, rows)
    tried.batch_size = size
    with seeded(0):
        return [*map(_key_of, _rows(tried, by_table=True))]


def _taking(count: int) -> Any:
    from datasets.iterable_dataset import TakeExamplesIterable

    return TakeExamplesIterable(None, count)


def _dropping(indices: Container[int]) -> Any:
    """Returns an operator that drops the rows with these indices."""
    from datasets.iterable_dataset import SkipExamplesIterable

    class Dropping(SkipExamplesIterable):  # type: ignore[misc]
        def __iter__(self) -> Iterator[Any]:
            return (one for at, one in enumerate(self.ex_iterable) if at not in indices)

        def _iter_arrow(self) -> Iterator[Any]:
            begin = 0
            for key, table in self.ex_iterable.iter_arrow():
                kept = [at not in indices for at in range(begin, begin + len(table))]
                begin += len(table)
                if any(kept):
                    yield key, table if all(kept) else table.filter(kept)

    return Dropping(None, 0)


def _identity(arguments: dict[str, Any]) -> object:
    return tuple(id(one[0]) if isinstance(one, list) and one else 0 for one in arguments.values())


def _count_rows(leaf: Any, taken: Counter[object]) -> None:
    """Makes a leaf count the rows that are taken from each of its files."""
    has_tables = hasattr(leaf, "generate_tables_fn")
    name = "generate_tables_fn" if has_tables else "generate_examples_fn"
    generate = getattr(leaf, name)

    def counting(**arguments: Any) -> Iterator[Any]:
        for key, item in generate(**arguments):
            taken[_identity(arguments)] += len(item) if has_tables else 1
            yield key, item

    setattr(leaf, name, counting)


def _key_of(row: Any) -> bytes:
    """Returns bytes that are the same for equal rows."""

    class Pickler(pickle.Pickler):
        def reducer_override(self, one: Any) -> Any:
            is_array = hasattr(one, "tolist") and not isinstance(one, type)
            return (tuple, ([one.tolist()],)) if is_array else NotImplemented

    pickler = Pickler(out := io.BytesIO())
    pickler.fast = True  # Otherwise the bytes would tell which equal parts are one object.
    pickler.dump(row)
    return xxhash.xxh3_128_digest(out.getvalue())
