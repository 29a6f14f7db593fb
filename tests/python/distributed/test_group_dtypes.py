"""Reductions of every dtype match NumPy, or are rejected if they cannot be exact."""

from __future__ import annotations

from functools import reduce

import numpy as np
import pytest
import torch
import torch.distributed as dist

from atoll.distributed.reduction import reduction_of
from atoll.errors import MisuseError, TensorError

OPS = {
    dist.ReduceOp.SUM: np.add,
    dist.ReduceOp.PRODUCT: np.multiply,
    dist.ReduceOp.MIN: np.minimum,
    dist.ReduceOp.MAX: np.maximum,
    dist.ReduceOp.BAND: np.bitwise_and,
    dist.ReduceOp.BOR: np.bitwise_or,
    dist.ReduceOp.BXOR: np.bitwise_xor,
}
INTEGERS = ["int8", "uint8", "int16", "uint16", "int32", "uint32", "int64", "uint64"]


def random_bits(rank: int, dtype: str, count: int = 33) -> np.ndarray:
    bits = np.random.default_rng(rank).integers(0, 256, count * 8, dtype=np.uint8)
    return bits.view(dtype)[:count].copy()


@pytest.mark.parametrize(
    ("op", "dtype"),
    [
        (op, dtype)
        for op in OPS
        for dtype in INTEGERS
        if dtype != "uint64" or op not in (dist.ReduceOp.MIN, dist.ReduceOp.MAX)
    ],
)
def test_integer_reductions_match_numpy(members, op, dtype):
    arrays = [random_bits(rank, dtype) for rank in range(3)]
    wanted = reduce(OPS[op], arrays)
    tensors = [torch.from_numpy(array.copy()) for array in arrays]
    members.each(lambda group, rank: group.allreduce(tensors[rank], op).wait())
    for tensor in tensors:
        assert np.array_equal(tensor.numpy(), wanted)
    # The same with reduce-scatter.
    parts = [torch.from_numpy(np.zeros(11, dtype)) for _ in range(3)]
    sources = [torch.from_numpy(array.copy()) for array in arrays]
    members.each(
        lambda group, rank: group.reduce_scatter_single(parts[rank], sources[rank], op).wait()
    )
    assert np.array_equal(np.concatenate([part.numpy() for part in parts]), wanted)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_float_reductions_are_exact(members, dtype):
    for op, wanted in [
        (dist.ReduceOp.SUM, 10.0),
        (dist.ReduceOp.AVG, 10.0 / 3),
        (dist.ReduceOp.MIN, 1.0),
        (dist.ReduceOp.MAX, 7.0),
        (dist.ReduceOp.PRODUCT, 14.0),
    ]:
        tensors = [torch.tensor([value], dtype=dtype) for value in (1.0, 2.0, 7.0)]
        members.each(
            lambda group, rank, op=op, all_=tensors: group.allreduce(all_[rank], op).wait()
        )
        for tensor in tensors:
            assert tensor.item() == torch.tensor(wanted, dtype=dtype).item()


def test_bool_reductions_give_valid_bools(members):
    rows = [[True, True, False], [True, False, False], [True, True, False]]
    for op, wanted in [
        (dist.ReduceOp.SUM, [True, True, False]),
        (dist.ReduceOp.BOR, [True, True, False]),
        (dist.ReduceOp.MAX, [True, True, False]),
        (dist.ReduceOp.PRODUCT, [True, False, False]),
        (dist.ReduceOp.BAND, [True, False, False]),
        (dist.ReduceOp.BXOR, [True, False, False]),
    ]:
        tensors = [torch.tensor(row) for row in rows]
        members.each(
            lambda group, rank, op=op, all_=tensors: group.allreduce(all_[rank], op).wait()
        )
        for tensor in tensors:
            assert tensor.dtype == torch.bool
            assert tensor.tolist() == wanted
            assert set(tensor.view(torch.uint8).tolist()) <= {0, 1}


@pytest.mark.parametrize("dtype", [torch.complex64, torch.complex128])
def test_complex_sums(members, dtype):
    tensors = [torch.tensor([1 + 2j, -3j], dtype=dtype) * (rank + 1) for rank in range(3)]
    total = sum(tensors)
    members.each(lambda group, rank: group.allreduce(tensors[rank]).wait())
    for tensor in tensors:
        assert torch.equal(tensor, total)


def test_premul_sum_scales_each_input(members):
    tensors = [torch.full((5,), rank + 1.0) for rank in range(3)]

    def part(group, rank):
        group.allreduce([tensors[rank]], dist._make_nccl_premul_sum(0.5)).wait()

    members.each(part)
    for tensor in tensors:
        assert torch.equal(tensor, torch.full((5,), 3.0))


@pytest.mark.parametrize(
    ("op", "dtype", "message"),
    [
        (dist.ReduceOp.BAND, torch.float32, "BAND of float32: bitwise reductions take integers"),
        (dist.ReduceOp.MAX, torch.complex64, "MAX of complex64: complex tensors support only"),
        (dist.ReduceOp.AVG, torch.bool, "AVG of bool"),
        (dist.ReduceOp.MAX, torch.uint64, "MAX of uint64"),
        (dist.ReduceOp.SUM, torch.float8_e4m3fn, "SUM of float8_e4m3fn: reductions take float32"),
    ],
)
def test_inexact_reductions_are_rejected(op, dtype, message):
    with pytest.raises(TensorError, match=message):
        reduction_of(op, dtype)


def test_a_scaled_sum_needs_its_factor():
    with pytest.raises(MisuseError, match="PREMUL_SUM has no factor"):
        reduction_of(dist.ReduceOp.PREMUL_SUM, torch.float32)


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.bool, torch.complex128])
def test_any_dtype_can_be_gathered(members, dtype):
    sources = [torch.tensor([rank, 1.0]).to(dtype) for rank in range(3)]
    outputs = [torch.zeros(6).to(dtype) for _ in range(3)]
    members.each(lambda group, rank: group.all_gather_single(outputs[rank], sources[rank]).wait())
    wanted = torch.cat([source.view(torch.uint8) for source in sources])
    for output in outputs:
        assert torch.equal(output.view(torch.uint8), wanted)


@pytest.mark.parametrize("kind", ["parameter", "inference"])
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=str)
def test_outputs_may_be_tensors_that_autograd_guards(members, kind, layout):
    def part(group, rank):
        with torch.inference_mode(kind == "inference"):
            weight = torch.full((4, 3, 2, 2), rank + 1.0).to(memory_format=layout)
            weight.requires_grad_(kind == "parameter")
            group.broadcast([weight], 1).get_future().wait()
            assert weight.unique().tolist() == [2.0]
            group.allreduce([weight]).get_future().wait()
            assert weight.unique().tolist() == [6.0]
            group.scatter([weight], [[weight * 2] * 3], root=0).wait()
            assert weight.unique().tolist() == [12.0]
        assert weight.is_leaf

    members.each(part)
