"""An op's metadata: what an island tells all members besides Delta. Pure.

It travels as the collective's `memo` and commits with the op, so it counts on all members or on
none, and costs no round trip. The parts follow one another in this order. A length has two bytes,
little-endian.

    part     bytes                       present                       owner
    size     a7 53 5a, 37 bytes          in every exchange             outliers/rule.py
    stream   varints                     if the data is a stream       data/shards/memo.py
    answer   JSON, length                if sites have private data    roll_call.py
    report   JSON, length, a7 c0         always                        control/progress/report.py
    buffers  a window of values, length  if the model has buffers      model/buffers.py
    bounds   JSON, length, b0 0d a7 c1   if the script has new clamps  shared_bounds.py
    frozen   JSON, length, f0 2e a7 c1   if it has changed such ones   model/frozen.py
    squares  means, length, 5a 0e a7 c1  now and then, in `Auto`       rare_tokens.py

All but the size go only with the op that closes a round, and not from an island that is late or
left out. A reader takes the size from the front and the others from the end; the stream's part is
what remains. The answer and the buffers have no mark, because all members know whether to expect
them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from atoll.control.progress import report as reports
from atoll.control.progress.report import RoundReport
from atoll.system.options import MAX_MEMO_BYTES
from atoll.training.rounds.outliers.rule import SIZE_BYTES, Size, sizes_in

_BOUNDS_MARK = b"\xb0\x0d\xa7\xc1"
_FROZEN_MARK = b"\xf0\x2e\xa7\xc1"
_SQUARES_MARK = b"\x5a\x0e\xa7\xc1"
_LENGTH_BYTES = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Metadata:
    """The parts of one island's metadata. None stands for a part that is absent, with its
    length."""

    size: Size | None = None
    stream: bytes = b""
    answer: bytes | None = None
    report: RoundReport | None = None
    buffers: bytes | None = None
    bounds: bytes | None = None
    frozen: bytes | None = None
    squares: bytes | None = None

    def packed(self) -> bytes:
        data = (b"" if self.size is None else self.size.packed()) + self.stream
        data += _framed(self.answer)
        if self.report is not None:
            data = reports.appended(data, self.report)
        data += _framed(self.buffers) + _framed(self.bounds, _BOUNDS_MARK)
        return data + _framed(self.frozen, _FROZEN_MARK) + _framed(self.squares, _SQUARES_MARK)

    def fitted(self) -> Metadata:
        """Returns the memo without the parts that would leave no room for the size, and can wait
        for another round."""
        if self.squares and len(self.packed()) + SIZE_BYTES > MAX_MEMO_BYTES:
            return replace(self, squares=None).fitted()
        room = MAX_MEMO_BYTES - SIZE_BYTES - len(replace(self, buffers=None, bounds=None).packed())
        buffers, bounds = self.buffers, self.bounds
        if buffers and len(buffers) + _LENGTH_BYTES > room:
            buffers = b""
        if bounds and len(_framed(buffers)) + len(bounds + _BOUNDS_MARK) + _LENGTH_BYTES > room:
            bounds = None
        return replace(self, buffers=buffers, bounds=bounds)


def unpacked(memos: Sequence[bytes], *, has_answer: bool, has_buffers: bool) -> list[Metadata]:
    """Parses the members' memos of an op. Returns none if they hold nothing but sizes."""
    sizes = sizes_in(memos)
    if sizes and all(len(data) == SIZE_BYTES for data in memos):
        return []
    heard = []
    for rank, whole in enumerate(memos):
        data, bounds, buffers, answer = whole[SIZE_BYTES if sizes else 0 :], None, None, None
        frozen = squares = None
        if data.endswith(_SQUARES_MARK):
            data, squares = _split(data.removesuffix(_SQUARES_MARK))
        if data.endswith(_FROZEN_MARK):
            data, frozen = _split(data.removesuffix(_FROZEN_MARK))
        if data.endswith(_BOUNDS_MARK):
            data, bounds = _split(data.removesuffix(_BOUNDS_MARK))
        if has_buffers and data:
            data, buffers = _split(data)
        data, report = reports.split(data)
        if has_answer and data:
            data, answer = _split(data)
        size = sizes[rank] if sizes else None
        own = Metadata(size=size, stream=data, answer=answer, report=report, buffers=buffers)
        heard.append(replace(own, bounds=bounds, frozen=frozen, squares=squares))
    return heard


def _framed(part: bytes | None, mark: bytes = b"") -> bytes:
    return b"" if part is None else part + len(part).to_bytes(_LENGTH_BYTES, "little") + mark


def _split(data: bytes) -> tuple[bytes, bytes]:
    """Takes a part and its length from the end. Returns the rest, and the part."""
    end = max(0, len(data) - _LENGTH_BYTES)
    begin = max(0, end - int.from_bytes(data[end:], "little"))
    return data[:begin], data[begin:end]
