"""The files through which a rehearsal and the processes of one take talk."""

from __future__ import annotations

import struct
from pathlib import Path

PACE = struct.Struct("dd")
"""An island waits so many seconds before each step, from this step of its process on."""
BEGAN = "began"
"""A file in the scratch folder. Files that are older are the user's."""
REFUSAL = "a rehearsal does not overwrite or delete your files"
STACK_SIGNAL = 47
"""A real-time signal that nothing else uses. A process then writes its stack."""


class Places:
    """A take's folder lies in that of its job, whose checkpoints and mirror outlast it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.scratch = folder.parents[1]
        self.mirror = folder.parent / "files"
        self.checkpoints = folder.parent / "checkpoints"
        self.logs = folder / "logs"
        self.events = folder / "events.jsonl"
        self.records = folder / "records.jsonl"
        self.output = folder / "launcher.log"
        self.last_save = folder / "last-save"
        """Once it exists, processes record their weights at each checkpoint."""
        self.comparison = folder / "comparison.json"
        """If it exists, it has the plan of `inside.comparing`, as JSON."""
        self.timed_steps = folder / "timed-steps"
        """If it exists, it has the number of steps in which `inside.shares` varies the batch."""

    def pace(self, island: str) -> Path:
        return self.folder / f"{island}.pace"

    def stack(self, pid: int) -> Path:
        return self.folder / f"{pid}.stack"
