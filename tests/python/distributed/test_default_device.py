"""Internal buffers stay on the host when a program changes torch's default device."""

import pytest
import torch
from device_calls import CALLS, Maker, run_call


@pytest.mark.parametrize("dtype", [torch.float32, torch.int16], ids=str)
@pytest.mark.parametrize("name", CALLS)
def test_calls_ignore_the_default_device(members, name, dtype):
    def part(group, rank):
        return run_call(name, group, rank, Maker(rank, dtype, "cpu"))

    def with_meta_default(group, rank):
        with torch.device("meta"):
            return part(group, rank)

    for ours, wanted in zip(members.each(with_meta_default), members.each(part), strict=True):
        assert all(torch.equal(one, other) for one, other in zip(ours, wanted, strict=True))
