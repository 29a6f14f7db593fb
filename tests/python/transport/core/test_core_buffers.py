"""The binding refuses a buffer that it could overrun or misread."""

import numpy as np
import pytest
import torch

from atoll import _core

N = 512
PEER = b"p" * 16


def freed():
    tensor = torch.zeros(2 * N)[N:]
    tensor.untyped_storage().resize_(4 * N + 4)
    return tensor


BAD = [
    (lambda: torch.zeros(N - 1), "are needed"),
    (lambda: np.zeros(N - 1, np.float32), "are needed"),
    (freed, "has 4 bytes"),
    (lambda: torch.zeros(N, dtype=torch.float64), "holds torch.float64, not torch.float32"),
    (lambda: np.zeros(N, np.int32), "holds format"),
    (lambda: np.zeros(N, ">f4"), "holds format"),
    (lambda: torch.zeros(1).expand(N), "not contiguous"),
    (lambda: np.zeros(N, np.float32)[::-1], "not contiguous"),
    (lambda: torch.zeros(N, device="meta"), "host's memory"),
    (lambda: [0.0] * N, "not list"),
]
CALLS = {
    "delta": lambda _, a, b, c, d: _core.take_delta(
        a, [(b, 0, N, "float32", "float32")], c, N, residual=d
    ),
    "hand_out": lambda _, a, b: _core.hand_out(a, [(b, 0, N, "float32", "float32")], N),
    "outer": lambda _, a, b, c, d, e: _core.take_outer_step(a, b, c, d, e, N, eta=1),
    "feed_back": lambda _, a, b, c, d: _core.feed_back(a, b, c, d, N, codec="int8"),
    "pull": lambda _, a, b, c, d, e, f: _core.take_pull_step(
        a, b, [c], [d], e, f, N, alpha=1, beta=1, gamma=1
    ),
    "finite": lambda _, a: _core.is_finite(a, N),
    "encode": lambda _, a: _core.encode("bf16", a, N, bytearray(2 * N)),
    "decode": lambda _, a: _core.decode("bf16", bytes(2 * N), N, a),
    "all_reduce": lambda engine, a, b: engine.all_reduce(0, a, b, N),
    "all_gather": lambda engine, a, b: engine.all_gather(0, a, b, N, N),
    "recv": lambda engine, a: engine.recv(0, a, N, PEER, 0),
}


@pytest.fixture
def engine():
    made = _core.Engine(peer=b"e" * 16, secret=bytes(32))
    yield made
    made.close()


@pytest.mark.parametrize("name", CALLS)
def test_every_vector_is_checked(engine, name):
    call = CALLS[name]
    good = [torch.zeros(N) for _ in range(call.__code__.co_argcount - 1)]
    for index in range(len(good)):
        for make, why in BAD:
            with pytest.raises(_core.CoreError, match=why):
                call(engine, *good[:index], make(), *good[index + 1 :])
    call(engine, *good)


def test_bytes_are_checked(engine):
    with pytest.raises(_core.CoreError, match="read-only"):
        _core.encode("bf16", torch.zeros(N), N, bytes(2 * N))
    for call in (
        lambda short: _core.encode("bf16", torch.zeros(4), 4, short),
        lambda short: _core.join_planes(bytes(8), 8, 4, short),
        lambda short: _core.digests(short, 8),
        lambda short: engine.publish(1, [(short, 8)], None),
        lambda short: engine.fetch(PEER, 1, 0, 0, short, 8, 1),
    ):
        with pytest.raises(_core.CoreError, match="has 7 bytes, and 8 are needed"):
            call(bytearray(7))
