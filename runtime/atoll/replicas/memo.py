"""The metadata that a replica sends with the last bucket of a step, and its encoding. Pure."""

from __future__ import annotations

import struct
from dataclasses import dataclass

from atoll.errors import MismatchError

_HEADER = struct.Struct("<?HH")


@dataclass(frozen=True, slots=True, kw_only=True)
class StepMemo:
    """One replica's metadata for one step.

    An ordinary step of a model without buffers has the default values, which encode to no bytes.
    """

    unused: int = 0
    """Bit i is set if parameter i, in bucket order, has no gradient on this replica."""
    asks_audit: bool = False
    """Whether the script has done something that may make the replicas diverge."""
    sample: bytes = b""
    """A sample of parameter values, sent during an audit (`atoll.replicas.script_edits`)."""
    buffers: bytes = b""
    """A contribution to the shared buffers."""

    def encode(self) -> bytes:
        if self == _EMPTY:
            return b""
        header = _HEADER.pack(self.asks_audit, len(self.sample), len(self.buffers))
        unused = self.unused.to_bytes(-(-self.unused.bit_length() // 8), "little")
        return header + self.sample + self.buffers + unused


_EMPTY = StepMemo()


def decode(data: bytes) -> StepMemo:
    """Parses the result of `StepMemo.encode`. Raises MismatchError for malformed bytes."""
    if not data:
        return _EMPTY
    asks_audit, sample_bytes, buffer_bytes = _HEADER.unpack_from(data.ljust(_HEADER.size))
    sample_end = _HEADER.size + sample_bytes
    if sample_end + buffer_bytes > len(data):
        raise MismatchError("another member's op is not a step of FaultTolerantDDP")
    return StepMemo(
        asks_audit=asks_audit,
        sample=data[_HEADER.size : sample_end],
        buffers=data[sample_end : sample_end + buffer_bytes],
        unused=int.from_bytes(data[sample_end + buffer_bytes :], "little"),
    )
