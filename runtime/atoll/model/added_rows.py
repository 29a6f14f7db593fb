"""Shares the frozen rows that a script has added to a pretrained model's embeddings.

`resize_token_embeddings` draws them at random, usually before anything is seeded. No restart could
make them again, so the job keeps its first ones in the shared state, and every island takes those.

Thread: the user's, or a sibling's.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from atoll.model.tensors import is_wrapper, local_of, parameters_of
from atoll.model.weights.finding import weights_of
from atoll.storage.checkpoint.pieces import is_piece, pieces_of, whole_numel

Rows = dict[str, tuple[int, str]]
"""Maps a parameter's name to its first added element, and the bytes from there on in base64."""

_MAX_BYTES = 4 << 20
"""This is 256 tokens in two bf16 matrices of width 4096. A manifest holds 16 MB."""


class AddedRows:
    """The added rows of one model, whole in every process."""

    def __init__(self, model: torch.nn.Module, gather: Callable[[Any], Sequence[Any]]) -> None:
        """`gather` returns a JSON value of each of the island's peers, which all call this."""
        self._found = dict(_grown_in(model))
        self.rows: Rows = {}
        for name, (parameter, first) in self._found.items():
            at, own = _added_in(parameter, first)
            part = at, _encoded(own)
            parts = gather(part) if is_piece(parameter) else [part]
            data = b"".join(base64.b64decode(text) for _, text in sorted({*map(tuple, parts)}))
            if len(data) == (whole_numel(parameter) - first) * parameter.element_size():
                self.rows[name] = first, base64.b64encode(data).decode()

    def take(self, of_job: Mapping[str, Any]) -> dict[str, torch.Tensor]:
        """Writes the job's rows to the model. Returns the parameters that this has changed."""
        changed = {}
        for name, (first, text) in self.rows.items():
            theirs, other = of_job.get(name, (first, text))
            if (theirs, len(other)) == (first, len(text)) and other != text:
                changed[name] = parameter = self._found[name][0]
                at, own = _added_in(parameter, first)
                own.copy_(decoded(other, own.dtype)[at : at + len(own)])
                self.rows = {**self.rows, name: (first, other)}
        return changed


def decoded(text: str, dtype: torch.dtype) -> torch.Tensor:
    return torch.frombuffer(bytearray(base64.b64decode(text)), dtype=dtype)


def vocabulary_in(config: Mapping[str, Any]) -> int:
    """Returns the `vocab_size` in the contents of a config.json, or 0."""
    return int((config.get("text_config") or config).get("vocab_size") or 0)


def _encoded(values: torch.Tensor) -> str:
    return base64.b64encode(values.cpu().view(torch.uint8).numpy().tobytes()).decode()


def _added_in(parameter: torch.Tensor, first: int) -> tuple[int, torch.Tensor]:
    """Returns a flat view of this process's added elements, and their place among all added."""
    flat, begin = local_of(parameter).data.view(-1), 0
    if piece := pieces_of([("", parameter)]).get(""):
        begin = (piece.offsets or (0,))[0] * math.prod(piece.shape[1:])
    return max(0, begin - first), flat[max(0, first - begin) :]


def _grown_in(model: torch.nn.Module) -> Iterator[tuple[str, tuple[torch.Tensor, int]]]:
    """Yields the frozen embeddings that have more rows than their base model's, with the first
    added element. Those that are not sharded by rows are left out."""
    frozen = {
        id(parameter): name
        for name, parameter in parameters_of(model).items()
        if not parameter.requires_grad
    }
    pretrained = (
        module for module in model.modules() if hasattr(type(module), "resize_token_embeddings")
    )
    owner: Any = next(pretrained, None) if frozen else None
    if owner is None:
        return
    from atoll.model.libraries.transformers.configs import stored_config

    if not (before := vocabulary_in(stored_config(owner.config))):
        return
    rows, hidden, nbytes = vocabulary_in(owner.config.to_dict()), weights_of(model).hidden(), 0
    layers = (owner.get_input_embeddings(), owner.get_output_embeddings()) if rows > before else ()
    for shown in (getattr(layer, kind, None) for layer in layers for kind in ("weight", "bias")):
        parameter: Any = hidden.get(id(shown), shown)
        if (name := frozen.pop(id(parameter), None)) and _has_rows(parameter, rows):
            first = whole_numel(parameter) // rows * before
            nbytes += (whole_numel(parameter) - first) * parameter.element_size()
            if nbytes <= _MAX_BYTES:
                yield name, (parameter, first)


def _has_rows(parameter: torch.Tensor, rows: int) -> bool:
    """Returns whether this process holds a run of plain numbers out of so many rows."""
    local, piece = local_of(parameter), pieces_of([("", parameter)]).get("")
    if is_wrapper(local) or not (local.is_floating_point() and local.is_contiguous()):
        return False
    if piece is None:
        return len(local) == rows
    is_run = piece.offsets is not None and tuple(local.shape[1:]) == piece.shape[1:]
    return is_run and not piece.shape[0] % rows
