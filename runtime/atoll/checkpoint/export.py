"""A checkpoint's parameters as a folder of Hugging Face, or as one file of safetensors.

What a checkpoint does not hold comes from a folder of the model: its configuration, its tokenizer,
and the tensors that were not trained. No library is needed but safetensors.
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
from atoll.checkpoint.read import Entry, entry_of, load_some
from atoll.checkpoint.tensor_files import tensors_in
from atoll.errors import CheckpointError, MisuseError
from atoll.model.tensors import plain_name

if TYPE_CHECKING:
    import torch

    from atoll.checkpoint.catalog import Checkpoint, Located
    from atoll.checkpoint.storage import Storage

WEIGHTS = "model.safetensors"
GROUP = "parameters"
BUFFERS = "buffers"
"""The group of the model's buffers, such as batch norm statistics."""
_BESIDE = {".json", ".jinja", ".model", ".py", ".txt"}
"""Suffixes of what is copied: configurations, tokenizers, templates, a model's own code."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """Describes a finished export of the checkpoint `name`. `added` tensors and the files in
    `beside` were copied from the model's folder."""

    name: str
    round: int
    nbytes: int
    added: int
    beside: tuple[str, ...]


def export(
    url: str, to: Path, *, model: Path | None, on_damaged: Callable[[str, str], None]
) -> Exported:
    """Writes folder `to`, which appears as a whole; no training need be over for it.

    url: of a job's checkpoints, of which the newest whole one is taken, or of a single one; of
    islands of several processes that of the job, whose shards' parts are put together. model:
    a folder with config.json, and weights if something of the model was not trained; None: the
    parameters alone are written. `on_damaged(name, problem)` hears of those that are passed over.
    Raises MisuseError for folders that do not fit, CheckpointError when there is no whole
    checkpoint, ConfigError for a URL that cannot be used.
    """
    import safetensors.torch

    if to.exists() and (not to.is_dir() or any(to.iterdir())):
        raise MisuseError(f"{to} is there already; name a new or an empty folder")
    if model is not None and not (model / "config.json").is_file():
        raise MisuseError(f"{model} has no config.json; name a folder that save_pretrained wrote")
    name, round_, tensors = _newest_whole(url, on_damaged)
    tensors = {
        plain_name(key): one for key, one in tensors.items()
    }  # former versions kept wrappers
    trained = len(tensors)
    beside: tuple[str, ...] = ()
    if model is not None:
        tensors |= _untrained(model, tensors)
    to.parent.mkdir(parents=True, exist_ok=True)
    draft = to.parent / f".tmp-{to.name}-{secrets.token_hex(4)}"
    draft.mkdir()
    try:
        safetensors.torch.save_file(tensors, draft / WEIGHTS, {"format": "pt"})
        if model is not None:
            beside = _copy_beside(model, draft)
        os.replace(draft, to)  # over an empty folder, too
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return Exported(
        name=name,
        round=round_,
        nbytes=sum(tensor.nbytes for tensor in tensors.values()),
        added=len(tensors) - trained,
        beside=beside,
    )


_Found = tuple[str, int, "dict[str, torch.Tensor]"]
"""The checkpoint's name and round, and the tensors."""


def _newest_whole(url: str, on_damaged: Callable[[str, str], None]) -> _Found:
    above, _, last = url.rstrip("/").rpartition("/")
    single = last if rules.round_of(last) is not None else None
    try:
        found = catalog.survey((above or ".") if single else url)
    except OSError as error:
        raise CheckpointError(f"{url}: cannot be listed: {error.strerror or error}") from None
    if any(one.by_workers for one in found):
        raise MisuseError(
            f"{url} holds what an elastic island's workers have written: atoll.load_layers puts it "
            "into a model"
        )
    problem = "there is no checkpoint"
    for one in found:
        if not one.is_whole:
            problem = "there is no checkpoint of which all shards have a part"
            continue
        parts = one.in_order
        name = parts[0].entry.name
        if one.count > 1:
            name = f"round {one.key[0]} of {one.count} shards"
        elif _is_of_several(parts[0].entry):
            raise MisuseError(
                f"{url} holds the parts of one shard of several; name the folder above, which has "
                "all"
            )
        if single in (None, name):
            try:
                return name, one.key[0], _own_buffers(one, on_damaged) | _put_together(parts)
            except CheckpointError as error:
                problem = str(error)
                on_damaged(name, problem)
    raise CheckpointError(f"{url}: nothing can be exported: {problem}")


def _own_buffers(
    checkpoint: Checkpoint, on_damaged: Callable[[str, str], None]
) -> dict[str, torch.Tensor]:
    """Returns the first island's buffers, which stand in for those too large to be shared."""
    for _, (own, *_) in sorted(checkpoint.own.items()):
        entry = entry_of(own.storage, own.name)
        try:
            return _tensors(own.storage, entry, (BUFFERS,))[BUFFERS]
        except CheckpointError as error:
            on_damaged(own.name, str(error))
    return {}


def _is_of_several(entry: Entry) -> bool:
    part = None if entry.manifest is None else entry.manifest.part
    return part is not None and part.shards > 1


def _put_together(parts: Sequence[Located]) -> dict[str, torch.Tensor]:
    found = []
    for part in parts:
        tensors = _parameters(part.storage, part.entry)
        if len(parts) == 1:
            return tensors
        assert part.entry.manifest is not None  # it has parameters
        if part.entry.manifest.pieces is None:
            raise CheckpointError(
                f"{part.storage.url}/{part.entry.name} does not say how parameters are split; "
                f"atoll {part.entry.manifest.software} wrote it"
            )
        found.append((part.entry.manifest.pieces, tensors))
    try:
        return assembled(found)
    except ValueError as error:
        raise CheckpointError(str(error)) from None


def _parameters(storage: Storage, entry: Entry) -> dict[str, torch.Tensor]:
    """Reads a part's parameters and buffers. Raises CheckpointError for a checkpoint that is
    damaged, or holds no parameters."""
    found = _tensors(storage, entry, (GROUP, BUFFERS))
    if not found[GROUP]:
        raise CheckpointError(f"{storage.url}/{entry.name} holds no group {GROUP}")
    assert entry.manifest is not None  # it has parameters
    if shared := entry.manifest.values.get(BUFFERS):  # an outer method's (atoll.model.buffers)
        found[BUFFERS] = {
            name: one.clone() for name, one in tensors_in(base64.b64decode(shared)).items()
        }
    return found[GROUP] | found[BUFFERS]


def _tensors(
    storage: Storage, entry: Entry, groups: Sequence[str]
) -> dict[str, dict[str, torch.Tensor]]:
    """Reads a part's tensors by group and name. Raises CheckpointError for a part that is
    damaged."""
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
    """The model's tensors that are not in the checkpoint; but not copies of a trained tensor there
    (tied embeddings), of which the checkpoint has the new value."""
    from safetensors import safe_open

    found: dict[str, torch.Tensor] = {}
    for path in _weights_of(model):
        with safe_open(path, "pt") as file:
            found |= {plain_name(name): file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    if found and not found.keys() & trained.keys():
        raise MisuseError(
            f"{model} is another model's: none of its tensors ({min(found)}, ...) is in the "
            f"checkpoint ({min(trained)}, ...)"
        )
    for name, tensor in trained.items():
        if name in found and found[name].shape != tensor.shape:
            raise MisuseError(
                f"{model} is another model's: {name} is {list(found[name].shape)} there, "
                f"{list(tensor.shape)} in the checkpoint"
            )
    old = [found[name] for name in trained if name in found]
    return {
        name: tensor
        for name, tensor in found.items()
        if name not in trained and not any(_is_copy(tensor, one) for one in old)
    }


def _is_copy(tensor: torch.Tensor, other: torch.Tensor) -> bool:
    """Detects a tied tensor. Constant tensors, such as fresh norms, are equal without being
    tied."""
    if tensor.shape != other.shape or not tensor.numel():
        return False
    is_constant = bool((tensor == tensor.flatten()[0]).all())
    return not is_constant and bool((tensor == other).all())


def _weights_of(model: Path) -> list[Path]:
    index = model / f"{WEIGHTS}.index.json"
    if index.is_file():
        names = set(json.loads(index.read_bytes())["weight_map"].values())
        return [model / Path(name).name for name in sorted(names)]
    return [model / WEIGHTS] if (model / WEIGHTS).is_file() else []


def _copy_beside(model: Path, draft: Path) -> tuple[str, ...]:
    names = sorted(
        path.name
        for path in model.iterdir()
        if path.is_file() and path.suffix in _BESIDE and not path.name.endswith(".index.json")
    )
    for name in names:
        shutil.copyfile(model / name, draft / name)
    return tuple(names)
