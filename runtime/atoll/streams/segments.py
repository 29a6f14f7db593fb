"""The interface of all file formats: consecutive segments that hold tokens."""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from atoll.errors import DataError

Tokens = npt.NDArray[Any]
"""Unsigned integers."""


class Segments(Protocol):
    """The segments of all files in their order: whole files, or the row groups of Parquet files."""

    tokens: npt.NDArray[np.int64]
    """The number of tokens in each segment."""
    dtype: np.dtype[Any]
    """The dtype of the tokens that `read` gives: uint16 or uint32."""
    rows_are_cheap: bool
    """Works as in `Files`."""

    def read(self, segment: int, begin: int, out: Tokens) -> None:
        """Fills `out` with a segment's tokens from `begin` on. Raises DataError. Thread: any."""

    def read_at_once(self, segment: int, begin: int, out: Tokens) -> bool:
        """Does what `read` does if the tokens are in memory already; False: they may not be."""

    def name(self, segment: int) -> str:
        """The file of a segment, for people."""


def narrowest(dtypes: set[np.dtype[Any]]) -> np.dtype[Any]:
    """uint16 if it holds all that these unsigned types do, otherwise uint32."""
    small = all(each.kind == "u" and each.itemsize <= 2 for each in dtypes)
    return np.dtype(np.uint16 if small else np.uint32)


def copy_checked(name: str, stored: Tokens, out: Tokens) -> None:
    """Copies tokens of another type. Raises DataError for what does not fit."""
    if len(stored) and not np.can_cast(stored.dtype, out.dtype):
        least, most = int(stored.min()), int(stored.max())
        if least < 0 or most > np.iinfo(out.dtype).max:
            raise DataError(f"{name}: holds {least if least < 0 else most}, which is no token")
    np.copyto(out, stored, casting="unsafe")
