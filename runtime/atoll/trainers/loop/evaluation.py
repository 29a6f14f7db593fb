"""Divides the batches of an evaluation among the islands.

Each island first *scans* the evaluation's loader, computes its own batches, and records their
results. The islands exchange those. The trainer then runs its evaluation as it does alone, with the
recorded result in place of each batch's computation. Its metrics are therefore exact, however it
combines them. It computes any batch that has no result, so giving up is safe at every point.

Results are taken only from islands with the same weights and batches. A batch whose computation
keeps anything or draws a random number is computed by every island.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import dataclasses
import logging
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import xxhash
from torch.utils._pytree import tree_structure

from atoll import errors
from atoll.data import generators as seeds
from atoll.model.objects.packed import Packed, Unsendable
from atoll.model.tensors import buffers_of, parameters_of, try_sample
from atoll.restoring import frames
from atoll.restoring.draws import generators
from atoll.trainers.loaders import gathered
from atoll.trainers.loop.evaluation_channel import EvaluationChannel
from atoll.trainers.state.effects import Holdings
from atoll.trainers.state.kept_state import bytes_of, decoded, encoded

if TYPE_CHECKING:
    from atoll.trainers.loop.engine import Engine
    from atoll.trainers.state.kept_state import KeptState

logger = logging.getLogger(__name__)

_MOST_BYTES = 4 << 20
"""The results that a process sends. They take up to 64 ops, or 5 s with a round trip of 80 ms."""
_MOST_LOST_S = 1.0
_MOST_LOSSES = 2
"""An evaluation is no longer divided once that has made it so much longer so many times in a row,
as when loading its batches takes more time than computing them."""


class Evaluations:
    """Decides which evaluations of a training are divided, and holds their channel."""

    def __init__(self, engine: Engine, kept: KeptState) -> None:
        self.engine, self._kept, self.channel = engine, kept, EvaluationChannel(engine)
        self.harmless: set[str] = set()
        """The evaluations whose batches have been seen to keep nothing."""
        self.losses: Counter[tuple[str, int]] = Counter()
        """By evaluation and number of islands."""
        self._said: set[str] = set()

    def may_divide(self, name: str, why_whole: str) -> bool:
        """Returns whether to divide an evaluation that is about to begin. If not, the other islands
        do not wait for this one."""
        engine, kept = self.engine, self._kept
        if not engine.is_level or self.channel.has_passed(engine.launched):
            return False
        if engine.islands == 1 or kept.is_private or kept.is_pending or engine.lacks_kept:
            self.channel.pass_by()
        elif why_whole or self.losses[name, engine.islands] >= _MOST_LOSSES:
            self.give_up(why_whole or "dividing them has taken longer")
        else:
            return True
        return False

    def give_up(self, why: str) -> None:
        self.channel.pass_by()
        if why not in self._said and not self.engine.session.shard:
            self._said.add(why)
            logger.info("this island evaluates all rows, because %s", why)


class _Whole(Exception):
    """Ends a scan. Its text says why the evaluation cannot be divided."""


class Evaluation:
    """One run over a loader. Call `divide`, and then `result` for each of the trainer's batches."""

    def __init__(
        self, evaluations: Evaluations, name: str, owners: Sequence[object], loader: object
    ) -> None:
        """`owners` are the trainer and the model, as far as they may keep a batch's outputs."""
        self._all, self._name, self._owners = evaluations, name, owners
        own = filter(seeds.is_seedable, seeds.reachable(loader, frames.variables_of))
        self._draws = seeds.Saved([*generators(), *own])
        self._digests: list[bytes] = []
        self._results: dict[int, Any] = {}
        self._drawn: dict[int, seeds.Saved] = {}  # the generators after a batch that has drawn
        self._own: list[int] = []  # the batches that the running scan computes
        self._held: Holdings | None = None  # before the first of those
        self._index, self._computed = -1, set[int]()
        self._computing_s = 0.0

    def divide(self, scan: Callable[[], object], batches: int) -> None:
        """Gets the results of as many of the loader's `batches` as it can. `scan` must call `visit`
        for each, and pass on its errors."""
        engine, channel = self._all.engine, self._all.channel
        began_s = time.monotonic() - channel.waited_s
        speeds = engine.speeds()
        speed = speeds.setdefault(peer := engine.session.peer_id, 100)
        takers, rank = gathered(([*speeds.values()], [*speeds].index(peer)))[0]
        # A batch that keeps its outputs must come in its turn, so all islands try the first one.
        missing, tried = [*range(batches)], set() if self._name in self._all.harmless else {0}
        try:
            while missing:
                if len(takers) == 1:
                    raise _Whole("no other island has as many processes and evaluates with it")
                self._scan(scan, sorted({*tried, *_part_of(missing, takers, rank)}), batches)
                takers, rank = self._exchange(speed)
                missing, tried = [at for at in missing if at not in self._results], set()
        except _Whole as why:
            self._all.give_up(str(why))
        whole_s = self._computing_s / max(1, len(self._computed)) * len(self._results)
        lost_s = time.monotonic() - channel.waited_s - began_s - whole_s
        key, has_lost = (self._name, engine.islands), any(gathered(lost_s > _MOST_LOST_S))
        self._all.losses[key] = self._all.losses[key] + 1 if has_lost else 0
        self._index = -1
        self._draws.restore()

    def visit(self, batch: object, compute: Callable[[], object]) -> None:
        """Takes the scan's next batch. `compute` returns all that the trainer needs of it."""
        self._index = index = self._index + 1
        self._all.engine.session.report()  # A sign of life for the watchdog.
        digest = _digest_of(batch)
        if index == len(self._digests):
            self._digests.append(digest)
        elif digest != self._digests[index]:
            raise _Whole("its loader gives other batches each time")
        if index not in self._own:
            return
        self._held = self._held or Holdings(self._owners)
        draws, began_s = seeds.Saved(generators()), time.monotonic()
        self._results[index] = result = compute()
        self._computing_s += time.monotonic() - began_s
        self._computed.add(index)
        if draws.have_drawn:
            self._drawn[index] = seeds.Saved(generators())
        if index in (self._own[0], self._own[-1]):
            self._all.harmless.discard(self._name)
            raise_if_any(self._why_own() or _why_unsent(result, len(self._own)))
            self._all.harmless.add(self._name)

    def result(self, batch: object, compute: Callable[[], Any]) -> Any:
        """Returns what `compute` gives for the trainer's next batch. Its tensors may be on the
        host."""
        self._index = index = self._index + 1
        if index not in self._results or _digest_of(batch) != self._digests[index]:
            return compute()
        if index in self._drawn:
            self._drawn[index].restore()
        return self._results.pop(index)

    def _scan(self, scan: Callable[[], object], own: list[int], batches: int) -> None:
        self._own, self._index, self._held = own, -1, None
        self._draws.restore()
        scan()
        raise_if_any("its loader's length is wrong" * (self._index + 1 != batches))

    def _why_own(self) -> str:
        """Says why the batches of this scan cannot stand for another island's, or returns ""."""
        if self._held and not self._held.is_like(Holdings(self._owners)):
            return "its model or trainer keeps something of each batch"
        return "its model draws random numbers" if self._drawn else ""

    def _exchange(self, speed: int) -> tuple[list[int], int]:
        """Takes the other islands' results. Returns their speeds, and this island's rank."""
        engine, channel = self._all.engine, self._all.channel
        raise_if_any(_why_unsent(own := {index: self._results[index] for index in self._own}, 1))
        sent = {"island": engine.session.island, "speed": speed, "results": own}
        data = zlib.compress(encoded(sent).numpy().tobytes())
        # An island that has entered since knows fewer results, and so has another key.
        known = [self._name, len(self._results) - len(own), self._digests]
        key = _digest_of([known, _samples_of(engine.model)])
        # Predictions and labels go only to islands that have the same rows.
        is_public, heard = not any(tensor.dim() for tensor in Packed(own).tensors), []
        try:
            heard = channel.exchange(key, data, is_public=is_public)
        except errors.AtollError as error:  # The island's next exchange meets it again.
            logger.info("the islands cannot exchange an evaluation: %s", error)
        if not all(gathered(bool(heard))):
            raise _Whole("no other island has the same weights and batches")
        parts = [decoded(bytes_of(zlib.decompress(part))) for part in heard]
        for part in reversed(parts):  # Where several have computed a batch, the oldest counts.
            self._results |= part["results"]
        speeds, rank = gathered(([part["speed"] for part in parts], heard.index(data)))[0]
        return speeds, rank


def raise_if_any(why: str) -> None:
    """Ends the scan in all processes of the island, if one says why it must."""
    if why := max(gathered(why)):
        raise _Whole(why)


def _part_of(batches: Sequence[int], speeds: Sequence[int], rank: int) -> Iterator[int]:
    """Gives each batch to the island that would end it first. Neighbours go to different islands,
    since the rows may be sorted by length."""
    loads = [0] * len(speeds)
    for batch in batches:
        taker = min(range(len(speeds)), key=lambda at: (loads[at] + 1) / speeds[at])
        loads[taker] += 1
        if taker == rank:
            yield batch


def _why_unsent(result: object, count: int) -> str:
    """Says why so many results like this one cannot be sent, or returns ""."""
    try:
        if Packed(result).nbytes * count > _MOST_BYTES:
            return "its predictions are too large to send"
    except Unsendable as error:
        return f"a batch's result cannot be sent: {error}"
    is_intact = tree_structure(decoded(encoded(result))) == tree_structure(result)
    return "" if is_intact else "a batch's result has a class of its own"


def _samples_of(model: torch.nn.Module) -> list[object]:
    tensors = [*parameters_of(model).values(), *buffers_of(model).values()]
    return [try_sample(tensor, torch.float32) for tensor in tensors]


def _digest_of(value: object) -> bytes:
    """Returns a hash of what all processes of the island give. Raises _Whole in all."""
    digest, why = xxhash.xxh3_128(), ""
    try:
        for part in _bytes_in(value):
            digest.update(part)
    except _Whole as error:
        why = str(error)
    digests, whys = zip(*gathered((digest.digest(), why)), strict=True)
    if any(whys):
        raise _Whole(max(whys))
    return xxhash.xxh3_128_digest(b"".join(digests))


def _bytes_in(value: Any) -> Iterator[Any]:
    if isinstance(value, torch.Tensor) and value.layout is torch.strided and not value.is_nested:
        yield f"{value.dtype} {value.shape}".encode()
        flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu")
        yield flat.copy_(value.detach().reshape(-1)).view(torch.uint8).numpy().data
    elif isinstance(value, np.ndarray):
        yield from (f"{value.dtype} {value.shape}".encode(), value.tobytes())
    elif isinstance(value, Mapping | list | tuple):
        yield f"[{len(value)}".encode()
        for part in value.items() if isinstance(value, Mapping) else value:
            yield from _bytes_in(part)
    elif isinstance(value, int | float | str | bytes | np.generic | None):
        yield f"{value!r},".encode()
    elif dataclasses.is_dataclass(value):
        yield from _bytes_in(frames.parts_of(value))
    else:
        raise _Whole(f"its batches hold a {type(value).__name__}, which cannot be compared")
