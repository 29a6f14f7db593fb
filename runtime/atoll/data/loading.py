"""Turns index lists into batches: in this thread, in torch's DataLoader with its workers, or by a
data set that reads ahead itself.

Which samples a batch has is settled before it is loaded, and a batch counts only when the user
gets it. So workers may load ahead what they like of a round: what nobody got was not used.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from atoll import errors

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

    from atoll.data.order import Integers

Collate = Callable[[Any], Any]

_OURS = ("batch_size", "shuffle", "sampler", "batch_sampler", "drop_last", "collate_fn")
"""Arguments of DataLoader that say which samples a batch has."""


class Dataset(Protocol):
    """A map-style data set; with `__getitems__`, batches are asked for as a whole."""

    def __len__(self) -> int: ...
    def __getitem__(self, index: int, /) -> Any: ...


Following = Callable[["Integers"], "Integers"]
"""Samples by their places after those of the running round, int64[n]: what this process gets next,
unless an island comes or goes."""


class ReadsAhead(Protocol):
    """A data set that makes whole batches, and reads what comes next while one is used."""

    def read_batches(
        self, lists: Iterable[Integers], following: Following, *, pinned: bool
    ) -> Iterator[Any]:
        """A batch for each list of samples, as `default_collate` makes it; called once a round,
        which may end before the lists do. pinned: in memory from which accelerators copy faster."""


class _Chosen:
    """A batch sampler: the index lists of the running round."""

    def __init__(self) -> None:
        self.lists: Iterable[Sequence[int]] = ()

    def __iter__(self) -> Iterator[Sequence[int]]:
        return iter(self.lists)


class Loader:
    """Loads batches, round after round; its workers live until `close`, and come back after it."""

    def __init__(
        self, dataset: Dataset, collate: Collate | None, *, workers: int, options: Mapping[str, Any]
    ) -> None:
        """collate: torch's default_collate when None. workers: processes that load ahead; 0: none.
        options: further ones of DataLoader.

        Raises MisuseError for a data set that is not map-style, and for options that DataLoader
        does not have, or that are not the caller's.
        """
        import torch
        from torch.utils.data import default_collate

        if not (hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")):
            raise errors.MisuseError(
                f"a {type(dataset).__name__} cannot be divided among islands: give the data set "
                "itself, with len(dataset) and dataset[index], and no DataLoader"
            )
        as_torch_does: Collate = default_collate
        self.dataset = dataset
        self._collate = collate or as_torch_does
        self._chosen = _Chosen()
        self._workers = workers
        self._options = dict(options)
        self._torch = self._make() if workers or options else None
        # As DataLoader does, which leaves it out where there is nothing to copy to.
        self._pinned = bool(options.get("pin_memory")) and torch.cuda.is_available()
        # Workers do what the caller's own function takes time for.
        reads_ahead = callable(getattr(dataset, "read_batches", None))
        self._ahead: Any = dataset if reads_ahead and collate is None else None

    def batches(self, lists: Iterable[Integers], following: Following) -> Iterator[Any]:
        """One batch for each list of indices, in order. following: see `ReadsAhead`."""
        if self._ahead is not None:
            found: Iterator[Any] = self._ahead.read_batches(lists, following, pinned=self._pinned)
            return found
        return self._loaded(each.tolist() for each in lists)

    def _loaded(self, lists: Iterable[Sequence[int]]) -> Iterator[Any]:
        if not self._workers and not self._options:
            return map(self._load, lists)
        if self._torch is None:
            self._torch = self._make()
        # The workers' iterator discards the rest of an interrupted round by itself.
        self._chosen.lists = lists
        return iter(self._torch)

    def close(self) -> None:
        """Ends the workers."""
        self._torch = None

    def _load(self, indices: Sequence[int]) -> Any:
        whole = getattr(self.dataset, "__getitems__", None)
        if whole is not None:
            return self._collate(whole(list(indices)))
        return self._collate([self.dataset[index] for index in indices])

    def _make(self) -> DataLoader[Any]:
        from torch.utils.data import DataLoader

        workers = self._workers
        refused = sorted(set(self._options) & set(_OURS))
        if refused:
            raise errors.MisuseError(
                f"loader: {', '.join(refused)} cannot be set, the job decides which samples a "
                "batch has"
            )
        options: dict[str, Any] = {
            "num_workers": workers,
            "persistent_workers": workers > 0,
            **self._options,
        }
        chosen: Any = self._chosen
        dataset: Any = self.dataset
        try:
            return DataLoader(dataset, batch_sampler=chosen, collate_fn=self._collate, **options)
        except (TypeError, ValueError) as error:
            raise errors.MisuseError(f"loader: {error}") from None
