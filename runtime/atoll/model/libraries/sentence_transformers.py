"""Stores and writes the modules that a sentence-transformers model has after its transformer.

Without them the library would load the exported folder with mean pooling and nothing else.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

MODULES = "modules.json"


def files_of(pipeline: Any, transformer: torch.nn.Module) -> dict[str, bytes]:
    """Returns all that the library saves, apart from the `transformer` in the first module."""
    with tempfile.TemporaryDirectory() as folder:
        vars(transformer)["save_pretrained"] = lambda *_, **__: None
        try:
            pipeline.save(folder, create_model_card=False)
        finally:
            del vars(transformer)["save_pretrained"]
        paths = (path for path in Path(folder).rglob("*") if path.is_file())
        return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def with_trained(
    files: Mapping[str, bytes], tensors: Mapping[str, torch.Tensor], prefix: str
) -> dict[str, bytes]:
    """Returns the files with the trained `tensors` in place of the later modules' first weights.
    `prefix` is that of the transformer's."""
    files = dict(files)
    modules, levels = json.loads(files.get(MODULES, b"[]")), prefix.split(".")
    for module in modules[1:] if modules and modules[0]["name"] in levels else ():
        import safetensors.torch

        depth = len(levels) - 1 - levels[::-1].index(modules[0]["name"])
        own = ".".join([*levels[:depth], module["name"], ""])
        if (name := f"{module['path']}/model.safetensors") in files:
            first = safetensors.torch.load(files[name])
            last = {
                key: tensors.get(own + key, tensor).contiguous() for key, tensor in first.items()
            }
            files[name] = safetensors.torch.save(last)
    return files
