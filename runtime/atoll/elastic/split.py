"""Splits a model into the list of layers that an elastic island trains.

A model's `forward` cannot be inferred from its modules. This module therefore recognizes common
architectures by their submodules, and checks on an example that the layers reproduce the model's
output bit for bit.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_map

from atoll.elastic.device import HOST
from atoll.elastic.meta import is_on_meta
from atoll.errors import MisuseError

BY_HAND = "write its list of layers by hand, as examples/elastic_gpt.py does"

GPT2 = ("wte", "wpe", "drop", "h", "ln_f")
"""transformers' GPT-2 and nanoGPT consist of these modules."""

LLAMA = ("embed_tokens", "layers", "norm", "rotary_emb")
"""transformers' Llama, Mistral, Qwen2, Qwen3 and others consist of these modules."""


def split_layers(
    model: nn.Module,
    example: Tensor,
    *,
    untie: bool = False,
    output: Callable[[nn.Module, Tensor], Tensor] | None = None,
    device: torch.device | str | None = None,
) -> list[nn.Module]:
    """Splits a model into layers that each take and return one tensor.

    Islands train copies of these layers. A parameter that several layers share (a head tied to the
    embedding, a block used twice) is trained as one. The supported models are:

    - an nn.Sequential, including nested ones;
    - a module whose children are, in order: one or two embeddings (the second for positions), any
      modules, one nn.ModuleList of blocks, and at least one more module;
    - causal language models that are built like transformers' GPT-2 or Llama, also with PEFT's
      LoRA.

    The model may be on the meta device.

    Args:
        example: The inputs of one micro-batch, such as [B, T] tokens.
        untie: Gives each layer its own copy of a shared parameter, to be trained separately.
        output: Computes from the whole model the tensor that the last layer should return. Defaults
            to `model(example)`, or its `logits` if it has them.
        device: The device on which layers and model are compared. The model is not moved.

    Raises:
        MisuseError: The model cannot be split.
    """
    layers = _split(model)
    _check_parameters(model, layers)
    if is_on_meta(model):
        device = device or HOST
    with nullcontext() if device is None else _StreamToDevice(model, device):
        _check_bits(model, layers, example.to(device), output or _default_output)
    return _untie(layers) if untie else layers


class TokensAndPositions(nn.Module):
    """Embeds [B, T] tokens and their positions into the residual stream [B, T, C]."""

    def __init__(self, tokens: nn.Module, positions: nn.Module, rest: Sequence[nn.Module]) -> None:
        super().__init__()
        self.tokens, self.positions, self.rest = tokens, positions, nn.Sequential(*rest)

    def forward(self, tokens: Tensor) -> Tensor:
        position_ids = torch.arange(tokens.shape[1], device=tokens.device)
        out: Tensor = self.rest(self.tokens(tokens) + self.positions(position_ids))
        return out


class Block(nn.Module):
    """Wraps a block that maps [B, T, C] to [B, T, C], or to a tuple that starts with that."""

    def __init__(self, block: nn.Module) -> None:
        super().__init__()
        self.block = block

    def forward(self, x: Tensor) -> Tensor:
        return _first(self.block(x))


class RotaryBlock(nn.Module):
    """Wraps a block that maps [B, T, C] to [B, T, C] and takes rotary position embeddings."""

    def __init__(self, block: nn.Module, rotary: nn.Module) -> None:
        super().__init__()
        self.block, self.rotary = block, rotary

    def forward(self, x: Tensor) -> Tensor:
        position_ids = torch.arange(x.shape[1], device=x.device).unsqueeze(0)
        angles = self.rotary(x, position_ids=position_ids)
        return _first(
            self.block(
                x, attention_mask=None, position_ids=position_ids, position_embeddings=angles
            )
        )


def _first(result: Any) -> Tensor:
    out: Tensor = result[0] if isinstance(result, tuple) else result
    return out


def _default_output(model: nn.Module, example: Tensor) -> Tensor:
    result = model(example, use_cache=False) if _attention(model) else model(example)
    out: Tensor = result.logits if hasattr(result, "logits") else result
    return out


def _attention(model: nn.Module) -> str | None:
    """Returns a transformers model's attention implementation, or None for other models."""
    name: str | None = getattr(getattr(model, "config", None), "_attn_implementation", None)
    return name


# ---- architectures -------------------------------------------------------------------------------


def _split(model: nn.Module) -> list[nn.Module]:
    if isinstance(model, nn.Sequential):
        return _flatten(model)
    if hasattr(model, "peft_config") and hasattr(model, "get_base_model"):
        return _split(cast("Any", model).get_base_model())  # It holds the adapters too.
    name = type(model).__name__
    if _attention(model) not in (None, "sdpa"):
        raise MisuseError(
            f"{name} masks attention in another way than its blocks alone do: make it with "
            'attn_implementation="sdpa"'
        )
    head = getattr(model, "lm_head", None)
    gpt2 = _submodules(model, "transformer", GPT2)
    if gpt2 is not None and head is not None:
        wte, wpe, drop, blocks, norm = gpt2
        stream = TokensAndPositions(wte, wpe, [drop])
        return [stream, *map(Block, blocks), nn.Sequential(norm, head)]
    llama = _submodules(model, "model", LLAMA[:-1])
    if llama is not None and head is not None:
        embed, blocks, norm = llama
        rotary = _submodules(model, "model", LLAMA[-1:])  # or else each block has its own tables
        wrapped = (RotaryBlock(block, *rotary) if rotary else Block(block) for block in blocks)
        return [embed, *wrapped, nn.Sequential(norm, head)]
    return _split_by_child_order(model)


def _flatten(model: nn.Sequential) -> list[nn.Module]:
    layers: list[nn.Module] = []
    for part in model:
        layers += _flatten(part) if isinstance(part, nn.Sequential) else [part]
    return layers


def _submodules(model: nn.Module, inner: str, names: Sequence[str]) -> list[Any] | None:
    """Returns the named children of submodule `inner`, or None if any is missing."""
    parent = getattr(model, inner, None)
    if parent is None or not all(hasattr(parent, name) for name in names):
        return None
    return [getattr(parent, name) for name in names]


def _split_by_child_order(model: nn.Module) -> list[nn.Module]:
    """Splits a module by the order in which its children were assigned."""
    name = type(model).__name__
    parts = list(model.children())
    lists = [index for index, part in enumerate(parts) if isinstance(part, nn.ModuleList)]
    if len(lists) != 1:
        raise MisuseError(
            f"{name} has {len(lists)} lists of blocks (nn.ModuleList), and can be split with one "
            f"only; {BY_HAND}"
        )
    before, blocks, after = parts[: lists[0]], parts[lists[0]], parts[lists[0] + 1 :]
    assert isinstance(blocks, nn.ModuleList)
    if not before or len(blocks) == 0 or not after:
        raise MisuseError(
            f"{name} needs parts before its blocks, a block, and parts after them; {BY_HAND}"
        )
    if len(before) > 1 and all(isinstance(part, nn.Embedding) for part in before[:2]):
        first: nn.Module = TokensAndPositions(before[0], before[1], before[2:])
    else:
        first = nn.Sequential(*before)
    return [first, *map(Block, blocks), nn.Sequential(*after)]


# ---- checks against the model --------------------------------------------------------------------


class _StreamToDevice(TorchFunctionMode):
    """Copies a model's tensors to a device for each operation, so the model need not fit there.

    A tensor on the meta device gets arbitrary values, the same at each use.
    """

    def __init__(self, model: nn.Module, device: torch.device | str) -> None:
        self._ids = {id(x): n for n, x in enumerate((*model.parameters(), *model.buffers()))}
        self._device = device

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        args, kwargs = tree_map(self._to_device, (args, kwargs or {}))
        return func(*args, **kwargs)

    def _to_device(self, value: Any) -> Any:
        if id(value) not in self._ids:
            return value
        if not value.is_meta:
            return value.to(self._device)
        filled = torch.ones(value.shape, dtype=value.dtype, device=self._device)
        if not filled.is_floating_point() or not filled.numel():
            return filled
        bound = filled.shape[-1] ** -0.5 if filled.dim() > 1 else 1.0  # keeps activations finite
        rng = torch.Generator(self._device).manual_seed(self._ids[id(value)])
        return filled.uniform_(-bound if filled.dim() > 1 else 0.5, bound, generator=rng)


def _check_parameters(model: nn.Module, layers: Sequence[nn.Module]) -> None:
    held = {id(parameter) for layer in layers for parameter in layer.parameters()}
    missing = [name for name, parameter in model.named_parameters() if id(parameter) not in held]
    if missing:
        raise MisuseError(
            f"{missing[0]} of {type(model).__name__} would be in none of {len(layers)} layers; "
            f"{BY_HAND}"
        )


def _check_bits(
    model: nn.Module,
    layers: Sequence[nn.Module],
    example: Tensor,
    output: Callable[[nn.Module, Tensor], Tensor],
) -> None:
    """Raises MisuseError unless the layers reproduce the model's output in eval mode."""
    name = type(model).__name__
    modes = {part: part.training for whole in (model, *layers) for part in whole.modules()}
    for part in modes:
        part.training = False
    try:
        with torch.no_grad():
            expected = output(model, example)
            x = example
            for index, layer in enumerate(layers):
                try:
                    x = layer(x)
                except (RuntimeError, TypeError, ValueError, IndexError) as error:
                    first = str(error).partition("\n")[0]
                    raise MisuseError(
                        f"{name} cannot be split: layer {index} of {len(layers)} does not take "
                        f"what the one before returns ({first}); {BY_HAND}"
                    ) from error
    finally:
        for part, training in modes.items():
            part.training = training
    if not isinstance(expected, torch.Tensor):
        raise MisuseError(
            f"{name} returns {type(expected).__name__}, not a tensor: say with output= what its "
            "last layer returns, such as output=lambda model, x: model(x)[0]"
        )
    if not torch.equal(x, expected):
        raise MisuseError(
            f"{name} computes something else than its {len(layers)} parts one after the other; "
            f"{BY_HAND}"
        )


def _untie(layers: Sequence[nn.Module]) -> list[nn.Module]:
    """Copies layers so that no two share a parameter."""
    seen: set[int] = set()
    untied: list[nn.Module] = []
    for layer in layers:
        own = {id(parameter) for parameter in layer.parameters()}
        untied.append(copy.deepcopy(layer) if own & seen else layer)
        seen |= own
    return untied
