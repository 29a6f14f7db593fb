"""The wire format of the memo in which an island reports the pieces it read in a round. Pure.

The memo travels with the exchange that ends the round. All numbers are varints (7 bits per byte,
least significant first), and a list is preceded by its length:

    memo  = list of parts, one per data-parallel rank
    part  = list of sources, each a list of pieces
    piece = place, start, step, count, length + 1 (0 if unknown), flags, [mark]
    flags = 1 if failed | 2 if a mark follows
    mark  = at, digest, length of the state, state in ASCII

The decoders raise ValueError for malformed input.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from atoll.data.shards.items import ResumeMark, ShardPiece

PiecesBySource = tuple[tuple[ShardPiece, ...], ...]
"""The pieces that one process has read, by source."""

MAX_BYTES = 64 << 10
"""The core limits a memo to this size."""

_FAILED = 1
_MARKED = 2
_MAX_BITS = 63


def encode(parts: Sequence[PiecesBySource]) -> bytes:
    """Encodes an island's memo."""
    return _encode_varint(len(parts)) + b"".join(map(encode_part, parts))


def encode_part(read: PiecesBySource) -> bytes:
    """Encodes one data-parallel rank's part of the memo."""
    fields = [_encode_varint(len(read))]
    for pieces in read:
        fields.append(_encode_varint(len(pieces)))
        fields += map(_encode_piece, pieces)
    return b"".join(fields)


def shrink_to_fit(read: PiecesBySource, max_bytes: int) -> PiecesBySource:
    """Drops the shard states if the part exceeds `max_bytes`; they only speed up seeking."""
    if len(encode_part(read)) <= max_bytes:
        return read
    return tuple(
        tuple(
            replace(piece, mark=None if piece.mark is None else replace(piece.mark, state=""))
            for piece in pieces
        )
        for pieces in read
    )


def decode(memo: bytes) -> tuple[PiecesBySource, ...]:
    """Decodes an island's memo. An empty memo has no parts."""
    if not memo:
        return ()
    reader = _Reader(memo)
    parts = tuple(reader.part() for _ in range(reader.count()))
    reader.expect_end()
    return parts


def decode_part(data: bytes) -> PiecesBySource:
    """Decodes one part of a memo."""
    reader = _Reader(data)
    part = reader.part()
    reader.expect_end()
    return part


def _encode_varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def _encode_piece(piece: ShardPiece) -> bytes:
    length = 0 if piece.length is None else piece.length + 1
    mark = piece.mark
    flags = _FAILED * piece.failed | _MARKED * (mark is not None)
    numbers = [piece.place, piece.start, piece.step, piece.count, length, flags]
    if mark is None:
        return b"".join(map(_encode_varint, numbers))
    state = mark.state.encode("ascii")
    return b"".join(map(_encode_varint, [*numbers, mark.at, mark.digest, len(state)])) + state


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data, self._offset = data, 0

    def varint(self) -> int:
        value = 0
        for shift in range(0, _MAX_BITS, 7):
            byte = self.take(1)[0]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise ValueError("a number of more than 63 bits")

    def count(self) -> int:
        """Reads a count of items, each of which takes at least a byte."""
        value = self.varint()
        if value > len(self._data) - self._offset:
            raise ValueError(f"{value} things in {len(self._data) - self._offset} bytes")
        return value

    def take(self, size: int) -> bytes:
        self._offset += size
        if self._offset > len(self._data):
            raise ValueError("it is cut off")
        return self._data[self._offset - size : self._offset]

    def part(self) -> PiecesBySource:
        return tuple(tuple(self.piece() for _ in range(self.count())) for _ in range(self.count()))

    def piece(self) -> ShardPiece:
        place, start, step, count, length, flags = (self.varint() for _ in range(6))
        if not step or flags & ~(_FAILED | _MARKED):
            raise ValueError("a piece without a step, or of an unknown kind")
        mark = None
        if flags & _MARKED:
            at, digest, size = (self.varint() for _ in range(3))
            mark = ResumeMark(at=at, digest=digest, state=self.take(size).decode("ascii"))
        return ShardPiece(
            place=place,
            start=start,
            step=step,
            count=count,
            length=length - 1 if length else None,
            failed=bool(flags & _FAILED),
            mark=mark,
        )

    def expect_end(self) -> None:
        if self._offset != len(self._data):
            raise ValueError(f"{len(self._data) - self._offset} bytes too many")
