"""Rebuilds the job's transformers or peft model in memory, from a checkpoint and its base."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
import transformers
from packaging.version import Version

from atoll.errors import MisuseError
from atoll.model.added_rows import vocabulary_in
from atoll.model.export.base import Base, parsed
from atoll.model.export.description import CONFIG
from atoll.model.export.trained import Trained
from atoll.model.tensors import buffers_of

DTYPE = "dtype" if Version(transformers.__version__).release >= (4, 56) else "torch_dtype"
"""The name of that argument of `from_pretrained`."""
_QUANTIZATION = "quantization_config"


class DoesNotFit(MisuseError):
    """The configuration describes another model than the checkpoint's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Blueprint:
    """A model class of transformers and the contents of its config.json."""

    kind: Any
    values: Mapping[str, Any]

    @staticmethod
    def of(values: Mapping[str, Any], parent: str | None = None) -> Blueprint | None:
        """Returns None for custom code, which an export never runs. A `parent` class of
        transformers stands in for the user's subclass."""
        name = parent or next(iter(values.get("architectures") or ()), None)
        kind = getattr(transformers, name, None) if name else None
        is_model = isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel)
        return Blueprint(kind=kind, values=values) if is_model else None

    @property
    def quantization(self) -> Any:
        return self.values.get(_QUANTIZATION)

    def config(self) -> Any:
        values = {key: value for key, value in self.values.items() if key != _QUANTIZATION}
        # Only the reader of files decodes infinite numbers, which Mamba-2's configurations have.
        with tempfile.NamedTemporaryFile("w") as file:
            json.dump(values, file)
            file.flush()
            return self.kind.config_class.from_json_file(file.name)

    def empty(self) -> Any:
        """Returns the model on the meta device."""
        with torch.device("meta"):
            return self.kind(self.config())

    def load(
        self, base: Base, dtype: Any, *, dequantize: bool, grows: bool
    ) -> tuple[Any, set[str]]:
        """Returns the base model, and the names of the tensors that its files lack.

        With `dequantize`, weights that the job quantized get the values that it computed with.
        If the model `grows`, its embeddings keep the base's rows, and get room for the added ones.
        """
        config = self.config()
        tokens = config.get_text_config().vocab_size if grows else 0
        if grows and (stored_tokens := vocabulary_in(parsed(base.files, CONFIG))):
            config.get_text_config().vocab_size = stored_tokens
        options: dict[str, Any] = {} if base.name else {"state_dict": {}}
        if stored := parsed(base.files, CONFIG).get(_QUANTIZATION):
            config.quantization_config = stored
        elif dequantize and self.quantization:
            from transformers.quantizers import AutoQuantizationConfig

            options[_QUANTIZATION] = AutoQuantizationConfig.from_dict(dict(self.quantization))
        model, report = self.kind.from_pretrained(
            base.name,
            config=config,
            **{DTYPE: dtype},
            ignore_mismatched_sizes=True,
            output_loading_info=True,
            **options,
        )
        if grows:
            model.resize_token_embeddings(tokens, mean_resizing=False)
        absent = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
        if dequantize and getattr(model, "hf_quantizer", None) is not None:
            model = self._dequantized(model)
        return model, absent

    def _dequantized(self, model: Any) -> Any:
        if not any(hasattr(parameter, "__tensor_flatten__") for parameter in model.parameters()):
            model.dequantize()
        plain, tensors = self.empty(), tensors_of(model)
        for names in _aliases(plain):
            tensor = tensors[names[0]]
            is_wrapped = hasattr(tensor, "__tensor_flatten__")  # torchao
            _set(plain, names, (tensor.dequantize() if is_wrapped else tensor).cpu())
        return plain


def tensors_of(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Returns the parameters under all their names, and the persistent buffers."""
    return {**dict(model.named_parameters(remove_duplicate=False)), **buffers_of(model)}


def put_trained(model: torch.nn.Module, trained: Trained) -> list[list[str]]:
    """Puts the trained tensors into the model, and returns the names of each other tensor.

    Raises DoesNotFit unless each has a place of its shape, or if the job lacked a parameter.
    """
    places = tensors_of(model)
    for name, tensor in trained.tensors.items():
        if name not in places:
            raise DoesNotFit(f"{type(model).__name__} has no place for the trained {name}")
        if places[name].shape != tensor.shape:
            raise DoesNotFit(
                f"{name} is {list(places[name].shape)} by the configuration, and "
                f"{list(tensor.shape)} in the checkpoint"
            )
    for name in trained.frozen:
        if name not in places and not _is_unused(name, trained):
            raise DoesNotFit(f"{type(model).__name__} has no place for the job's frozen {name}")
    known = trained.tensors.keys() | trained.frozen.keys()
    untrained = []
    for names in _aliases(model):
        # The script may have tied or untied what the configuration does not.
        sources = {name: name if name in known else trained.ties.get(name, name) for name in names}
        first = next((source for source in sources.values() if source in known), names[0])
        by_source: dict[str, list[str]] = {}
        for name, source in sources.items():
            by_source.setdefault(source if source in known else first, []).append(name)
        for source, tied in by_source.items():
            if source not in trained.tensors:
                _check_known(source, places, trained)
                untrained.append([source, *tied])
            else:
                tensor = trained.tensors[source]
                _set(model, tied, tensor if source in names else tensor.clone())
    return untrained


def check_untrained(
    model: torch.nn.Module,
    untrained: list[list[str]],
    trained: Trained,
    base: Base,
    absent: set[str],
) -> None:
    """Gives the tensors from the base the job's bits. Raises MisuseError if they are others."""
    tensors = tensors_of(model)
    for source, *names in untrained:
        if _is_unused(source, trained) or trained.is_quantized(source):
            continue
        tensor = trained.as_frozen(source, tensors[source])
        in_base = source.removeprefix("base_model.model.").replace(".base_layer.", ".")
        if tensor is None or (in_base in absent and not trained.frozen.get(source)):
            raise base.lacks(in_base)
        _set(model, names, tensor if source in names else tensor.clone())


def _check_known(name: str, places: Mapping[str, torch.Tensor], trained: Trained) -> None:
    """Raises DoesNotFit for a parameter that the job's model did not have. Checkpoints without a
    `parent` may not list all."""
    if trained.parent is None or name in trained.frozen or _is_unused(name, trained):
        return
    if isinstance(places[name], torch.nn.Parameter):
        raise DoesNotFit(f"the configuration has {name}, but the job's model has not")


def _is_unused(name: str, trained: Trained) -> bool:
    """Whether a tensor is an idle adapter's, was replaced through `modules_to_save`, or was left
    out with `add_pooling_layer=False`."""
    if name.removeprefix("base_model.model.").startswith("pooler.") and trained.parent:
        return name not in trained.frozen
    is_tied = any(
        first == name and ".original_module." not in other for other, first in trained.ties.items()
    )
    return not is_tied and not {"original_module", *trained.idle}.isdisjoint(name.split("."))


def _aliases(model: torch.nn.Module) -> list[list[str]]:
    by_id: dict[int, list[str]] = {}
    for name, tensor in tensors_of(model).items():
        by_id.setdefault(id(tensor), []).append(name)
    return list(by_id.values())


def _set(model: torch.nn.Module, names: list[str], tensor: torch.Tensor) -> None:
    parameter = torch.nn.Parameter(tensor.detach(), requires_grad=False)
    for name in names:
        path, _, last = name.rpartition(".")
        module = model.get_submodule(path)
        if last in module._parameters:
            module._parameters[last] = parameter
        else:
            module._buffers[last] = tensor
