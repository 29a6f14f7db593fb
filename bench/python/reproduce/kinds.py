"""A task for sites whose texts differ: Python, C++, type stubs and English, as installed here."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import text
import tokens
from studies import Scale

KINDS = ((".py",), (".h", ".hpp"), (".pyi",), ("METADATA", ".md", ".rst"))
"""The endings of each kind's files."""


def prepare(scale: Scale, folder: Path) -> Path:
    """Returns a file of shuffled rows, each of `scale.length` + 1 tokens and its kind."""
    path = folder / f"kinds-{scale.vocabulary}-{scale.length}-{scale.text_mb}.npy"
    if path.exists():
        return path
    installed, size = [Path(np.__file__).parents[1]], scale.text_mb * 10**6 // len(KINDS)
    texts = [text.read(installed, size, endings) for endings in KINDS]
    merges = tokens.learn_merges(b"".join(texts), scale.vocabulary)
    parts, width = [tokens.encode(one, merges) for one in texts], scale.length + 1
    count = min(map(len, parts)) // width
    rows = [
        np.column_stack([part[: count * width].reshape(count, width), np.full(count, kind)])
        for kind, part in enumerate(parts)
    ]
    folder.mkdir(parents=True, exist_ok=True)
    table = np.random.default_rng(0).permutation(np.concatenate(rows))
    np.save(draft := path.with_suffix(".tmp.npy"), table)
    return draft.rename(path)
