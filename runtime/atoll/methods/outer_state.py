"""Holds the shared tensors fragment by fragment, and serves them to joiners during training.

Thread: the user's; a slot that nobody else has may be filled by any thread. Every revision of a
fragment lives in a slot of its own; a slot is used again when nobody reads it any more, so a holder
never copies and a slow joiner never sees a torn state.
"""

from __future__ import annotations

import json
import logging
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from atoll.accelerator.host_memory import pinned, zeros
from atoll.errors import MismatchError
from atoll.methods.vectors import passes
from atoll.state.apart import Arrival, Offer, OnDemand
from atoll.state.held_memory import Current, HeldMemory, open_held
from atoll.state.lease import Lease
from atoll.state.manifest import Manifest, TensorEntry, digest, encode
from atoll.state.transfer import put_here

if TYPE_CHECKING:
    from pathlib import Path

    import torch

    from atoll.methods.vectors.passes import Digests
    from atoll.state.beside import Publisher
    from atoll.state.fetch import Chunk

logger = logging.getLogger(__name__)


@dataclass(slots=True, kw_only=True, eq=False)
class Slot:
    """One revision of one fragment: its tensors by kind, fp32, numel elements each.

    `entries`: what a manifest says of them, once it has been computed. `digests`: by kind, of those
    that are known before that. `region`: of the memory that outlives the process, if they lie
    there. `momentum_before`: digests of the momentum from which it was computed, as that was in
    memory.
    """

    tensors: dict[str, torch.Tensor]
    entries: tuple[TensorEntry, ...] = field(default=())
    digests: Mapping[str, Digests] = field(default_factory=dict)
    region: int | None = None
    momentum_before: Digests = ()

    def published(self, kind: str) -> Digests:
        """The digests under which a kind was published; empty: it was not, or there is none."""
        found = zip(self.tensors, self.entries, strict=False)
        return next((entry.digests for each, entry in found if each == kind), ())

    @property
    def theta(self) -> torch.Tensor:
        """The outer parameters."""
        return self.tensors["theta"]

    @property
    def momentum(self) -> torch.Tensor:
        """The outer optimizer's, of methods that have one."""
        return self.tensors["momentum"]


_MOMENT_S = 0.05
_LOOK_S = 0.001
_PATIENCE_S = 30.0


def _nobody() -> None:
    """Nothing has been published."""


class OuterState:
    """The present slots, spare ones, and what is published of them."""

    def __init__(
        self,
        numels: Sequence[int],
        kinds: Sequence[str],
        names: Sequence[str],
        identity: dict[str, Any],
        *,
        pinned: bool = False,
        held: Path | None = None,
        apart: torch.device | None = None,
    ) -> None:
        """numels: elements of each fragment. kinds: what a slot holds, `theta` first. names: of the
        parameters. identity: what members must have in common (method, settings), JSON values.
        pinned: in memory from which an accelerator can copy by itself. held: a file in whose memory
        the slots are to be, so that they outlive the process (atoll.state.held_memory). apart: an
        accelerator on which the slots are to be; they come to the host when others ask for them,
        and end with the process."""
        self._numels, self._kinds = tuple(numels), tuple(kinds)
        self._pinned, self._apart = pinned, apart
        self._on_demand = OnDemand()
        self._arrival: Arrival | None = None
        self._identity = {**identity, "parameters": _digest_of(names)}
        # Leases end wherever their last reference does, also in the middle of these lines.
        self._lock = threading.RLock()
        self._returned_one = threading.Condition(self._lock)
        self._free: list[list[Slot]] = [[] for _ in self._numels]
        # Not held: what is published holds this state by its leases.
        self._publisher: Callable[[], Publisher | None] = _nobody
        self._made = [0] * len(self._numels)
        self._leases: dict[int, int] = {}
        sizes = [4 * len(self._kinds) * numel for numel in self._numels]
        of = [self._identity, self._kinds]
        self._memory = None if apart is not None else open_held(held, of, sizes, pinned=pinned)
        self._left: list[Slot] = []
        """The previous process has left these slots, one for each fragment."""
        self._left_digests: list[str] = []
        self._hashes: dict[int, str] = {}  # of slots that the process before this one had
        if self._memory is not None:
            self._take_over(self._memory)
        self.now = [self.next(index) for index in range(len(self._numels))]
        for slot in self.now:
            for tensor in slot.tensors.values():
                tensor.zero_()

    def next(self, fragment: int) -> Slot:
        """A slot that nobody reads, of arbitrary content."""
        with self._returned_one:
            free, end = self._free[fragment], time.monotonic() + _MOMENT_S
            # The engine lets go of what it has served a moment after it got the next state.
            while not free and self._made[fragment] > 1 and time.monotonic() < end:
                if (publisher := self._publisher()) is not None:
                    publisher.drop_unread()
                self._returned_one.wait_for(lambda: free, _LOOK_S)
            slot = free.pop() if free else self._made_now(fragment)
        slot.entries, slot.digests, slot.momentum_before = (), {}, ()
        return slot

    def _made_now(self, fragment: int) -> Slot:
        """A new slot; where an accelerator has no room for one, one that is returned within
        `_PATIENCE_S`: whoever copies the state to the host lets go of it."""
        import torch

        try:
            return self._empty(fragment)
        except torch.OutOfMemoryError:
            free = self._free[fragment]
            if not self._returned_one.wait_for(lambda: free, _PATIENCE_S):
                raise
            return free.pop()

    def room_for(self, fragment: int) -> Slot:
        """A slot on the host, nobody's, into which others' state can be received; `taken_in` is
        next."""
        import torch

        if self._apart is None:
            return self.next(fragment)
        numel = self._numels[fragment]
        return Slot(tensors={kind: zeros(numel, dtype=torch.float32) for kind in self._kinds})

    def taken_in(self, fragment: int, received: Slot) -> Slot:
        """Moves a received slot to the state's device, so that it can become the present state."""
        if self._apart is None:
            return received
        slot, first = self.next(fragment), fragment * len(self._kinds)
        sources = self.bytes_of([received])
        for number, target in enumerate(self.bytes_of([slot]), start=first):
            source = sources[number - first]
            if self._arrival is None:
                target.copy_(source)
            else:
                self._arrival.put(number, source, target)
        return slot

    def arrived(self) -> None:
        """Ends the arrival of a state, whether or not it was taken in."""
        self._arrival = None

    def finder(self, targets: list[torch.Tensor]) -> Callable[[Chunk], bool]:
        """Implements `atoll.state.transfer.Receiver.finder`. targets: of slots from `room_for`."""
        present = self.bytes_of(self.now)
        if self._apart is None:
            return partial(put_here, present, targets)
        self._arrival = Arrival(present)
        return self._arrival.has

    @property
    def buffers(self) -> int:
        """Tensors of a manifest."""
        return len(self._numels) * len(self._kinds)

    def advance(self, fragment: int, slot: Slot) -> None:
        """`slot` is the fragment's present state from here on."""
        with self._lock:
            before, self.now[fragment] = self.now[fragment], slot
            self._hashes.pop(fragment, None)
            if before is not slot and not self._leases.get(id(before)):
                self._free[fragment].append(before)

    def give_back(self, fragment: int, slot: Slot | None) -> None:
        """`slot`, from `next`, is nobody's again, unless it has become the present state."""
        with self._lock:
            if slot is not None and slot is not self.now[fragment]:
                self._free[fragment].append(slot)

    def take_left(self) -> None:
        """Makes the previous process's slots the present state, since little of them may have
        changed. Nothing happens when there is none, or the second time."""
        left, self._left = self._left, []
        for fragment, slot in enumerate(left):
            self.advance(fragment, slot)
            self._hashes[fragment] = self._left_digests[fragment]

    def hash_of(self, fragment: int) -> str:
        """Returns the hash of a fragment's present state; empty if it has not been computed."""
        entries = self.now[fragment].entries
        return digest_of(entries) if entries else self._hashes.get(fragment, "")

    def is_as_described(self, entries: Sequence[TensorEntry]) -> None:
        """The present slots have the content that a manifest with these entries says."""
        for slot, own in zip(self.now, self._by_fragment(entries), strict=True):
            slot.entries = own

    def hashes_in(self, entries: Sequence[TensorEntry]) -> dict[int, str]:
        """Returns each fragment's hash according to a manifest's entries."""
        return {n: digest_of(own) for n, own in enumerate(self._by_fragment(entries))}

    def _by_fragment(self, entries: Sequence[TensorEntry]) -> list[tuple[TensorEntry, ...]]:
        each = len(self._kinds)
        return [tuple(entries[at : at + each]) for at in range(0, len(entries), each)]

    def bytes_of(self, slots: Sequence[Slot]) -> list[torch.Tensor]:
        """The slots' tensors as uint8, in the manifest's order."""
        import torch

        return [slot.tensors[kind].view(torch.uint8) for slot in slots for kind in self._kinds]

    def described(
        self, fragment: int, slot: Slot, known: Mapping[str, Digests] = MappingProxyType({})
    ) -> tuple[TensorEntry, ...]:
        """Returns a slot's entries in a manifest, from its memory as it is now. known: digests by
        kind, of tensors that need not be read again."""
        return tuple(
            TensorEntry(
                name=self._name(kind, fragment),
                nbytes=tensor.nbytes,
                digests=known.get(kind) or passes.digests_of(tensor),
            )
            for kind, tensor in slot.tensors.items()
        )

    def know(self, fragment: int, slot: Slot, digests: Mapping[str, Digests]) -> None:
        """These are the digests of what a slot holds; those of other kinds are computed when
        somebody needs them."""
        slot.digests = digests
        if digests.keys() >= slot.tensors.keys():
            slot.entries = self.described(fragment, slot, digests)

    def values(self, values: dict[str, Any]) -> dict[str, Any]:
        """These values, and what the state belongs to."""
        return {**values, "identity": self._identity}

    def manifest(self, op_number: int, values: dict[str, Any]) -> Manifest:
        """The manifest of the present state; hashes what has not been."""
        for fragment, slot in enumerate(self.now):
            slot.entries = slot.entries or self.described(fragment, slot, slot.digests)
        self._hold()
        return Manifest(
            op_number=op_number,
            values=self.values(values),
            tensors=tuple(entry for slot in self.now for entry in slot.entries),
        )

    def check(self, manifest: Manifest) -> None:
        """Raises MismatchError when the manifest is of another model, method or setting."""
        self.check_identity(manifest.values)
        sizes = [(entry.name, entry.nbytes) for entry in manifest.tensors]
        expected = [
            (self._name(kind, fragment), 4 * numel)
            for fragment, numel in enumerate(self._numels)
            for kind in self._kinds
        ]
        if sizes != expected:
            raise MismatchError(
                f"the job's shared state has other tensors than this model: {sizes}"
            )

    def check_identity(self, values: dict[str, Any]) -> None:
        """Raises MismatchError when a manifest's values are of another model, method or setting."""
        theirs = values.get("identity")
        if not isinstance(theirs, dict):
            raise MismatchError("the job's shared state does not say what it belongs to")
        for key, mine in self._identity.items():
            if theirs.get(key) != mine:
                raise MismatchError(
                    f"this island has {key} = {mine}, the job has {theirs.get(key)}; "
                    "start it with the same model and settings"
                )

    def is_of(self, values: dict[str, Any], names: Sequence[str]) -> bool:
        """Whether a manifest's values are of a state of these parameters."""
        identity = values.get("identity")
        return isinstance(identity, dict) and identity.get("parameters") == _digest_of(names)

    def as_own(self, values: dict[str, Any]) -> dict[str, Any]:
        """The values, as though they were of this state's parameters."""
        own = {**values["identity"], "parameters": self._identity["parameters"]}
        return {**values, "identity": own}

    def lend(self) -> object:
        """The present slots stay as they are for as long as what is returned lives. Any thread may
        drop it."""
        lease = Lease()
        with self._lock:
            lent = list(self.now)
            for slot in lent:
                self._leases[id(slot)] = self._leases.get(id(slot), 0) + 1
        weakref.finalize(lease, self._returned, lent)
        return lease

    def publish(self, engine: Publisher, manifest: Manifest, *, keeps_former: bool = True) -> str:
        """Serves the present slots under the manifest's revision instead of what was served.
        keeps_former: somebody may be in the middle of that. Returns the `state_digest`."""
        import torch

        self._publisher = weakref.ref(engine)
        encoded = encode(manifest)
        lease = self.lend()
        header = torch.frombuffer(bytearray(encoded), dtype=torch.uint8)
        tensors = self.bytes_of(self.now)
        if self._apart is not None:
            offer = Offer(
                engine=engine,
                op_number=manifest.op_number,
                header=header,
                tensors=tensors,
                lease=lease,
                keeps_former=keeps_former,
            )
            self._on_demand.offer(offer)
        else:
            buffers = [header, *tensors]
            places = [(buffer, buffer.numel()) for buffer in buffers]
            engine.publish(manifest.op_number, places, (lease, buffers), keeps_former)
        return digest(encoded)

    @property
    def tensor_names(self) -> list[str]:
        """The names of a manifest's tensors, in their order."""
        fragments = range(len(self._numels))
        return [self._name(kind, fragment) for fragment in fragments for kind in self._kinds]

    def _name(self, kind: str, fragment: int) -> str:
        return kind if len(self._numels) == 1 else f"{kind}.{fragment}"

    def _returned(self, slots: list[Slot]) -> None:
        # Also on the control thread, which drains the engine's events.
        with self._lock:
            for fragment, slot in enumerate(slots):
                self._leases[id(slot)] -= 1
                if not self._leases[id(slot)]:
                    del self._leases[id(slot)]
                    if slot is not self.now[fragment]:
                        self._free[fragment].append(slot)
            self._returned_one.notify_all()

    def _take_over(self, memory: HeldMemory) -> None:
        """Finds the slots of the process before this one; the others can be used again."""
        taken = {one.region for one in memory.current}
        try:
            self._left = [self._slot_in(one.region) for one in memory.current]
            for region, one in enumerate(memory.regions):
                if region not in taken:
                    self._free[one.fragment].append(self._slot_in(region))
        except (OSError, RuntimeError) as error:  # an accelerator may refuse such memory
            logger.warning("the state of this process will not outlive it: %s", error)
            self._left, self._free, self._memory = [], [[] for _ in self._numels], None
        else:
            self._left_digests = [one.digest for one in memory.current]

    def _hold(self) -> None:
        """The next process is to begin with the present slots."""
        if self._memory is None or any(slot.region is None for slot in self.now):
            return
        self._memory.describe(
            [
                Current(region=slot.region, digest=digest_of(slot.entries))
                for slot in self.now
                if slot.region is not None
            ]
        )

    def _slot_in(self, region: int) -> Slot:
        import torch

        assert self._memory is not None  # its region
        flat = self._memory.tensor(region).view(torch.float32)
        numel = self._numels[self._memory.regions[region].fragment]
        parts = torch.split(flat, numel) if numel else [flat] * len(self._kinds)
        return Slot(tensors=dict(zip(self._kinds, parts, strict=True)), region=region)

    def _empty(self, fragment: int) -> Slot:
        self._made[fragment] += 1
        if self._memory is not None:
            try:
                return self._slot_in(self._memory.add(fragment))
            except (OSError, RuntimeError) as error:
                logger.warning("the state of this process will not outlive it: %s", error)
                self._memory = None
        return Slot(tensors=self._zeros(fragment, self._apart))

    def _zeros(self, fragment: int, device: torch.device | None) -> dict[str, torch.Tensor]:
        """A slot's tensors on an accelerator; None: on the host."""
        import torch

        numel = self._numels[fragment]
        if device is None:
            return {
                kind: pinned(numel, dtype=torch.float32, on=self._pinned) for kind in self._kinds
            }
        return {
            kind: torch.zeros(numel, dtype=torch.float32, device=device) for kind in self._kinds
        }


def digest_of(entries: Sequence[TensorEntry]) -> str:
    """One hash for the content of a slot."""
    return digest(json.dumps([each.digests for each in entries]).encode())


def _digest_of(names: Sequence[str]) -> str:
    return digest("\n".join(names).encode())


def state_digest(manifest: Manifest) -> str:
    """One hash for everything that must be equal on all members."""
    return digest(encode(manifest))
