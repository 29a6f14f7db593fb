"""Lightning's Trainer as an island of a job. Start at `callback`."""

from atoll.trainers.lightning.callback import AtollCallback

__all__ = ["AtollCallback"]
