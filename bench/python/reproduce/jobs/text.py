"""Turns folders or tar archives of source code and manuals into one file of tokens."""

from __future__ import annotations

import hashlib
import tarfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import corpus
import tokens
from studies import Scale

SUFFIXES = (".c", ".h", ".S", ".py", ".rs", ".sh", ".dts", ".dtsi", ".rst", ".txt", ".md", ".yaml")
MAX_FILE_BYTES = 512 << 10
"""Larger files are mostly generated tables, such as the kernel's register masks."""
CHUNK_BYTES = 16 << 20
"""The vocabulary is learned on the first chunk, and a process encodes one chunk at a time."""


def prepare(sources: Sequence[Path], scale: Scale, folder: Path) -> Path:
    """Returns the token file, building it if needed. The default text is Python's library."""
    key = repr([[str(one.resolve()) for one in sources], scale.vocabulary, scale.text_mb])
    path = folder / f"tokens-{hashlib.sha256(key.encode()).hexdigest()[:12]}.bin"
    if path.exists():
        return path
    max_bytes = scale.text_mb * 10**6
    if sources:
        # Sorting by hash shuffles the files and drops duplicates.
        files = {hashlib.sha256(one).digest(): one for source in sources for one in _files(source)}
        text = b"".join(files.pop(digest) for digest in sorted(files))[:max_bytes]
    else:
        text = corpus.load(max_bytes=max_bytes).train.tobytes()
    print(f"making tokens of {len(text):,} bytes of text", flush=True)
    encode = partial(
        tokens.encode, merges=tokens.learn_merges(text[:CHUNK_BYTES], scale.vocabulary)
    )
    chunks = [text[at : at + CHUNK_BYTES] for at in range(0, len(text), CHUNK_BYTES)]
    with path.with_suffix(".tmp").open("wb") as file, ProcessPoolExecutor() as pool:
        for encoded in pool.map(encode, chunks):
            file.write(encoded.astype("<u4").tobytes())
    return path.with_suffix(".tmp").rename(path)


def _files(source: Path) -> Iterator[bytes]:
    if source.is_dir():
        for path in source.rglob("*"):
            if path.suffix in SUFFIXES and path.is_file() and path.stat().st_size <= MAX_FILE_BYTES:
                yield path.read_bytes()
    elif source.is_file() and tarfile.is_tarfile(source):
        with tarfile.open(source) as archive:
            for member in archive:
                if (
                    member.name.endswith(SUFFIXES)
                    and member.isfile()
                    and member.size <= MAX_FILE_BYTES
                ):
                    yield archive.extractfile(member).read()
    else:
        raise SystemExit(f"{source} is neither a folder nor a tar archive")
