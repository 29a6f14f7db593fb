"""Turns source code into one file of tokens. By default it takes what is installed here."""

from __future__ import annotations

import hashlib
import os
import sysconfig
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import tokens
from studies import Scale

SUFFIXES = (".py", ".pyi", ".pyx", ".c", ".h", ".hpp", ".cuh", ".rs", ".rst", ".md")
MAX_FILE_BYTES = 200_000
"""Larger files are mostly generated tables."""
CHUNK_BYTES = 8 << 20
"""The vocabulary is learned on the first chunk, and a process encodes one chunk at a time."""
_FILES_AT_ONCE = 256


def prepare(sources: Sequence[Path], scale: Scale, folder: Path) -> Path:
    """Returns the token file, building it if needed."""
    key = repr([[*map(str, sources)], scale.vocabulary, scale.pretrained, scale.text_mb])
    path = folder / f"tokens-{hashlib.sha256(key.encode()).hexdigest()[:12]}.npy"
    if path.exists():
        return path
    text = read(sources or _installed(scale), scale.text_mb * 10**6)
    print(f"making tokens of {len(text):,} bytes of text", flush=True)
    if scale.pretrained:
        from transformers import AutoTokenizer

        # GPT-2 spends a token on each space of an indent, which would be most of what it learns.
        decoded = text.decode(errors="ignore")
        if dropped := len(text) - len(decoded.encode()):
            print(f"{dropped:,} bytes are not UTF-8, and are left out", flush=True)
        words = " ".join(decoded.split())
        parts = [AutoTokenizer.from_pretrained(scale.pretrained).encode(words, verbose=False)]
    else:
        merges = tokens.learn_merges(text[:CHUNK_BYTES], scale.vocabulary)
        chunks = [text[at : at + CHUNK_BYTES] for at in range(0, len(text), CHUNK_BYTES)]
        with ProcessPoolExecutor() as pool:
            parts = list(pool.map(partial(tokens.encode, merges=merges), chunks))
    folder.mkdir(parents=True, exist_ok=True)
    np.save(draft := path.with_suffix(".tmp.npy"), np.concatenate(parts))
    return draft.rename(path)


def _installed(scale: Scale) -> list[Path]:
    """Returns torch's sources, which are the same wherever it has one version, or else all."""
    import torch

    if scale.text_mb <= 50:
        return [Path(torch.__file__).parent]
    return [*map(Path, (*map(sysconfig.get_path, ("purelib", "stdlib")), "/usr/include"))]


def read(folders: Sequence[Path], max_bytes: int, endings: tuple[str, ...] = SUFFIXES) -> bytes:
    """Concatenates distinct files, shuffled by the hashes of their names."""
    names = {
        hashlib.sha256(os.fsencode(path.relative_to(root))).digest(): path
        for root in folders
        for folder, _, files in os.walk(root)
        for path in (Path(folder, name) for name in files if name.endswith(endings))
    }
    if not names:
        raise SystemExit(f"no source files in {', '.join(map(str, folders))}")
    paths, texts = [names[digest] for digest in sorted(names)], {}
    with ThreadPoolExecutor(32) as pool:
        for at in range(0, len(paths), _FILES_AT_ONCE):
            texts |= dict.fromkeys(pool.map(_head, paths[at : at + _FILES_AT_ONCE]))
            if sum(map(len, texts)) >= max_bytes:
                break
    return b"".join(texts)[:max_bytes]


def _head(path: Path) -> bytes:
    return path.read_bytes()[:MAX_FILE_BYTES] if path.is_file() else b""
