"""Exports a checkpoint's parameters as a Hugging Face model folder, for `atoll export`.

The configuration, the tokenizer and any untrained tensors are copied from a base model's folder.
Without one, only a safetensors file is written. `transformers` is not required.
"""

from __future__ import annotations

import base64
import json
import os
import secrets
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.checkpoint import catalog, rules
from atoll.checkpoint.pieces import assembled
from atoll.checkpoint.read import PartEntry, entry_of, load_some
from atoll.checkpoint.tensor_files import tensors_in
from atoll.errors import CheckpointError, MisuseError
from atoll.model.tensors import plain_name

if TYPE_CHECKING:
    import torch

    from atoll.checkpoint.catalog import Checkpoint, LocatedPart
    from atoll.checkpoint.storage import Storage

WEIGHTS = "model.safetensors"
GROUP = "parameters"
BUFFERS = "buffers"
"""The group of the model's buffers, such as batch norm statistics."""
_COPIED_SUFFIXES = {".json", ".jinja", ".model", ".py", ".txt"}
"""Files copied from the base model: configurations, tokenizers, templates and custom code."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """The result of exporting checkpoint `name`. `added` counts the tensors, and `beside` lists the
    files, that were copied from the base model."""

    name: str
    round: int
    nbytes: int
    added: int
    beside: tuple[str, ...]


def export(
    url: str, to: Path, *, model: Path | None, on_damaged: Callable[[str, str], None]
) -> Exported:
    """Writes the folder `to` atomically. The job may still be running.

    Args:
        url: A job's checkpoint URL, whose newest whole checkpoint is exported, or the URL of one
            checkpoint. Checkpoints of several parts need the job's URL.
        to: A new or empty folder.
        model: The base model's folder, with config.json and the weights of any untrained tensors.
            If None, only the checkpoint's tensors are written.
        on_damaged: Called with (name, problem) for each checkpoint that is skipped.

    Raises:
        MisuseError: `to`, `model` or `url` is the wrong kind of folder.
        CheckpointError: There is no whole checkpoint.
        ConfigError: The URL is unusable.
    """
    import safetensors.torch

    if to.exists() and (not to.is_dir() or any(to.iterdir())):
        raise MisuseError(f"{to} is there already; name a new or an empty folder")
    if model is not None and not (model / "config.json").is_file():
        raise MisuseError(f"{model} has no config.json; name a folder that save_pretrained wrote")
    name, round_, tensors = _load_newest(url, on_damaged)
    # Older versions saved names with the prefixes of wrapper modules.
    tensors = {plain_name(key): tensor for key, tensor in tensors.items()}
    trained = len(tensors)
    copied: tuple[str, ...] = ()
    if model is not None:
        tensors |= _untrained(model, tensors)
    to.parent.mkdir(parents=True, exist_ok=True)
    draft = to.parent / f".tmp-{to.name}-{secrets.token_hex(4)}"
    draft.mkdir()
    try:
        safetensors.torch.save_file(tensors, draft / WEIGHTS, {"format": "pt"})
        if model is not None:
            copied = _copy_model_files(model, draft)
        os.replace(draft, to)  # This also replaces an empty folder.
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return Exported(
        name=name,
        round=round_,
        nbytes=sum(tensor.nbytes for tensor in tensors.values()),
        added=len(tensors) - trained,
        beside=copied,
    )


_Loaded = tuple[str, int, "dict[str, torch.Tensor]"]
"""The checkpoint's name and round, and the tensors."""


def _load_newest(url: str, on_damaged: Callable[[str, str], None]) -> _Loaded:
    above, _, last = url.rstrip("/").rpartition("/")
    single = last if rules.round_of(last) is not None else None
    try:
        checkpoints = catalog.survey((above or ".") if single else url)
    except OSError as error:
        raise CheckpointError(f"{url}: cannot be listed: {error.strerror or error}") from None
    if any(checkpoint.by_workers for checkpoint in checkpoints):
        raise MisuseError(
            f"{url} holds what an elastic island's workers have written: atoll.load_layers puts it "
            "into a model"
        )
    problem = "there is no checkpoint"
    for checkpoint in checkpoints:
        if not checkpoint.is_whole:
            problem = "there is no checkpoint of which all shards have a part"
            continue
        parts = checkpoint.in_order
        name = parts[0].entry.name
        if checkpoint.count > 1:
            name = f"round {checkpoint.key[0]} of {checkpoint.count} shards"
        elif _is_sharded(parts[0].entry):
            raise MisuseError(
                f"{url} holds the parts of one shard of several; name the folder above, which has "
                "all"
            )
        if single in (None, name):
            try:
                return (
                    name,
                    checkpoint.key[0],
                    _own_buffers(checkpoint, on_damaged) | _assemble_parts(parts),
                )
            except CheckpointError as error:
                problem = str(error)
                on_damaged(name, problem)
    raise CheckpointError(f"{url}: nothing can be exported: {problem}")


def _own_buffers(
    checkpoint: Checkpoint, on_damaged: Callable[[str, str], None]
) -> dict[str, torch.Tensor]:
    """Returns the first island's buffers, as a fallback for those too large to be shared."""
    for _, (own, *_) in sorted(checkpoint.own.items()):
        entry = entry_of(own.storage, own.name)
        try:
            return _load_groups(own.storage, entry, (BUFFERS,))[BUFFERS]
        except CheckpointError as error:
            on_damaged(own.name, str(error))
    return {}


def _is_sharded(entry: PartEntry) -> bool:
    part = None if entry.manifest is None else entry.manifest.part
    return part is not None and part.shards > 1


def _assemble_parts(parts: Sequence[LocatedPart]) -> dict[str, torch.Tensor]:
    shards = []
    for part in parts:
        tensors = _load_parameters(part.storage, part.entry)
        if len(parts) == 1:
            return tensors
        assert part.entry.manifest is not None  # it has parameters
        if part.entry.manifest.pieces is None:
            raise CheckpointError(
                f"{part.storage.url}/{part.entry.name} does not say how parameters are split; "
                f"atoll {part.entry.manifest.software} wrote it"
            )
        shards.append((part.entry.manifest.pieces, tensors))
    try:
        return assembled(shards)
    except ValueError as error:
        raise CheckpointError(str(error)) from None


def _load_parameters(storage: Storage, entry: PartEntry) -> dict[str, torch.Tensor]:
    """Reads a part's parameters and buffers. Raises CheckpointError for a checkpoint that is
    damaged, or holds no parameters."""
    groups = _load_groups(storage, entry, (GROUP, BUFFERS))
    if not groups[GROUP]:
        raise CheckpointError(f"{storage.url}/{entry.name} holds no group {GROUP}")
    assert entry.manifest is not None  # it has parameters
    # Saved by an outer method (atoll.model.buffers).
    if shared := entry.manifest.values.get(BUFFERS):
        groups[BUFFERS] = {
            name: one.clone() for name, one in tensors_in(base64.b64decode(shared)).items()
        }
    return groups[GROUP] | groups[BUFFERS]


def _load_groups(
    storage: Storage, entry: PartEntry, groups: Sequence[str]
) -> dict[str, dict[str, torch.Tensor]]:
    """Reads a part's tensors by group and name. Raises CheckpointError if it is damaged."""
    import torch

    files = () if entry.manifest is None else entry.manifest.files
    targets: dict[str, dict[str, torch.Tensor]] = {group: {} for group in groups}
    for file in files:
        if file.group in targets:
            targets[file.group] |= {
                name: torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
                for name, (dtype, shape) in file.tensors.items()
            }
    load_some(storage, entry, targets)
    return targets


def _untrained(model: Path, trained: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns the base model's tensors that the checkpoint lacks.

    Omits tensors that are tied to a trained one, such as tied embeddings, since they are stale.
    """
    from safetensors import safe_open

    base: dict[str, torch.Tensor] = {}
    for path in _weight_files(model):
        with safe_open(path, "pt") as file:
            base |= {plain_name(name): file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    if base and not base.keys() & trained.keys():
        raise MisuseError(
            f"{model} is another model's: none of its tensors ({min(base)}, ...) is in the "
            f"checkpoint ({min(trained)}, ...)"
        )
    for name, tensor in trained.items():
        if name in base and base[name].shape != tensor.shape:
            raise MisuseError(
                f"{model} is another model's: {name} is {list(base[name].shape)} there, "
                f"{list(tensor.shape)} in the checkpoint"
            )
    old = [base[name] for name in trained if name in base]
    return {
        name: tensor
        for name, tensor in base.items()
        if name not in trained and not any(_is_tied(tensor, one) for one in old)
    }


def _is_tied(tensor: torch.Tensor, other: torch.Tensor) -> bool:
    """Detects a tied tensor. Constant tensors, such as fresh norms, are equal without being
    tied."""
    if tensor.shape != other.shape or not tensor.numel():
        return False
    is_constant = bool((tensor == tensor.flatten()[0]).all())
    return not is_constant and bool((tensor == other).all())


def _weight_files(model: Path) -> list[Path]:
    index = model / f"{WEIGHTS}.index.json"
    if index.is_file():
        names = set(json.loads(index.read_bytes())["weight_map"].values())
        return [model / Path(name).name for name in sorted(names)]
    return [model / WEIGHTS] if (model / WEIGHTS).is_file() else []


def _copy_model_files(model: Path, draft: Path) -> tuple[str, ...]:
    names = sorted(
        path.name
        for path in model.iterdir()
        if path.is_file()
        and path.suffix in _COPIED_SUFFIXES
        and not path.name.endswith(".index.json")
    )
    for name in names:
        shutil.copyfile(model / name, draft / name)
    return tuple(names)
