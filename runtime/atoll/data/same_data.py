"""Refuses an island whose shared data has other content than the job's.

Thread: the user's.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Protocol

from atoll.data.agreement import Gather, first_value
from atoll.data.content import Content, difference
from atoll.data.sites.roster import other_data_message
from atoll.errors import MismatchError

if TYPE_CHECKING:
    from atoll.data.ledger import Ledger
    from atoll.data.shards.position import StreamPosition
    from atoll.data.shards.source import Shards

logger = logging.getLogger(__name__)


class DescribedMethod(Protocol):
    """A method whose shared state holds the content of the job's data."""

    stream: StreamPosition

    @property
    def ledger(self) -> Ledger: ...
    def describe_data(self, content: Content) -> None: ...


class SameData:
    """Remembers the content of the data that this script has passed to `Session.batches`."""

    def __init__(self, gather: Gather, of_oldest: Callable[[], Content | None]) -> None:
        """`of_oldest` fetches the content that the oldest island publishes, if that is another."""
        self._gather, self._of_oldest = gather, of_oldest
        self._data: object = None
        self._contents: list[Content] = []

    def read(self, data: object, sources: Sequence[Shards] | None) -> Content:
        """Returns the content that the island's first process sees. `sources` are a stream's."""
        from atoll.data.probing import content_of, content_of_stream
        from atoll.data.samplers import Ordered, SampledBatches

        if data is not self._data:
            if isinstance(data, Ordered | SampledBatches):
                own = data.content()
            else:
                own = content_of(data) if sources is None else content_of_stream(sources)
            self._data, first = data, first_value(own, self._gather)
            self._contents.append(first)
            if field := difference(own, first):
                logger.warning(
                    "%s has other values here than in this island's first process, so each uses "
                    "only a part of its data; give all processes the whole data set",
                    field,
                )
        return self._contents[-1]

    @contextlib.contextmanager
    def checking(self, method: DescribedMethod, *, refuses: bool) -> Iterator[None]:
        """Surrounds opening the ledger on the data last read.

        Other content raises MismatchError if `refuses` is set, and is logged otherwise. A run that
        is given in rounds promises no whole pass, and often has random data on purpose.
        """
        is_new = method.ledger.plan is None and not method.stream.is_open
        if is_new:
            method.describe_data(self._contents[-1])
        yield
        theirs = self._of_oldest() if is_new else None
        of_job = method.ledger.content if theirs is None else theirs
        fields = [difference(content, of_job) for content in self._contents]
        if all(fields):
            message = other_data_message("the job", f"{fields[-1]} has other values")
            if refuses:
                raise MismatchError(message)
            logger.warning("%s", message)
        # Once a script has gone on to other data, a joiner may begin with either.
        method.describe_data("" if fields[-1] and not all(fields) else of_job)
