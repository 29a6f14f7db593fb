"""Serializing the `keep=` objects, and restoring them on another island."""

from __future__ import annotations

import json
import random
import warnings
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, cast

import numpy as np
import pytest
import torch

import atoll
from atoll.model.objects.packed import Packed, Unsendable, unpacked
from atoll.model.objects.stateful import stateful_of
from atoll.script_state.objects.kept import (
    LARGE_BYTES,
    KeptObjects,
    KeptSnapshot,
    snapshot_from,
)

S = torch.optim.lr_scheduler

SCHEDULES: dict[str, Callable[[torch.optim.Optimizer], Any]] = {
    "lambda": lambda o: S.LambdaLR(o, lambda step: 1 / (step + 1)),
    "multi step": lambda o: S.MultiStepLR(o, [3, 5, 9]),
    "cosine": lambda o: S.CosineAnnealingLR(o, 20),
    "warm restarts": lambda o: S.CosineAnnealingWarmRestarts(o, 4),
    "one cycle": lambda o: S.OneCycleLR(o, 0.1, 30),
    "cyclic": lambda o: S.CyclicLR(o, 0.1, 0.2, 4),
    "sequential": lambda o: S.SequentialLR(
        o, [S.LinearLR(o, total_iters=5), S.CosineAnnealingLR(o, 20)], [5]
    ),
    "chained": lambda o: S.ChainedScheduler([S.LinearLR(o), S.ExponentialLR(o, 0.9)]),
}


def round_trip(value: Any) -> Any:
    """Returns the value as another island receives it."""
    packed = Packed(value)
    flat = torch.empty(packed.nbytes, dtype=torch.uint8)
    packed.copy_into(flat)
    return unpacked(json.loads(json.dumps(packed.json, allow_nan=False)), flat)


def sent(kept: KeptSnapshot) -> KeptSnapshot:
    return snapshot_from(json.loads(json.dumps(kept.values(), allow_nan=False)), kept.data.clone())


def optimizer(lr: float = 0.1) -> torch.optim.SGD:
    return torch.optim.SGD([torch.nn.Parameter(torch.zeros(3))], lr=lr, momentum=0.9)


def steps(inner: torch.optim.Optimizer, schedule: Any, count: int) -> list[float]:
    """Takes steps, and returns the learning rate and momentum of each."""
    values = []
    for _ in range(count):
        inner.step()
        values += [inner.param_groups[0]["lr"], inner.param_groups[0]["momentum"]]
        schedule.step()
    return values


def test_a_state_comes_back_as_it_was():
    value = {
        "plain": [1, 2.5, True, None, "text", -(2**90)],
        "floats": (float("inf"), -float("inf")),
        "pairs": {0: {"step": torch.tensor(3.0)}, (1, 2): "b"},
        "counter": Counter({3: 1, 5: 2}),
        "others": [{1, 2}, frozenset({3}), deque([1, 2]), b"\x00\xff", torch.bfloat16],
        "$": "a key that means something elsewhere",
        "numpy": [np.int64(7), np.float32(0.5)],
    }
    actual = round_trip(value)
    assert actual == value
    assert [*map(type, actual["numpy"])] == [np.int64, np.float32]
    assert type(actual["counter"]) is Counter
    assert type(actual["plain"][2]) is bool
    assert np.isnan(round_trip(float("nan")))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64, torch.bool])
def test_tensors_come_back_bit_for_bit(dtype):
    tensor = torch.arange(30).reshape(5, 6).to(dtype)
    actual = round_trip([tensor, tensor.t(), tensor[0, 1], torch.empty(0, 3)])
    assert [t.dtype for t in actual[:3]] == [dtype] * 3
    assert torch.equal(actual[0], tensor)
    assert torch.equal(actual[1], tensor.t())
    assert actual[2].shape == ()
    assert torch.equal(actual[2], tensor[0, 1])
    assert actual[3].shape == (0, 3)
    array = np.arange(6, dtype=np.uint32)
    assert np.array_equal(round_trip({"a": array})["a"], array)


def test_a_script_can_still_set_the_rate_in_a_group_from_before_a_restore():
    saved, inner = (torch.optim.SGD([torch.zeros(1)], lr=rate) for rate in (0.5, 0.1))
    (group,) = inner.param_groups
    stateful_of("inner", inner).load(round_trip(stateful_of("inner", saved).state()), None)
    group["lr"] /= 2
    assert inner.param_groups[0]["lr"] == 0.25


def test_an_unserializable_value_is_named():
    with pytest.raises(Unsendable, match=r"^a\[1\]\.b is a builtins\.function$"):
        Packed({"a": [1, {"b": lambda: None}]})
    with pytest.raises(Unsendable, match="not made of plain numbers"):
        Packed(torch.eye(3).to_sparse())


def test_malformed_input_is_refused():
    flat = torch.empty(16, dtype=torch.uint8)
    tensor = {"$": "tensor", "dtype": "float32", "shape": [4], "at": 0}
    assert unpacked(tensor, flat).shape == (4,)
    for wrong in ({"at": 4}, {"at": -4}, {"shape": [5]}, {"shape": [-4]}, {"dtype": "nn"}):
        with pytest.raises((ValueError, RuntimeError)):
            unpacked({**tensor, **wrong}, flat)
    with pytest.raises(KeyError):
        unpacked({"$": "os.system", "of": "true"}, flat)


@pytest.mark.parametrize("name", SCHEDULES)
def test_every_schedule_resumes_exactly(name):
    """This includes schedules that compute the rate from the optimizer's previous one."""
    inner, other = optimizer(), optimizer()
    schedule, fresh = SCHEDULES[name](inner), SCHEDULES[name](other)
    steps(inner, schedule, 7)
    keep = KeptObjects({"schedule": schedule}, inner)
    kept = sent(keep.capture(3, "island-0", large=False))
    KeptObjects({"schedule": fresh}, other).load(kept, "island-1")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert steps(inner, schedule, 9) == steps(other, fresh, 9)


def test_a_scaler_is_copied_but_machine_specific_switches_are_not():
    scaler, other = (torch.amp.GradScaler("cpu", init_scale=scale) for scale in (8.0, 2.0))
    inner = torch.optim.AdamW([torch.nn.Parameter(torch.zeros(3))], lr=0.1, foreach=True)
    mine = torch.optim.AdamW([torch.nn.Parameter(torch.zeros(3))], lr=0.2, foreach=False)
    kept = sent(KeptObjects({"scaler": scaler}, inner).capture(1, "a", large=False))
    KeptObjects({"scaler": other}, mine).load(kept, "b")
    assert other.get_scale() == 8.0
    assert mine.param_groups[0]["lr"] == 0.2  # the rate is copied only along with a schedule
    schedule = S.StepLR(inner, 5)
    kept = sent(KeptObjects({"schedule": schedule}, inner).capture(1, "a", large=False))
    KeptObjects({"schedule": S.StepLR(mine, 5)}, mine).load(kept, "b")
    assert mine.param_groups[0]["lr"] == 0.1
    assert mine.param_groups[0]["foreach"] is False
    off = torch.amp.GradScaler("cpu", enabled=False)
    KeptObjects({"scaler": other}, mine).load(
        KeptObjects({"scaler": off}, inner).capture(1, "a", large=False), "b"
    )
    assert other.get_scale() == 8.0


GENERATORS: dict[str, Callable[[], tuple[Any, Callable[[], Any]]]] = {
    "torch": lambda: (
        g := torch.Generator().manual_seed(1),
        lambda: torch.rand(3, generator=g).tolist(),
    ),
    "numpy": lambda: (n := np.random.default_rng(1), lambda: n.random(3).tolist()),
    "numpy, old": lambda: (o := np.random.RandomState(1), lambda: o.rand(3).tolist()),
    "python": lambda: (p := random.Random(1), lambda: [p.random() for _ in range(3)]),
}


@pytest.mark.parametrize("name", GENERATORS)
def test_other_islands_reseed_their_generators(name):
    """The snapshot's own island continues its stream. Others get distinct, reproducible ones."""
    inner = optimizer()
    generator, draw = GENERATORS[name]()
    draw()
    kept = sent(KeptObjects({"random": generator}, inner).capture(4, "island-0", large=False))
    expected = draw()
    drawn = {}
    for island in ("island-0", "island-1", "island-2", "island-1 again"):
        other, draw_other = GENERATORS[name]()
        KeptObjects({"random": other}, inner).load(kept, island.removesuffix(" again"))
        drawn[island] = draw_other()
    assert drawn["island-0"] == expected
    assert drawn["island-1"] == drawn["island-1 again"]
    assert len({str(each) for each in drawn.values()}) == 3


def test_large_objects_are_captured_only_on_demand():
    model = torch.nn.Linear(LARGE_BYTES // 4, 1)
    inner = torch.optim.AdamW([torch.nn.Parameter(torch.ones(3))])
    keep = KeptObjects(
        {"average": model, "optimizer": inner, "schedule": S.StepLR(inner, 2)}, inner
    )
    small = keep.capture(1, "a", large=False)
    assert small.left_out == ("average",)  # A joiner need not wait for an empty optimizer.
    assert small.data.numel() < 1000
    inner.param_groups[0]["params"][0].grad = torch.tensor([1.0, 2.0, 3.0])
    inner.step()
    assert keep.capture(1, "a", large=False).left_out == ("average", "optimizer")
    kept = sent(keep.capture(1, "a", large=True))
    assert kept.left_out == ()
    other = torch.nn.Linear(LARGE_BYTES // 4, 1)
    mine = torch.optim.AdamW([torch.nn.Parameter(torch.ones(3))])
    KeptObjects({"average": other, "optimizer": mine, "schedule": S.StepLR(mine, 2)}, mine).load(
        kept, "b"
    )
    assert torch.equal(other.weight, model.weight)
    (state,), (wanted,) = mine.state.values(), inner.state.values()
    assert state.keys() == wanted.keys()
    assert all(torch.equal(state[key], wanted[key]) for key in wanted)


def test_the_size_limit_allows_for_future_optimizer_moments():
    parameter = torch.nn.Parameter(torch.empty(1 << 25))
    inner = torch.optim.AdamW([parameter])
    assert KeptObjects({"optimizer": inner}, inner).most_bytes > 2 * parameter.nbytes


def test_bad_objects_are_refused_by_name():
    inner = optimizer()
    with pytest.raises(atoll.errors.MisuseError, match="keep: data is a list, which has no state"):
        KeptObjects({"data": [1]}, inner)
    with pytest.raises(atoll.errors.MisuseError, match="each object needs a name"):
        KeptObjects({"": inner}, inner)
    with pytest.raises(atoll.errors.MisuseError, match="keep is a list; give each object a name"):
        KeptObjects(cast(Any, [inner]), inner)

    class Odd:
        def state_dict(self):
            return {"file": open}

        def load_state_dict(self, state): ...

    with pytest.raises(atoll.errors.MisuseError, match=r"keep: odd cannot be sent.*: file is a"):
        KeptObjects({"odd": Odd()}, inner)


def test_a_state_that_does_not_fit_is_refused_by_name(caplog):
    inner = optimizer()
    two = [torch.nn.Linear(3, 2), torch.nn.Linear(4, 2)]
    kept = KeptObjects({"average": two[0]}, inner).capture(1, "a", large=False)
    with pytest.raises(
        atoll.errors.MismatchError, match="keep: average cannot load the job's state"
    ):
        KeptObjects({"average": two[1]}, inner).load(kept, "b")
    KeptObjects({"mean": two[1]}, inner).load(kept, "b")
    assert "the job has no state named mean" in caplog.text
