"""The files through which a rehearsal and the processes of one take talk."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from pathlib import Path

PACE = struct.Struct("dd")
"""An island waits so many seconds before each step, from this step of its process on."""
BEGAN = "began"
"""A file in the scratch folder. Files that are older are the user's."""
REFUSAL = "a rehearsal does not overwrite or delete your files"
STACK_SIGNAL = 47
"""A real-time signal that nothing else uses. A process then writes its stack."""


@dataclass(frozen=True, slots=True)
class Places:
    """A take's folder lies in that of its job, whose checkpoints and mirror outlast it."""

    folder: Path

    @property
    def scratch(self) -> Path:
        return self.folder.parents[1]

    @property
    def mirror(self) -> Path:
        return self.folder.parent / "files"

    @property
    def checkpoints(self) -> Path:
        return self.folder.parent / "checkpoints"

    @property
    def logs(self) -> Path:
        return self.folder / "logs"

    @property
    def events(self) -> Path:
        return self.folder / "events.jsonl"

    @property
    def records(self) -> Path:
        return self.folder / "records.jsonl"

    @property
    def output(self) -> Path:
        return self.folder / "launcher.log"

    @property
    def last_save(self) -> Path:
        """Once it exists, processes record their weights at each checkpoint."""
        return self.folder / "last-save"

    @property
    def comparison(self) -> Path:
        """If it exists, it has the plan of `inside.comparing`, as JSON."""
        return self.folder / "comparison.json"

    def pace(self, island: str) -> Path:
        return self.folder / f"{island}.pace"

    def stack(self, pid: int) -> Path:
        return self.folder / f"{pid}.stack"
