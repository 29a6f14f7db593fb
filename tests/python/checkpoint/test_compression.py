"""Files whose exponents stand together, and when that is worth it."""

from __future__ import annotations

import secrets

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from atoll.checkpoint.compression import Pace, compressed, pays, restored
from atoll.checkpoint.part_store import PartStore
from atoll.checkpoint.tensor_files import chunks_of, tensors_in
from atoll.checkpoint.write import Snapshot
from states import ORIGIN, Reader


@given(st.binary(max_size=200), st.sampled_from((2, 4, 8)))
def test_every_byte_comes_back(data: bytes, width: int) -> None:
    assert restored(b"".join(compressed(data, width))) == data


def test_what_is_damaged_is_named() -> None:
    data = b"".join(compressed(bytes(1000), 4))
    for broken in (b"", data[:10], data[:-1], b"ATZ2" + data[4:], data[:24] + b"x" + data[25:]):
        with pytest.raises(ValueError, match="file"):
            restored(broken)


def test_weights_become_smaller() -> None:
    weights = torch.randn(1 << 18, generator=torch.Generator().manual_seed(0)) * 0.02
    data = b"".join(chunks_of({"w": weights}))
    assert sum(map(len, compressed(data, 4))) < 0.86 * len(data)


@pytest.mark.parametrize(
    "tensor",
    [
        *(torch.randn(3, 5).to(dtype) for dtype in (torch.float32, torch.bfloat16, torch.float16)),
        torch.arange(7),
        torch.tensor(True),
        torch.empty(0, 4),
        torch.randn(6, 4).t(),
        torch.tensor([1 + 2j]),
    ],
    ids=["fp32", "bf16", "fp16", "int64", "bool", "empty", "transposed", "complex"],
)
def test_the_library_reads_what_is_written_and_the_other_way_round(tensor: torch.Tensor) -> None:
    import safetensors.torch

    others = {"a": torch.ones(3, dtype=torch.uint8), "b": tensor}
    written = b"".join(chunks_of(others))
    for found in (
        safetensors.torch.load(written),
        tensors_in(written),
        tensors_in(safetensors.torch.save({k: t.contiguous() for k, t in others.items()})),
    ):
        assert found.keys() == others.keys()
        assert all(torch.equal(found[name], others[name]) for name in others)
        assert found["b"].dtype == tensor.dtype


def test_when_it_pays() -> None:
    assert pays(link=100e6, compressor=1e9, ratio=0.84)
    assert not pays(link=1e9, compressor=1e9, ratio=0.84)
    pace = Pace()
    assert not pace.compresses(10)
    assert not pace.compresses(1 << 20)  # the link is measured first
    pace.wrote(1 << 20, 0.01)
    assert pace.compresses(1 << 20)
    pace.packed(1 << 20, 900_000, 0.001)
    assert pace.compresses(1 << 20)
    for _ in range(20):
        pace.wrote(1 << 20, 0.0001)
    assert not pace.compresses(1 << 20)
    assert not Pace(mode="never").compresses(1 << 30)


@pytest.mark.parametrize("before", ["always", "never"])
@pytest.mark.parametrize("after", ["always", "never"])
def test_old_and_new_open_in_both(before: str, after: str) -> None:
    url = f"memory://{secrets.token_hex(8)}"
    from states import snapshot

    PartStore(url, compress=before).write(snapshot(10, 20), ORIGIN, epoch=1, line="a")  # type: ignore[arg-type]
    store, reader = PartStore(url, compress=after), Reader()  # type: ignore[arg-type]
    found = store.restore(
        job="reef", newer_than=0, begin=reader.begin, on_damaged=lambda name, problem: None
    )
    assert found is not None
    assert reader.holds(10, 20)
    names = [file.name for file in found.manifest.files]
    assert all(name.endswith(".atz") == (before == "always") for name in names)


def test_others_read_the_parameters_as_they_are() -> None:
    url = f"memory://{secrets.token_hex(8)}"
    store = PartStore(url, compress="auto")
    store.pace.link = store.pace.compressor = 1e9
    store.pace.link, store.pace.ratio = 1e6, 0.84
    large = {"t": torch.randn(1 << 19)}
    snapshot = Snapshot(round=1, op_number=1, values={}, groups={"m": large, "parameters": large})
    files = store.write(snapshot, ORIGIN, epoch=1, line="a").manifest.files
    assert [file.name for file in files] == [
        "m-00000.safetensors.atz",
        "parameters-00000.safetensors",
    ]
