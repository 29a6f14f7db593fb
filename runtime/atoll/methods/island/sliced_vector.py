"""A fragment that is divided among the processes of an island that replicate it.

Each process exchanges a different slice with its shard group, so its vector and its outer state are
only as long as that slice. To update the model, the processes write their slices to `memory`, pass
a barrier and read the other slices, which leaves all of them with the same bits.

Thread: the user's. All processes of the island write to their parameters in the same order.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from atoll.methods.island.slices import Band, cut, whole
from atoll.methods.vectors.device_copy import DeviceCopy
from atoll.methods.vectors.fragment import Fragment, Held, local_of
from atoll.session.siblings import groups_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    import torch

    from atoll.methods.island.division import Holders
    from atoll.methods.island.memory import IslandMemory, SentSlices, Table
    from atoll.session.siblings import Sibling

    Named = tuple[str, torch.nn.Parameter]


class SlicedFragment(Fragment):
    """A `Fragment` over this process's slice of the replicated parameters, plus any unreplicated
    ones."""

    def __init__(
        self,
        parameters: Sequence[Named],
        holders: Holders,
        memory: IslandMemory | SentSlices,
        number: int,
        sibling: Sibling,
    ) -> None:
        """`number` is the fragment's index in the model. Call `connect` next."""
        self._parameters, self._holders = list(parameters), holders
        self._memory, self._number = memory, number
        self._turn, self._sibling = 0, sibling
        self._others: dict[int, Fragment] = {}
        bands, divided = _bands(parameters, holders, memory.shard)
        self._undivided = [
            parameter
            for place, (name, parameter) in enumerate(parameters)
            if place not in divided and len(holders[name]) > 1
        ]
        super().__init__(
            [
                Held(name=parameters[place][0], parameter=parameters[place][1], band=band)
                for place, band in bands.items()
            ]
        )
        self.table: Table = []
        """Describes this slice to the other processes: [parameter, dim, first row, rows,
        offset]."""
        self.shared = 0
        """The number of elements that the other processes read."""
        self.divided: list[tuple[str, torch.nn.Parameter, Band]] = []
        """The parameters and rows that the other processes read."""
        self._said: list[slice] = []
        for (place, band), (_, _, part) in zip(bands.items(), self._parts, strict=True):
            if place in divided:
                self.divided.append((*parameters[place], band))
                self.table.append([place, band.dim, band.begin, band.length, self.shared])
                self.shared += part.stop - part.start
                if self._said and self._said[-1].stop == part.start:
                    part = slice(self._said.pop().start, part.stop)
                self._said.append(part)

    @property
    def labels(self) -> list[str]:
        """The name, first row and shape of each parameter in the vector."""
        return [
            f"{one.name}@{0 if one.band is None else one.band.begin}:{'x'.join(map(str, shape))}"
            for one, shape in zip(self._held, self.shapes, strict=True)
        ]

    def connect(self) -> None:
        """Prepares to read the other slices. Call it after the memory's `lay_out`."""
        rows = {
            shard: [row for row in tables[self._number] if shard in self._holders_of(row)]
            for shard, tables in enumerate(self._memory.tables)
        }
        if not self.on_host:
            longest = max(self._part_of(shard).numel() for shard in rows)
            self._copies = DeviceCopy(max(self.numel, longest), self._held[0].local.device)
        for shard, own in rows.items():
            if own:
                self._others[shard] = self._other(shard, own)

    def mix(self, flat: torch.Tensor, alpha: float) -> None:
        if not self.on_host:
            self._copy.wait()  # The next turn may overwrite what the last one has read.
        self._turn += 1
        self._say(flat)
        self._memory.share(self._number)
        sibling, mix_own = self._sibling, partial(super().mix, flat, alpha)
        if self._undivided:
            sibling.together(mix_own, self._mix_in_turn)
        else:
            mix_own()
        served = groups_of(sibling.process, sibling.processes, len(self._memory.tables))
        remote = [shard for shard in self._others if shard not in served]
        for shard in remote[sibling.index :: len(served)]:
            self._others[shard].mix(self._part_of(shard), alpha)
        sibling.once(lambda: None)  # No sibling reads the model before all have written to it.

    def _mix_in_turn(self, mixes: Sequence[Callable[[], None]]) -> None:
        """Runs all siblings' mixes, but lets only one change the undivided parameters, which are in
        every sibling's vector."""
        undivided = [local_of(one).detach() for one in self._undivided]
        for mix in mixes[1:]:
            before = [one.clone() for one in undivided]
            mix()
            for one, value in zip(undivided, before, strict=True):
                one.copy_(value)
        mixes[0]()

    def whole(self, flat: torch.Tensor) -> dict[str, torch.Tensor]:
        """Assembles the shared parameters by name, fp32 on the host, from this process's vector and
        the others' last slices. It does not communicate."""
        found = self.empty()
        own: list[tuple[Fragment, torch.Tensor]] = [(self, flat)]
        others = ((other, self._part_of(shard)) for shard, other in self._others.items())
        for part, vector in (*own, *others):
            rows = part.rows_of(found)
            for name, view in part.named(vector).items():
                rows[name].copy_(view)
        return found

    def empty(self) -> dict[str, torch.Tensor]:
        """Allocates an fp32 host tensor for each whole parameter."""
        import torch

        return {
            name: torch.empty(local_of(parameter).shape, dtype=torch.float32, device="cpu")
            for name, parameter in self._parameters
        }

    def show(self, flat: torch.Tensor) -> Callable[[], None]:
        """Writes `whole(flat)` to the model without communicating. Returns an undo function."""
        import torch

        locals_ = {name: local_of(parameter).detach() for name, parameter in self._parameters}
        before = {name: local.to("cpu", copy=True) for name, local in locals_.items()}

        def write(values: Mapping[str, torch.Tensor]) -> None:
            with torch.no_grad():
                for name, local in locals_.items():
                    local.copy_(values[name])

        write(self.whole(flat))
        return lambda: write(before)

    # --- internals --------------------------------------------------------------------------------

    def _holders_of(self, row: Sequence[int]) -> tuple[int, ...]:
        return self._holders[self._parameters[row[0]][0]]

    def _part_of(self, shard: int) -> torch.Tensor:
        return self._memory.part(shard, self._number, self._turn)

    def _say(self, flat: torch.Tensor) -> None:
        own, begin = self._part_of(self._memory.shard), 0
        for part in self._said:
            end = begin + part.stop - part.start
            own[begin:end].copy_(flat[part])
            begin = end

    def _other(self, shard: int, rows: Sequence[Sequence[int]]) -> Fragment:
        """Returns the fragment through which this process reads another's slice."""
        held = []
        for place, dim, first, length, begin in rows:
            name, parameter = self._parameters[place]
            band = Band(dim=dim, begin=first, length=length)
            held.append(Held(name=name, parameter=parameter, band=band, begin=begin))
        return Fragment(held, numel=self._part_of(shard).numel(), copy=self._copies)


def _bands(
    parameters: Sequence[Named], holders: Holders, shard: int
) -> tuple[dict[int, Band], set[int]]:
    """Returns the rows in this peer's vector, by parameter index, and the indices of the divided
    parameters. Parameters with too few rows for all holders stay undivided."""
    places: dict[tuple[int, ...], list[int]] = {}
    for place, (name, _) in enumerate(parameters):
        places.setdefault(holders[name], []).append(place)
    found: dict[int, Band] = {}
    divided: set[int] = set()
    for holding, own in places.items():
        shapes = [tuple(local_of(parameters[place][1]).shape) for place in own]
        slices = cut(shapes, len(holding))
        if len(holding) > 1 and all(any(slice_) for slice_ in slices):
            divided.update(own)
            bands = slices[holding.index(shard)]
        else:
            bands = list(map(whole, shapes))
        found |= {place: band for place, band in zip(own, bands, strict=True) if band is not None}
    return dict(sorted(found.items())), divided
