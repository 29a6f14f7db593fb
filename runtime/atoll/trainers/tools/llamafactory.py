"""LLaMA-Factory."""

from __future__ import annotations

import os
import sys


def module_for(command: str, arguments: list[str]) -> tuple[str, list[str]]:
    """Returns the module that trains in this process, and its arguments."""
    if os.environ.get("USE_V1", "").lower() in ("1", "y", "true"):
        sys.exit("USE_V1 trains without Transformers' Trainer, so it cannot join a job; unset it")
    if os.environ.get("OPTIM_TORCH", "1").lower() in ("1", "y", "true"):  # As for its torchrun.
        os.environ.setdefault("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
        os.environ.setdefault("TORCH_NCCL_AVOID_RECORD_STREAMS", "1")
    return "llamafactory.launcher", arguments
