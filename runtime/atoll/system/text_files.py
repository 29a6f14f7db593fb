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
_CHUNK_BYTES = 1 << 24
_NAME_IT = "name its encoding with --encoding, such as "
_TYPOGRAPHIC = {"“": '"', "”": '"', "„": '"', "‘": "'", "’": "'", "\u00a0": "a space", "–": "-"}
"""Maps the characters that word processors substitute to the ones that were typed."""


def decode_text(data: bytes) -> str:
    """Returns the text of a file of settings, with Unix line endings. What is not Unicode is taken
    for Windows-1252. Raises UnicodeDecodeError."""
    for mark, encoding in _BOMS:
        if data.startswith(mark):
            return _normalize_newlines(data[len(mark) :].decode(encoding))
    if b"\0" in data[:200]:  # UTF-16 without a byte-order mark
        return _normalize_newlines(data.decode("utf-16-be" if data[:1] == b"\0" else "utf-16-le"))
    try:
        return _normalize_newlines(data.decode("utf-8"))
    except UnicodeDecodeError:
        return _normalize_newlines(data.decode("cp1252"))


def decode_exactly(data: bytes, encoding: str | None = None) -> str:
    """Returns a text to train on, with Unix line endings, and never guesses its encoding.

    A byte-order mark decides, then `encoding`, and UTF-8 without either. Raises ValueError that
    begins with the line of the first byte that does not fit.
    """
    mark, marked = next((one for one in _BOMS if data.startswith(one[0])), (b"", ""))
    name, body = marked or encoding or "utf-8", data[len(mark) :]
    try:
        text = _normalize_newlines(body.decode(name))
    except LookupError:
        raise ValueError(f"line 1: there is no encoding {name!r}; name one like cp1252") from None
    except UnicodeDecodeError as error:
        line = _normalize_newlines(body[: error.start].decode(name, "replace")).count("\n") + 1
        if marked or encoding or _has_utf8_letters(body):
            advice = "the file mixes encodings or is damaged; save that line like the others"
        else:
            advice = f"save the file as UTF-8, or {_NAME_IT}cp1252, cp1251 or cp1250"
        fault = f"byte 0x{body[error.start]:02X} is not {name.upper()}"
        raise ValueError(f"line {line}: {fault}; {advice}") from None
    if (at := text.find("\0")) >= 0:
        line = text.count("\n", 0, at) + 1
        raise ValueError(
            f"line {line}: this is not plain text in {name.upper()}, because it has a zero byte; "
            f"unpack it and save it as UTF-8, or {_NAME_IT}utf-16-le"
        )
    if not codecs.lookup(name).name.startswith("utf") and len(body.decode(name)) == len(body):
        _refuse_utf8_lines(body, name)
    return text


def check_utf8(data: bytes) -> None:
    """Raises like `decode_exactly` unless a text is UTF-8 (never copied) or marked UTF-16/32."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for at in range(0, len(data), _CHUNK_BYTES):
            decoder.decode(data[at : at + _CHUNK_BYTES], final=at + _CHUNK_BYTES >= len(data))
    except UnicodeDecodeError:
        decode_exactly(data)


def _has_utf8_letters(data: bytes) -> bool:
    return any(map(_is_utf8_beyond_ascii, data.splitlines()))


def _is_utf8_beyond_ascii(line: bytes) -> bool:
    try:
        return len(line.decode()) < len(line)
    except UnicodeDecodeError:
        return False


def _refuse_utf8_lines(data: bytes, name: str) -> None:
    """A code page decodes nearly all bytes, and would garble the lines that are UTF-8."""
    for number, line in enumerate(data.splitlines(), 1):
        # Two letters of a code page may be one of UTF-8 by chance, but hardly all of a line's.
        if _is_utf8_beyond_ascii(line):
            raise ValueError(
                f"line {number}: this line is UTF-8, not {name}; save the whole file as UTF-8, "
                "and name no encoding"
            )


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
