"""Hugging Face's Trainer, or a subclass of it, as an island of a job. Start at `callback`."""

from atoll.system.libraries import releases
from atoll.trainers.huggingface.callback import AtollCallback

releases.require(releases.TRANSFORMERS)

__all__ = ["AtollCallback"]
