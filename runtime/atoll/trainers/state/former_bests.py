"""Keeps a best checkpoint that the trainer deletes, for as long as the job can go back to it.

A job that loses all islands resumes from atoll's checkpoint, which may be older than the trainer's.
Its best model is then one that the trainer has replaced since. Hard links in a hidden folder keep
that one, and the one before the newest for a checkpoint that is still being written.

Thread: the user's, in the process that writes the trainer's checkpoints.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from atoll.session import Session

_NO_WEIGHTS = shutil.ignore_patterns("optimizer*", "atoll-*.pt")


class FormerBests:
    """Does nothing in a job without checkpoints, or where the disk has no hard links."""

    def __init__(self, session: Session, name: str = "") -> None:
        """`name` tells apart several kinds of best checkpoints in one folder."""
        self._session = session
        self._name = f".atoll-{session.settings.island or 'former'}{name}".replace("/", "-")

    def add(self, best: str, round_: int) -> None:
        """Keeps a file or a folder that was the best until `round_`."""
        if not self._session.settings.checkpoint_urls:
            return
        path = Path(best)
        spare = path.with_name(self._name) / str(round_) / path.name
        with contextlib.suppress(OSError):
            spare.parent.mkdir(parents=True, exist_ok=True)
            if path.is_dir():
                shutil.copytree(path, spare, ignore=_NO_WEIGHTS, copy_function=os.link)
            else:
                os.link(path, spare)
        stored = self._session.ending.last.status().stored_round
        rounds = sorted(int(one.name) for one in spare.parent.parent.glob("[0-9]*"))
        oldest = next((one for one in rounds if one >= stored), None)
        for one in set(rounds) - {oldest, round_}:
            shutil.rmtree(spare.parent.with_name(str(one)), ignore_errors=True)

    def bring_back(self, best: str | Path) -> None:
        """Puts a checkpoint back in its place, if it is missing there and was kept."""
        path = Path(best)
        for round_ in path.with_name(self._name).glob("[0-9]*"):
            if (round_ / path.name).exists() and not path.exists():
                with contextlib.suppress(OSError):
                    (round_ / path.name).rename(path)

    def clear(self, folder: str | Path) -> None:
        """Deletes all that it has kept in a folder. Call it once the job's end is stored."""
        if not self._session.leaving:
            shutil.rmtree(Path(folder, self._name), ignore_errors=True)
