"""Decodes hand-edited text files, whichever encoding the editor used. Pure functions.

Notepad adds a byte-order mark to UTF-8 and offers UTF-16, PowerShell's `>` writes UTF-16, old
editors write Windows-1252, and old spreadsheets end lines with a lone carriage return.
"""

from __future__ import annotations

import codecs
import tomllib
from typing import Any

_BOMS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # Must precede UTF-16, whose mark is a prefix of it.
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_TYPOGRAPHIC = {"“": '"', "”": '"', "„": '"', "‘": "'", "’": "'", "\u00a0": "a space", "–": "-"}
"""Maps the characters that word processors substitute to the ones that were typed."""


def decode_text(data: bytes) -> str:
    """Returns a file's text with Unix line endings. Raises UnicodeDecodeError."""
    for mark, encoding in _BOMS:
        if data.startswith(mark):
            return _normalize_newlines(data[len(mark) :].decode(encoding))
    if b"\0" in data[:200]:  # UTF-16 without a byte-order mark
        return _normalize_newlines(data.decode("utf-16-be" if data[:1] == b"\0" else "utf-16-le"))
    try:
        return _normalize_newlines(data.decode("utf-8"))
    except UnicodeDecodeError:
        return _normalize_newlines(data.decode("cp1252"))


def parse_toml(data: bytes) -> dict[str, Any]:
    """Parses a TOML file. Raises ValueError, pointing out any typographic quote, dash or space."""
    text = decode_text(data)
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("lists are nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        culprit = next((char for char in _TYPOGRAPHIC if char in text), None)
        if culprit is None:
            raise
        line = text[: text.index(culprit)].count("\n") + 1
        name = "a no-break space" if culprit == "\u00a0" else culprit
        raise ValueError(
            f"{error}; line {line} has {name}: type {_TYPOGRAPHIC[culprit]} there"
        ) from None


def _normalize_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
