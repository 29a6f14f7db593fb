"""Every call of a process group, written so that tests can run it on any device.

Each function takes a group, a rank and a `Maker` of tensors. It starts its ops, and returns its
works and output tensors. Inputs are small integers, so that results are exact.
"""

from __future__ import annotations

import torch

ROWS = 6  # a multiple of the groups' sizes


class Maker:
    """Creates one rank's tensors on a device."""

    def __init__(self, rank: int, dtype: torch.dtype, device: str) -> None:
        self._generator = torch.Generator().manual_seed(rank)
        self._dtype, self._device = dtype, device

    def numbers(self, *shape: int) -> torch.Tensor:
        """Returns an input with values that depend on the rank."""
        drawn = torch.randint(0, 5, shape, generator=self._generator, device="cpu")
        return self._filled(drawn.to(self._dtype))

    def buffer(self, *shape: int) -> torch.Tensor:
        """Returns a buffer for an output."""
        return self._filled(torch.full(shape, 3, device="cpu").to(self._dtype))

    def _filled(self, values: torch.Tensor) -> torch.Tensor:
        return values.to(self._device)


class LateMaker(Maker):
    """Fills its tensors with kernels that are still queued when the collective is called.

    A call that ignores stream order reads a wrong input, or has its output overwritten.
    """

    def _filled(self, values: torch.Tensor) -> torch.Tensor:
        tensor = torch.full_like(values, 7, device=self._device)
        ready = values.to(self._device)
        torch.cuda._sleep(20_000_000)  # 10 ms
        return tensor.copy_(ready)


CALLS = {}


def register(call):
    CALLS[call.__name__] = call
    return call


def run_call(name, group, rank, make):
    """Runs a call to its end and returns its outputs."""
    works, outputs = CALLS[name](group, rank, make)
    for work in works:
        work.wait()
    return outputs


@register
def all_reduce(group, rank, make):
    tensor = make.numbers(5, 7)
    return [group.allreduce([tensor])], [tensor]


@register
def all_reduce_coalesced(group, rank, make):
    tensors = [make.numbers(3), make.numbers(2, 5)]
    return [group.allreduce_coalesced(tensors)], tensors


@register
def all_reduce_of_columns(group, rank, make):
    tensor = make.numbers(5, 8)
    return [group.allreduce([tensor.t()[1::2]])], [tensor]


@register
def reduce(group, rank, make):
    tensor = make.numbers(9)
    return [group.reduce([tensor], root=1)], [tensor]


@register
def broadcast(group, rank, make):
    tensor = make.numbers(9)
    return [group.broadcast([tensor], root=1)], [tensor]


@register
def broadcast_of_columns(group, rank, make):
    tensor = make.numbers(4, 9)
    return [group.broadcast([tensor[:, ::3]], root=1)], [tensor]


@register
def all_gather(group, rank, make):
    """The sizes differ by rank."""
    rows = [make.buffer(1 + each, 3) for each in range(group.size())]
    return [group.allgather([rows], [make.numbers(1 + rank, 3)])], rows


@register
def all_gather_coalesced(group, rank, make):
    lists = [[make.buffer(count) for _ in range(group.size())] for count in (2, 3)]
    work = group.allgather_coalesced(lists, [make.numbers(2), make.numbers(3)])
    return [work], [row for rows in lists for row in rows]


@register
def all_gather_single(group, rank, make):
    whole = make.buffer(group.size(), 4)
    return [group.all_gather_single(whole, make.numbers(4))], [whole]


@register
def all_gather_single_coalesced(group, rank, make):
    wholes = [make.buffer(group.size(), count) for count in (4, 1)]
    return [group.all_gather_single_coalesced(wholes, [make.numbers(4), make.numbers(1)])], wholes


@register
def gather(group, rank, make):
    rows = [make.buffer(4) for _ in range(group.size())] if rank == 1 else []
    return [group.gather([rows] if rows else [], [make.numbers(4)], root=1)], rows


@register
def scatter(group, rank, make):
    rows = [make.numbers(4) for _ in range(group.size())] if rank == 1 else []
    mine = make.buffer(4)
    return [group.scatter([mine], [rows] if rows else [], root=1)], [mine]


@register
def reduce_scatter(group, rank, make):
    """The sizes differ by rank."""
    share = make.buffer(1 + rank)
    parts = [make.numbers(1 + each) for each in range(group.size())]
    return [group.reduce_scatter([share], [parts])], [share]


@register
def reduce_scatter_single(group, rank, make):
    share = make.buffer(ROWS // group.size(), 2)
    return [group.reduce_scatter_single(share, make.numbers(ROWS, 2))], [share]


@register
def reduce_scatter_single_coalesced(group, rank, make):
    shares = [make.buffer(ROWS // group.size()), make.buffer(1)]
    sources = [make.numbers(ROWS), make.numbers(group.size())]
    return [group.reduce_scatter_single_coalesced(shares, sources)], shares


@register
def all_to_all(group, rank, make):
    size = group.size()
    outputs = [make.buffer(1 + rank) for _ in range(size)]
    return [group.alltoall(outputs, [make.numbers(1 + each) for each in range(size)])], outputs


@register
def all_to_all_single(group, rank, make):
    output = make.buffer(ROWS, 2)
    return [group.all_to_all_single(output, make.numbers(ROWS, 2))], [output]


@register
def all_to_all_split(group, rank, make):
    size = group.size()
    sizes = list(range(1, size + 1))
    output = make.buffer(size * (rank + 1), 2)
    work = group.all_to_all_single(output, make.numbers(sum(sizes), 2), [rank + 1] * size, sizes)
    return [work], [output]


@register
def pairs(group, rank, make):
    received, size = make.buffer(5), group.size()
    sent = group.send([make.numbers(5)], (rank + 1) % size)
    return [sent, group.recv([received], (rank - 1) % size)], [received]


@register
def pairs_from_any_source(group, rank, make):
    received, size = make.buffer(5), group.size()
    sent = group.send([make.numbers(5)], (rank + 1) % size, 1)
    return [sent, group.recv_anysource([received], 1)], [received]
