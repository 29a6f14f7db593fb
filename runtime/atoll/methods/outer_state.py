"""Holds the shared tensors fragment by fragment, and serves them to joiners during training.

Each version of a fragment's state lives in its own `StateBuffer`. A buffer is reused only after its
last reader has finished, so a holder never copies and a slow joiner never sees a torn state.

Thread: the user's. Any thread may fill a buffer that it owns exclusively.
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
    """Reusable memory that holds one version of one fragment's state.

    Attributes:
        tensors: The vectors by kind ("theta", "momentum", ...), each fp32 [numel].
        entries: Their manifest entries, once computed.
        digests: The digests that are already known, by kind.
        region: The buffer's region in the memory that outlives the process, if it is there.
        momentum_before: The digests of the old momentum, as the outer step read it.
    """

    tensors: dict[str, torch.Tensor]
    entries: tuple[TensorEntry, ...] = field(default=())
    digests: Mapping[str, Digests] = field(default_factory=dict)
    region: int | None = None
    momentum_before: Digests = ()

    def published(self, kind: str) -> Digests:
        """Returns the digests under which a vector was published, or () if it was not."""
        found = zip(self.tensors, self.entries, strict=False)
        return next((entry.digests for each, entry in found if each == kind), ())

    @property
    def theta(self) -> torch.Tensor:
        """The outer parameters."""
        return self.tensors["theta"]

    @property
    def momentum(self) -> torch.Tensor:
        """The outer momentum, if the method has one."""
        return self.tensors["momentum"]


_MOMENT_S = 0.05
_LOOK_S = 0.001
_PATIENCE_S = 30.0


def _nobody() -> None:
    """Behaves like a dead weak reference until a state is published."""


class OuterState:
    """Owns the current and spare buffers of every fragment, and publishes the current ones."""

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
        """Allocates a zeroed state.

        Args:
            numels: The number of elements in each fragment.
            kinds: The names of a buffer's vectors, "theta" first.
            names: The parameters' names.
            identity: The method and settings that must be equal on all members, as JSON values.
            pinned: Use pinned memory, which an accelerator can copy asynchronously.
            held: A memory file that lets the buffers outlive the process (atoll.state.held_memory).
            device: An accelerator to keep the buffers on. They are copied to the host on demand and
                do not outlive the process.
        """
        self._numels, self._kinds = tuple(numels), tuple(kinds)
        self._pinned, self._apart = pinned, apart
        self._on_demand = OnDemand()
        self._arrival: Arrival | None = None
        self._identity = {**identity, "parameters": _digest_of(names)}
        # Reentrant, because a lease's finalizer can run while this thread holds the lock.
        self._lock = threading.RLock()
        self._returned_one = threading.Condition(self._lock)
        self._free: list[list[Slot]] = [[] for _ in self._numels]
        # A weak reference, because the publisher refers to this object through its leases.
        self._publisher: Callable[[], Publisher | None] = _nobody
        self._made = [0] * len(self._numels)
        self._leases: dict[int, int] = {}
        sizes = [4 * len(self._kinds) * numel for numel in self._numels]
        of = [self._identity, self._kinds]
        self._memory = None if apart is not None else open_held(held, of, sizes, pinned=pinned)
        self._left: list[Slot] = []
        """The buffers that the previous process left behind, one per fragment."""
        self._left_digests: list[str] = []
        self._hashes: dict[int, str] = {}  # of inherited buffers, by fragment
        if self._memory is not None:
            self._take_over(self._memory)
        self.now = [self.next(index) for index in range(len(self._numels))]
        for slot in self.now:
            for tensor in slot.tensors.values():
                tensor.zero_()

    def next(self, fragment: int) -> Slot:
        """Returns an unused buffer with arbitrary contents."""
        with self._returned_one:
            free, end = self._free[fragment], time.monotonic() + _MOMENT_S
            # The engine releases a served state shortly after it gets the next one, so wait briefly
            # rather than allocate a third buffer.
            while not free and self._made[fragment] > 1 and time.monotonic() < end:
                if (publisher := self._publisher()) is not None:
                    publisher.drop_unread()
                self._returned_one.wait_for(lambda: free, _LOOK_S)
            slot = free.pop() if free else self._made_now(fragment)
        slot.entries, slot.digests, slot.momentum_before = (), {}, ()
        return slot

    def _made_now(self, fragment: int) -> Slot:
        """Allocates a buffer. If the accelerator is out of memory, waits instead for one that is
        being copied to the host."""
        import torch

        try:
            return self._empty(fragment)
        except torch.OutOfMemoryError:
            free = self._free[fragment]
            if not self._returned_one.wait_for(lambda: free, _PATIENCE_S):
                raise
            return free.pop()

    def room_for(self, fragment: int) -> Slot:
        """Returns a host buffer to receive a state into. Pass it to `move_to_device` afterwards."""
        import torch

        if self._apart is None:
            return self.next(fragment)
        numel = self._numels[fragment]
        return Slot(tensors={kind: zeros(numel, dtype=torch.float32) for kind in self._kinds})

    def taken_in(self, fragment: int, received: Slot) -> Slot:
        """Moves a received buffer to the state's device, so that it can become current."""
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
        """Ends the reception of a state, whether or not it was adopted."""
        self._arrival = None

    def finder(self, targets: list[torch.Tensor]) -> Callable[[Chunk], bool]:
        """Implements `atoll.state.transfer.Receiver.finder` for targets from `receive_buffer`."""
        present = self.bytes_of(self.now)
        if self._apart is None:
            return partial(put_here, present, targets)
        self._arrival = Arrival(present)
        return self._arrival.has

    @property
    def buffers(self) -> int:
        """The number of tensors in a manifest."""
        return len(self._numels) * len(self._kinds)

    def advance(self, fragment: int, slot: Slot) -> None:
        """Makes a buffer the fragment's current state, and frees the old one unless it is
        leased."""
        with self._lock:
            before, self.now[fragment] = self.now[fragment], slot
            self._hashes.pop(fragment, None)
            if before is not slot and not self._leases.get(id(before)):
                self._free[fragment].append(before)

    def give_back(self, fragment: int, slot: Slot | None) -> None:
        """Returns a buffer to the pool, unless it has become the current state."""
        with self._lock:
            if slot is not None and slot is not self.now[fragment]:
                self._free[fragment].append(slot)

    def take_left(self) -> None:
        """Makes the previous process's buffers current, since they may be nearly up to date. Does
        nothing if there are none or they were already adopted."""
        left, self._left = self._left, []
        for fragment, slot in enumerate(left):
            self.advance(fragment, slot)
            self._hashes[fragment] = self._left_digests[fragment]

    def hash_of(self, fragment: int) -> str:
        """Returns the hash of a fragment's current state, or "" if it has not been computed."""
        entries = self.now[fragment].entries
        return digest_of(entries) if entries else self._hashes.get(fragment, "")

    def is_as_described(self, entries: Sequence[TensorEntry]) -> None:
        """Records that the current buffers match these manifest entries."""
        for slot, own in zip(self.now, self._by_fragment(entries), strict=True):
            slot.entries = own

    def hashes_in(self, entries: Sequence[TensorEntry]) -> dict[int, str]:
        """Returns each fragment's hash according to a manifest's entries."""
        return {n: digest_of(own) for n, own in enumerate(self._by_fragment(entries))}

    def _by_fragment(self, entries: Sequence[TensorEntry]) -> list[tuple[TensorEntry, ...]]:
        each = len(self._kinds)
        return [tuple(entries[at : at + each]) for at in range(0, len(entries), each)]

    def bytes_of(self, slots: Sequence[Slot]) -> list[torch.Tensor]:
        """Returns the buffers' tensors as uint8, in manifest order."""
        import torch

        return [slot.tensors[kind].view(torch.uint8) for slot in slots for kind in self._kinds]

    def described(
        self, fragment: int, slot: Slot, known: Mapping[str, Digests] = MappingProxyType({})
    ) -> tuple[TensorEntry, ...]:
        """Hashes a buffer and returns its manifest entries. Kinds in `known` are not read again."""
        return tuple(
            TensorEntry(
                name=self._name(kind, fragment),
                nbytes=tensor.nbytes,
                digests=known.get(kind) or passes.digests_of(tensor),
            )
            for kind, tensor in slot.tensors.items()
        )

    def know(self, fragment: int, slot: Slot, digests: Mapping[str, Digests]) -> None:
        """Records known digests of a buffer. Those of other kinds are computed on demand."""
        slot.digests = digests
        if digests.keys() >= slot.tensors.keys():
            slot.entries = self.described(fragment, slot, digests)

    def values(self, values: dict[str, Any]) -> dict[str, Any]:
        """Returns `values` with the state's identity added."""
        return {**values, "identity": self._identity}

    def manifest(self, op_number: int, values: dict[str, Any]) -> Manifest:
        """Returns the manifest of the current state, computing any missing digests."""
        for fragment, slot in enumerate(self.now):
            slot.entries = slot.entries or self.described(fragment, slot, slot.digests)
        self._hold()
        return Manifest(
            op_number=op_number,
            values=self.values(values),
            tensors=tuple(entry for slot in self.now for entry in slot.entries),
        )

    def check(self, manifest: Manifest) -> None:
        """Raises MismatchError if the manifest has a different model, method or setting."""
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
        """Raises MismatchError if the identity in a manifest's values differs from this state's."""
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
        """Returns whether a manifest's values describe exactly these parameters."""
        identity = values.get("identity")
        return isinstance(identity, dict) and identity.get("parameters") == _digest_of(names)

    def as_own(self, values: dict[str, Any]) -> dict[str, Any]:
        """Returns the values with this state's digest of the parameter names substituted."""
        own = {**values["identity"], "parameters": self._identity["parameters"]}
        return {**values, "identity": own}

    def lend(self) -> object:
        """Returns a lease that keeps the current buffers unchanged until any thread drops it."""
        lease = Lease()
        with self._lock:
            lent = list(self.now)
            for slot in lent:
                self._leases[id(slot)] = self._leases.get(id(slot), 0) + 1
        weakref.finalize(lease, self._returned, lent)
        return lease

    def publish(self, engine: Publisher, manifest: Manifest, *, keeps_former: bool = True) -> str:
        """Serves the current state under the manifest's op number, and returns its digest.

        With `keeps_former`, a peer that is fetching the previous state can still finish.
        """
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
        # This may also run on the control thread, which drains the engine's events.
        with self._lock:
            for fragment, slot in enumerate(slots):
                self._leases[id(slot)] -= 1
                if not self._leases[id(slot)]:
                    del self._leases[id(slot)]
                    if slot is not self.now[fragment]:
                        self._free[fragment].append(slot)
            self._returned_one.notify_all()

    def _take_over(self, memory: HeldMemory) -> None:
        """Finds the previous process's current buffers, and adds its other buffers to the pool."""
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
        """Marks the current buffers as the ones that a restarted process inherits."""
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

        assert self._memory is not None  # regions exist only in held memory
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
        """Allocates a buffer's tensors on `device`, or on the host if that is None."""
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
    """Returns one hash over the contents of a buffer."""
    return digest(json.dumps([each.digests for each in entries]).encode())


def _digest_of(names: Sequence[str]) -> str:
    return digest("\n".join(names).encode())


def state_digest(manifest: Manifest) -> str:
    """Returns one hash over everything that must be equal on all members."""
    return digest(encode(manifest))
