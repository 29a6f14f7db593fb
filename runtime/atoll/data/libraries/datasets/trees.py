"""Reads and changes the tree of operators that a stream of `datasets` is made of.

Thread: the user's, except that a stream's thread builds the branches.
"""

from __future__ import annotations

import copy
import io
import itertools
import os
import pickle
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import xxhash

if TYPE_CHECKING:
    from datasets import IterableDataset

Node = Any
"""An operator or a leaf. Each release has other classes for them, and keeps them private."""

LEAVES = (
    *("ExamplesIterable", "ArrowExamplesIterable"),
    *("ShuffledDataSourcesExamplesIterable", "ShuffledDataSourcesArrowExamplesIterable"),  # to 4.5
)
SHUFFLE = "BufferShuffledExamplesIterable"
SKIP = "SkipExamplesIterable"
FILTER = "FilteredExamplesIterable"
DRAWS = "RandomlyCyclingMultiSourcesExamplesIterable"
FORMATS = ("FormattedExamplesIterable", "SelectColumnsIterable", "RebatchedArrowExamplesIterable")
MAPS = ("MappedExamplesIterable", FILTER)
BY_ROW = {*LEAVES, *FORMATS, *MAPS}

TRIED_ROWS = 64
"""Functions are tried on so many rows."""

Heads = dict[object, tuple[list[Any], Iterator[Any]]]
"""The tables that have been read of some files, and the iterators that give the others."""


@dataclass(frozen=True, slots=True)
class File:
    """A leaf of one file, and the operators that its rows pass through, innermost first."""

    leaf: Node
    serial: int
    """Counts the files in the order of the tree."""
    above: tuple[Node, ...] = ()
    part: int | None = None
    """The index of its source in an `interleave_datasets` whose rows have been counted."""
    length: int = 0
    """The rows that it gives there."""
    kept: list[bytes] | None = None
    """Its pickled tables or rows, if they are still in memory from counting them."""

    def under(self, node: Node) -> File:
        return replace(self, above=(*self.above, node))

    def branch(self) -> Node:
        node, kept = copy.copy(self.leaf), self.kept
        if kept is not None:
            node = read_by(node, lambda *_: map(pickle.loads, kept))
        for operator in self.above:
            node = over(operator, node)
        return node

    @property
    def key(self) -> str:
        """The same in every process: the file's path, or whatever else tells it from the others."""
        values = _sharded(self.leaf.kwargs)
        plain = [
            value for value in values if isinstance(value, str | os.PathLike | int | tuple | dict)
        ]
        tables = [value.with_format("arrow") for value in values if hasattr(value, "with_format")]
        return repr([*map(str, plain), *((len(table), table[:2].to_pylist()) for table in tables)])

    @property
    def functions(self) -> tuple[int, ...]:
        """Identifies the script's functions that its rows pass through, within this process."""
        return tuple(map(id, filter(None, map(function_of, (self.leaf, *self.above)))))

    @property
    def identity(self) -> object:
        """The same for files that are known to give the same rows, within this process."""
        return identity_of(reader_of(self.leaf), self.leaf.kwargs), self.functions

    @property
    def path(self) -> str:
        """The file's path or URL, or "". A generator's arguments may be samples instead."""
        values = _sharded(self.leaf.kwargs)
        texts = (str(value) for value in values if isinstance(value, str | os.PathLike))
        return next((text for text in texts if self.leaf.iter_arrow or os.path.exists(text)), "")


def kind_of(node: object) -> str:
    """Returns the name of an operator's class, or "" if that is not the library's."""
    return type(node).__name__ if type(node).__module__ == "datasets.iterable_dataset" else ""


def nodes_of(tree: Node) -> Iterator[Node]:
    yield tree
    for child in getattr(tree, "ex_iterables", [getattr(tree, "ex_iterable", None)]):
        yield from () if child is None else nodes_of(child)


def function_of(node: Node) -> Any:
    """Returns the function that the script has given an operator or a generator's leaf, if any."""
    builder = getattr(getattr(node, "generate_examples_fn", None), "__self__", None)
    generator = getattr(getattr(builder, "config", None), "generator", None)
    return getattr(node, "mask_function", None) or getattr(node, "function", generator)


def reader_of(leaf: Node) -> Any:
    """Returns the function that opens a leaf's files."""
    return leaf.generate_tables_fn if leaf.iter_arrow else leaf.generate_examples_fn


def set_reader(leaf: Node, read: Callable[..., Iterator[Any]]) -> None:
    setattr(leaf, "generate_tables_fn" if leaf.iter_arrow else "generate_examples_fn", read)


def arguments_of(leaf: Node) -> list[dict[str, Any]]:
    """Returns the reader's arguments for each of a leaf's files."""
    from datasets.utils.sharding import _split_gen_kwargs

    return [*_split_gen_kwargs(leaf.kwargs, max_num_jobs=leaf.num_shards)]


def identity_of(read: Any, arguments: dict[str, Any]) -> object:
    return id(read), *map(id, _sharded(arguments))


def _sharded(arguments: dict[str, Any]) -> list[Any]:
    return [value[0] for value in arguments.values() if isinstance(value, list) and value]


def is_unseeded(node: Node) -> bool:
    """Returns whether an operator's seed is from the system, which gives 128 bits."""
    bits = getattr(getattr(node, "generator", None), "bit_generator", None)
    entropy = getattr(getattr(bits, "seed_seq", None), "entropy", 0)
    return isinstance(entropy, int) and entropy >> 64 > 0


def copied(tree: Node, change: Callable[[Node], None] = lambda _: None) -> Node:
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


def seeded(data: IterableDataset) -> Node:
    """Copies a stream's tree, and gives a seed to an `interleave_datasets` that has none."""

    def seed(node: Node) -> None:
        if kind_of(node) == DRAWS and is_unseeded(node):
            node.generator = np.random.default_rng(0)

    return copied(data._ex_iterable, seed)


def as_seeded(node: Node) -> None:
    """Keeps an operator's random state, and takes away the sign that `is_unseeded` sees."""
    if is_unseeded(node):
        state, node.generator = node.generator.bit_generator.state, np.random.default_rng(0)
        node.generator.bit_generator.state = state


def twin(data: IterableDataset, tree: Node, epoch: int, **changes: object) -> IterableDataset:
    """Returns a stream with another tree, and all other attributes of `data`, known or not."""
    other = object.__new__(type(data))  # `copy.copy` would share the attributes' dictionary.
    vars(other).update(vars(data), _ex_iterable=tree, _epoch=epoch, **changes)
    return other


def read_by(tree: Node, read: Callable[[Node, dict[str, Any]], Iterator[Any]]) -> Node:
    """Copies a tree, whose files are then opened by `read(leaf, arguments)`."""

    def change(node: Node) -> None:
        if kind_of(node) in LEAVES:
            leaf = copy.copy(node)
            set_reader(node, lambda **arguments: read(leaf, arguments))

    return copied(tree, change)


def through(heads: Heads, leaf: Node, arguments: dict[str, Any]) -> Iterator[Any]:
    """Opens a file so that no table is read twice. A generator may give other rows each time."""
    items, key = reader_of(leaf)(**arguments), identity_of(reader_of(leaf), arguments)
    read, rest = heads.setdefault(key, ([], items)) if leaf.iter_arrow else ([], items)
    try:
        for at in itertools.count():
            read += itertools.islice(rest, int(at == len(read)))
            if at == len(read):
                return
            yield read[at]
    except Exception:
        heads.pop(key, None)  # Or the file would seem to end here.
        raise


def over(node: Node, child: Node) -> Node:
    node = copy.copy(node)
    node.ex_iterable = child
    return node


def taking(count: int) -> Node:
    from datasets.iterable_dataset import TakeExamplesIterable

    return TakeExamplesIterable(None, count)


def selecting(keeps: Callable[[int], object]) -> Node:
    """Returns an operator that keeps the rows whose index `keeps` accepts."""
    from datasets.iterable_dataset import SkipExamplesIterable

    class Selecting(SkipExamplesIterable):
        def __iter__(self) -> Iterator[Any]:
            return (row for at, row in enumerate(self.ex_iterable) if keeps(at))

        def _iter_arrow(self) -> Iterator[Any]:
            begin = 0
            for key, table in self.ex_iterable.iter_arrow():
                kept = [bool(keeps(at)) for at in range(begin, begin + len(table))]
                begin += len(table)
                if any(kept):
                    yield key, table if all(kept) else table.filter(kept)

    return Selecting(None, 0)


def keys_of(tree: Node, by_table: bool, most: int | None = None) -> list[bytes]:
    """Reads the first rows of a tree, and returns bytes that are the same for equal rows."""

    class Pickler(pickle.Pickler):
        def reducer_override(self, one: Any) -> Any:
            is_array = hasattr(one, "tolist") and not isinstance(one, type)
            return (tuple, ([one.tolist()],)) if is_array else NotImplemented

    def key_of(row: Any) -> bytes:
        pickler = Pickler(out := io.BytesIO())
        pickler.fast = True  # Otherwise the bytes would tell which equal parts are one object.
        pickler.dump(row)
        return xxhash.xxh3_128_digest(out.getvalue())

    tree._init_state_dict()
    if by_table and tree.iter_arrow:
        batches = (
            batch for _, table in tree.iter_arrow() for batch in table.to_batches(TRIED_ROWS)
        )
        rows = (row for batch in batches for row in batch.to_pylist())
    else:
        rows = (row for _, row in tree)
    return [*map(key_of, itertools.islice(rows, most))]
