"""The entry point of `Session.batches` for streams."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from atoll import errors
from atoll.data.agreement import Topic
from atoll.data.shards.batches import OwnBatches, Plans, StreamSource
from atoll.data.shards.island_channel import GathersInIsland, IslandChannel
from atoll.data.shards.reader import StreamReader
from atoll.data.shards.stream import Adapted

if TYPE_CHECKING:
    from atoll.data.batches import Cursor
    from atoll.data.ranks import DataRank
    from atoll.data.shards.batches import StreamMethod
    from atoll.data.shards.plan import ShardPlan
    from atoll.data.shards.stream import Shards

Collate = Callable[[Any], Any]

_CLOSE_TIMEOUT_S = 2.0


class StreamSession(GathersInIsland, Protocol):
    """The part of a session that streams need."""

    @property
    def peer_id(self) -> bytes: ...
    @property
    def shards(self) -> int: ...


class StreamCalls:
    """Keeps a session's stream reader open between calls, so that a call can resume the last
    one."""

    def __init__(
        self,
        session: StreamSession,
        cursor: Cursor,
        is_leaving: Callable[[], bool],
        leave: Callable[[], None],
        compare: Callable[[Plans, Plans], Plans | None],
    ) -> None:
        """The functions are passed on to `StreamSource`."""
        self._session, self._cursor = session, cursor
        self._is_leaving, self._leave, self._compare = is_leaving, leave, compare
        self._island = IslandChannel(session, session.shards)
        self._reader: StreamReader | None = None
        # The arguments of the previous call.
        self._data: object = None
        self._plans: Plans = ()

    def source(
        self,
        data: object,
        sources: Sequence[Shards],
        plans: Plans,
        part: DataRank,
        method: StreamMethod,
        collate: Collate | None,
        own: OwnBatches | None = None,
    ) -> StreamSource:
        """Returns the inputs of one call. Reuses the open reader if `data`, the user's stream
        object, and the arguments are unchanged."""
        if collate is None:
            from torch.utils.data import default_collate

            default: Collate = default_collate
            collate = default
        before, reader = self._plans, self._reader
        can_resume = (
            reader is not None
            and not reader.is_closed
            and self._data is data
            and (self._plans, reader.part) == (plans, part)
        )
        if reader is None or not can_resume:
            if reader is not None:
                reader.close()
            parts = self._cursor.gather(Topic.PART, part.index)
            reader = StreamReader(sources, plans, part, self._island, parts)
            self._reader, self._data, self._plans = reader, data, plans
        return StreamSource(
            method=method,
            reader=reader,
            cursor=self._cursor,
            plans=plans,
            before=before,
            peer=lambda: self._session.peer_id,
            collate=collate,
            own=own,
            is_leaving=self._is_leaving,
            leave=self._leave,
            compare=self._compare,
        )

    @property
    def is_reading(self) -> bool:
        """Whether the last call was left in the middle, so that its shards are still open."""
        return self._reader is not None and not self._reader.is_closed

    def close(self) -> None:
        """Closes the reader. Waits briefly for its threads, which may crash if they are still
        running at interpreter exit."""
        if self._reader is not None:
            self._reader.close(_CLOSE_TIMEOUT_S)


def plans_of(base: ShardPlan, sources: Sequence[Shards], weights: Sequence[float]) -> Plans:
    """Returns a plan for each source of a stream. A `base` of width 0 keeps that width."""
    return tuple(
        replace(
            base,
            shards=source.count,
            fingerprint=source.fingerprint or base.fingerprint,
            width=base.width and (source.width if isinstance(source, Adapted) else 1),
            weight=weight,
            endless=len(sources) > 1,
            seed=base.seed + number,  # Otherwise sources of equal size would share one order.
        )
        for number, (source, weight) in enumerate(zip(sources, weights, strict=True))
    )


def check_options(workers: int, options: Mapping[str, Any]) -> None:
    """Raises MisuseError if DataLoader options are given; they apply only to map-style data."""
    if workers or options:
        raise errors.MisuseError(
            "num_workers and loader need a data set; atoll.Shards is read ahead by a "
            "thread, and its shards may have workers of their own: let open_shard return a "
            "DataLoader with batch_size=None"
        )
