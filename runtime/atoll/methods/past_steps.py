"""The last steps of the shared state, for islands that were away for a moment.

Every exchange changes all of the state. An island that missed one or two has the state from before
them, and what was exchanged is a fraction of that: it takes the same steps once more, and has the
same bits. So while an island is missing, or about to join, each member keeps the exchanges' results
and serves them beside the shared state (`atoll.state.beside`). Each names the state that it follows
on by its hash; what comes of it is compared with the members' state by hash, like all that is
fetched.

Thread: the user's, but for packing, which has one of its own for each result.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from atoll.methods.vectors.lossless import packed, unpacked
from atoll.state.beside import PLACES, fetch_from, look

if TYPE_CHECKING:
    import torch

    from atoll.collectives.in_flight import Collectives
    from atoll.membership.messages import PeerId
    from atoll.state.beside import Beside

logger = logging.getLogger(__name__)

PAST = 32
"""Steps that are served at most."""

_INDEX = PLACES
"""The place beside the shared state that says which step is in which of the places behind it."""

_LOOK_S = 0.02

_PATIENCE_S = 600.0
"""A lost island is expected back for this long, which covers a reboot."""


class PastSteps:
    """Records and serves the results of one method's last exchanges."""

    def __init__(
        self, beside: Beside, codec: str | None, *, most_bytes: int, awaits_lost: bool
    ) -> None:
        """codec: in which results travel, as the core calls it. most_bytes: of the shared state;
        more is not kept, for then that is less to fetch. awaits_lost: a lost island may come back
        with its state, which it cannot if that was on an accelerator."""
        self._awaits_lost = awaits_lost
        self._beside, self._codec, self._most_bytes = beside, codec, most_bytes
        self._members: frozenset[PeerId] = frozenset()
        self._wanted_until_s = 0.0
        self._number = 0
        self._lock = threading.Lock()
        self._links: dict[int, Link] = {}  # by place, the oldest first
        self._packing: list[int] = []  # the numbers of steps that will be served soon

    def are_wanted(self, members: Collection[PeerId], *, is_somebody_coming: bool) -> bool:
        """Whether the result of an exchange among these members is to be recorded."""
        now, before = frozenset(members), self._members
        self._members = now
        if before - now and self._awaits_lost:
            self._wanted_until_s = time.monotonic() + _PATIENCE_S
        return is_somebody_coming or time.monotonic() < self._wanted_until_s

    def record(
        self, fragment: int, before: str, after: str, result: torch.Tensor, *, alone: bool
    ) -> None:
        """The state of a fragment with hash `before` has become that with hash `after`, by this
        result, which nobody writes to any more. alone: it has not travelled, so is not rounded."""
        number, codec = self._number, None if alone else self._codec
        self._number += 1

        def pack() -> None:
            try:
                data = packed(result, codec)
                link = Link(
                    fragment=fragment, before=before, after=after, nbytes=len(data), codec=codec
                )
                self._serve(_INDEX + 1 + number % PAST, link, data)
            finally:
                with self._lock:
                    self._packing.remove(number)
                    self._put_index()

        with self._lock:
            self._packing.append(number)
            self._put_index()
        # A daemon thread would abort the process if the interpreter ended in the middle of this.
        threading.Thread(target=pack, name="atoll-past", daemon=False).start()

    def _serve(self, place: int, link: Link, data: torch.Tensor) -> None:
        self._beside.put(place, asdict(link), data)  # This hashes the data, so no lock is held.
        with self._lock:
            self._links.pop(place, None)
            self._links[place] = link
            while sum(one.nbytes for one in self._links.values()) > self._most_bytes:
                oldest = next(iter(self._links))
                del self._links[oldest]
                self._beside.clear(oldest)

    def _put_index(self) -> None:
        import torch

        served = {str(at): asdict(one) for at, one in self._links.items()}
        index = {"steps": served, "packing": list(self._packing)}
        self._beside.put(_INDEX, index, torch.empty(0, dtype=torch.uint8, device="cpu"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """A step of one fragment. before, after: hashes of its state. nbytes, codec: of the result."""

    fragment: int
    before: str
    after: str
    nbytes: int
    codec: str | None


def way(
    served: Mapping[int, Link],
    here: Mapping[int, str],
    there: Mapping[int, str],
    sizes: Sequence[int],
) -> list[int]:
    """The places of those steps that lead from the state here to that there, in order. Empty for
    fragments to which none lead, or whose whole state is less to fetch.

    served: by place. here, there: hashes by fragment. sizes: bytes of each fragment's state.
    """
    found: list[int] = []
    for fragment, wanted in there.items():
        own: list[int] = []
        at = here.get(fragment, "")
        while at and at != wanted and len(own) < len(served):
            following = [
                place
                for place, link in served.items()
                if (link.fragment, link.before) == (fragment, at) and place not in own
            ]
            if not following:
                break
            own.append(following[0])
            at = served[following[0]].after
        if at == wanted and sum(served[place].nbytes for place in own) < sizes[fragment]:
            found += own
    return found


def taken_again(
    collectives: Collectives,
    holders: Sequence[PeerId],
    *,
    after: int,
    end: float,
    here: Mapping[int, str],
    there: Mapping[int, str],
    sizes: Sequence[int],
    step: Callable[[int, torch.Tensor], None],
) -> tuple[int, int]:
    """Takes those steps that lead on from what is held here; returns how many there were, and their
    bytes.

    after: buffers of the shared state. step: takes one. Others as in `way`. Raises what ended the
    session.
    """
    taken, nbytes = 0, 0
    for holder in holders:
        served = _when_packed(collectives, holder, after, end)
        places = way(served, here, there, sizes)
        for place in places:
            link = served[place]
            got = fetch_from(
                collectives,
                holder,
                after=after,
                place=place,
                wanted=asdict(link).__eq__,
                most_bytes=link.nbytes,
                end=end,
            )
            if got is None:
                return taken, nbytes
            try:
                result = unpacked(got[1], link.codec)
            except (ValueError, RuntimeError) as error:
                logger.warning("a member serves a step that cannot be taken: %s", error)
                return taken, nbytes
            step(link.fragment, result)
            taken, nbytes = taken + 1, nbytes + link.nbytes
        if places:
            break  # all members have the same
    return taken, nbytes


def _when_packed(
    collectives: Collectives, holder: PeerId, after: int, end: float
) -> dict[int, Link]:
    """Returns a member's steps once it serves those that it is packing now; without them the whole
    state would be fetched. Returns nothing for a malformed index."""

    def index() -> Mapping[str, Any]:
        # A look finds nothing if the member publishes between two of its requests.
        looks = (look(collectives, holder, after=after, place=_INDEX, end=end) for _ in range(3))
        return next(filter(None, looks), {})

    values = index()
    try:
        awaited = set(values.get("packing", ()))
        while awaited.intersection(values.get("packing", ())) and time.monotonic() < end:
            time.sleep(_LOOK_S)
            values = index()
        return {int(place): Link(**each) for place, each in values["steps"].items()}
    except (KeyError, TypeError, ValueError, AttributeError):
        return {}
