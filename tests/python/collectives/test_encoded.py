"""All-reduces whose callers make the sums, beside members that leave them to the core."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch
from island_group import Form, Islands

import atoll
from atoll import _core
from atoll.collectives.pieces import Piece, PieceHandle, encode_on_host, sum_on_host

pytestmark = pytest.mark.processes

WAIT_S = 30.0
CODECS = ["bf16", "fp8", "int8", "int4_minmax", "fp4", "two_bit"]


def numbers(rank: int, count: int) -> torch.Tensor:
    return torch.randn(count, generator=torch.Generator().manual_seed(rank))


def decoded(handle: PieceHandle, codec: str, count: int) -> torch.Tensor:
    values = torch.empty(count)
    _core.decode(codec, handle.target.data_ptr(), count, values.data_ptr())
    return values


def start(
    session: atoll.Session, x: torch.Tensor, codec: str = "int8", **options: Any
) -> PieceHandle:
    """Takes part as an island with an accelerator would."""
    encoded = encode_on_host(x, codec, weight=options.get("weight", 1.0))
    return session.all_reduce_encoded(
        encoded, torch.empty_like(encoded), count=x.numel(), codec=codec, **options
    )


def ordinary(
    session: atoll.Session, x: torch.Tensor, codec: str = "int8", **options: Any
) -> torch.Tensor:
    handle = session.all_reduce(x, op="avg", plan="direct", codec=codec, **options)
    return handle.result(WAIT_S)


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("weights", [(1.0, 1.0, 1.0), (3.0, 0.0, 0.7)])
def test_all_get_the_bits_of_an_ordinary_all_reduce(
    islands: Islands, codec: str, weights: tuple[float, ...]
) -> None:
    count = 70_001
    expected = islands.each(
        lambda session, rank: ordinary(session, numbers(rank, count), codec, weight=weights[rank])
    )[0]

    def mixed(session: atoll.Session, rank: int) -> torch.Tensor:
        x = numbers(rank, count)
        if rank == 2:
            return ordinary(session, x, codec, weight=weights[rank], note=rank)
        handle = start(session, x, codec, weight=weights[rank], note=rank)
        outcome = handle.sum_with(lambda piece: sum_on_host(piece, x))
        assert list(outcome.notes) == [0, 1, 2]
        assert list(outcome.weights) == list(weights)
        return decoded(handle, codec, count)

    for result in islands.each(mixed):
        assert torch.equal(result.view(torch.int32), expected.view(torch.int32))


def test_a_piece_says_what_is_to_be_summed_up(islands: Islands) -> None:
    count = 3000

    def look(session: atoll.Session, rank: int) -> list[Piece]:
        x = numbers(rank, count)
        handle = start(session, x, weight=float(rank))
        seen = []
        while (piece := handle.next_piece()) is not None:
            seen.append(piece)
            sum_on_host(piece, x)
            handle.put(piece)
        handle.wait()
        return seen

    pieces = islands.each(look)
    bounds = [it.begin for (it,) in pieces] + [count]
    assert [it.end for (it,) in pieces] == bounds[1:]
    assert [bound % 256 for bound in bounds[:-1]] == [0, 0, 0]
    for rank, (piece,) in enumerate(pieces):
        assert (piece.rank, piece.weights, piece.total_weight) == (rank, (0.0, 1.0, 2.0), 3.0)
        assert not piece.alone
    assert [[one is None for one in it.contributions] for (it,) in pieces] == [
        [False, False],
        [True, False],
        [True, False],
    ]
    theirs = encode_on_host(numbers(2, count), "int8", weight=2.0)
    first = pieces[0][0].contributions[0]
    assert first is not None
    assert torch.equal(first, theirs[: first.numel()])


def survivors_agree(islands: Islands, handles: dict[int, PieceHandle], count: int) -> None:
    """The two that are left finish their ops, and have what an ordinary one gives them."""
    results = {}
    threads = []
    for rank, handle in handles.items():

        def finish(rank: int = rank, handle: PieceHandle = handle) -> None:
            x = numbers(rank, count)
            assert handle.sum_with(lambda piece: sum_on_host(piece, x)).members == 2
            results[rank] = decoded(handle, "int8", count)

        threads.append(threading.Thread(target=finish))
        threads[-1].start()
    for each in threads:
        each.join(WAIT_S)
    expected = islands.each(lambda session, rank: ordinary(session, numbers(rank, count)))
    assert sorted(results) == [0, 1]
    for rank, result in results.items():
        assert torch.equal(result, expected[rank])


def test_a_member_that_is_lost_before_it_contributes_is_left_out(form: Form) -> None:
    islands, count = form(3), 5000
    handles = {rank: start(islands.sessions[rank], numbers(rank, count)) for rank in (0, 1)}
    islands.lose(2)
    survivors_agree(islands, handles, count)


def test_a_member_that_is_lost_while_others_sum_up_is_left_out(form: Form) -> None:
    islands, count = form(3), 5000
    handles = {rank: start(islands.sessions[rank], numbers(rank, count)) for rank in range(3)}
    taken = handles[0].next_piece()  # with the lost one's numbers
    assert taken is not None
    assert len(taken.weights) == 3
    islands.lose(2)
    del handles[2]
    islands.sessions[0]._client.wait(lambda now: len(now.view.members) == 2, WAIT_S)
    taken.room.fill_(0x5A)  # an answer to a question that nobody asks any more
    handles[0].put(taken)
    survivors_agree(islands, handles, count)


def test_a_member_that_is_lost_while_it_owes_its_sum_is_left_out(form: Form) -> None:
    islands, count = form(3), 5000
    handles = {rank: start(islands.sessions[rank], numbers(rank, count)) for rank in range(3)}
    for rank in (0, 1):
        piece = handles[rank].next_piece()
        assert piece is not None
        sum_on_host(piece, numbers(rank, count))
        handles[rank].put(piece)
    assert handles[2].next_piece() is not None  # and never puts it
    islands.lose(2)
    del handles[2]
    survivors_agree(islands, handles, count)


def test_one_member_has_its_own_sum_unrounded() -> None:
    x = numbers(0, 1000)
    with atoll.join({"coordinator": None, "metrics_port": -1}) as session:
        expected = ordinary(session, x, weight=3.0)
        handle = start(session, x, weight=3.0)
        parts = []

        def keep(piece: Piece) -> None:
            assert piece.alone
            parts.append(sum_on_host(piece, x))

        assert handle.sum_with(keep).members == 1
    assert torch.equal(torch.cat(parts), expected)


def test_waiting_for_a_piece_ends_with_the_op(form: Form) -> None:
    islands = form(2)
    a, b = islands.sessions
    x = numbers(0, 1000)
    late = start(a, x, timeout_s=0.3)
    assert late.next_piece() is None
    with pytest.raises(atoll.errors.DeadlineExceeded):
        late.wait(WAIT_S)
    with pytest.raises(atoll.errors.DeadlineExceeded):
        start(b, x).sum_with(lambda piece: None)

    handles = [start(a, x), start(b, x)]

    def fail(piece: Piece) -> None:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        handles[0].sum_with(fail)
    assert handles[0].next_piece() is None
    with pytest.raises(atoll.errors.OpAborted):
        handles[1].sum_with(lambda piece: sum_on_host(piece, x))

    last = start(a, x)
    ended = threading.Thread(target=last.next_piece)
    ended.start()
    islands.lose(0)
    ended.join(WAIT_S)
    assert not ended.is_alive()
    with pytest.raises(atoll.errors.SessionClosed):
        last.wait(WAIT_S)


def test_a_caller_that_never_puts_its_piece_ends_the_op_for_all_at_its_deadline(
    islands: Islands,
) -> None:
    def forget(session: atoll.Session, rank: int) -> None:
        x = numbers(rank, 1000)
        if rank == 2:
            with pytest.raises(atoll.errors.DeadlineExceeded):
                ordinary(session, x)
            return
        handle = start(session, x, timeout_s=0.5 if rank == 0 else None)
        piece = handle.next_piece()
        assert piece is not None
        if rank == 1:
            sum_on_host(piece, x)
            handle.put(piece)
        with pytest.raises(atoll.errors.DeadlineExceeded):
            handle.wait(WAIT_S)

    islands.each(forget)
    after = islands.each(lambda session, rank: ordinary(session, torch.ones(10)))
    assert torch.equal(after[0], torch.ones(10))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"codec": None}, "needs a codec"),
        ({"rounding": "stochastic"}, "rounds to nearest"),
        ({"codec": "int9"}, "not known"),
        ({"count": 1001}, r"encoded is uint8 \[1016\]; 1001 elements in int8 are uint8 \[1017\]"),
        ({"weight": -1.0}, "weight"),
    ],
)
def test_what_cannot_be_done_is_refused_at_once(
    islands: Islands, change: dict[str, Any], message: str
) -> None:
    encoded = encode_on_host(numbers(0, 1000), "int8")
    options = {"count": 1000, "codec": "int8"} | change
    with pytest.raises((atoll.errors.MisuseError, atoll.errors.TensorError), match=message):
        islands.sessions[0].all_reduce_encoded(encoded, torch.empty_like(encoded), **options)
    with pytest.raises(atoll.errors.MisuseError, match="overlap"):
        islands.sessions[0].all_reduce_encoded(encoded, encoded, count=1000, codec="int8")


@pytest.mark.parametrize("at", [0, 300])
def test_an_inbox_that_overlaps_another_buffer_is_refused(at):
    memory = torch.zeros(780, dtype=torch.uint8)
    encoded, out, inbox = memory[:260], memory[260:520], memory[at : at + 260]
    refused = pytest.raises(atoll.errors.TensorError, match="inbox overlaps")
    with atoll.join({"metrics_port": -1}) as session, refused:
        session.all_reduce_encoded(encoded, out, count=256, codec="int8", inbox=inbox)
