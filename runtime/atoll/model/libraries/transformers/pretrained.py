"""Lets transformers or peft write the job's model, then loads the folder and compares.

Both libraries rename, fuse and omit tensors on their way to the disk, so only they can name them.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import safetensors
import torch
import transformers

from atoll.errors import AtollError, MisuseError
from atoll.model.export.base import Base, parsed
from atoll.model.export.description import ADAPTER_CONFIG, CONFIG
from atoll.model.export.trained import Trained
from atoll.model.libraries.transformers.rebuild import (
    DTYPE,
    Blueprint,
    check_untrained,
    put_trained,
    tensors_of,
)
from atoll.system.remote_errors import first_line

ADAPTER_WEIGHTS = "adapter_model.safetensors"

_HARMLESS_SETTING = re.compile(
    r"^_|drop|dtype|token_id|^(architectures|label2id|problem_type|use_cache|vocab_size)$"
)
"""Settings that only training or generation reads, or that peft derives when it loads."""


def write_model(trained: Trained, blueprint: Blueprint, base: Base, folder: Path) -> int:
    """Writes a whole model, and returns how many of its tensors are the base's."""
    model = blueprint.empty()
    if untrained := put_trained(model, trained):
        dtype, grows = _frozen_dtype(trained), bool(trained.added)
        model, absent = blueprint.load(base, dtype, dequantize=True, grows=grows)
        untrained = put_trained(model, trained)
        check_untrained(model, untrained, trained, base, absent)
    _save_model(model, blueprint, folder)
    return len(untrained)


def write_adapter(
    trained: Trained, blueprint: Blueprint, base: Base, folder: Path, *, start: Base, merge: bool
) -> int:
    """Writes an adapter, or with `merge` a whole model. Returns the number of the base's tensors.

    `start` is the adapter that the job began from, if the user has named one.
    """
    import peft

    if len(trained.active) > 1:
        raise MisuseError(
            f"the adapters {', '.join(trained.active)} were active together, and a folder holds "
            "one; use --plain"
        )
    (name,) = trained.active
    config = peft.PeftConfig.from_peft_type(**parsed(start.files | trained.files, ADAPTER_CONFIG))
    if merge and config.is_prompt_learning:
        raise MisuseError("a learned prompt cannot be merged into weights; leave --merge out")
    dtype, grows = _frozen_dtype(trained), bool(trained.added)
    model, absent = blueprint.load(base, dtype, dequantize=merge, grows=grows)
    if any(key.startswith(("base_model.", "prompt_encoder.")) for key in trained.tensors):
        model = peft.get_peft_model(model, config, name)
    else:  # `add_adapter` puts the layers into the model itself.
        model, trained = peft.PeftModel(model, config, name), trained.moved("", "base_model.model.")
    if start.name and (start.folder() / ADAPTER_WEIGHTS).is_file():
        peft.set_peft_model_state_dict(model, peft.load_peft_weights(start.name, "cpu"), name)
    untrained = put_trained(model, trained)
    check_untrained(model, untrained, trained, base, absent)
    if merge:
        _save_model(_merged(model), blueprint, folder)
        return len(untrained)

    model.peft_config[name].base_model_name_or_path = (
        os.path.abspath(base.name) if base.name and os.path.isdir(base.name) else base.name
    )
    embeddings = {id(layer.weight) for layer in _embeddings(model.get_base_model())}
    tensors = tensors_of(model)
    has_embeddings = grows or any(
        id(tensors[key]) in embeddings and ".modules_to_save." not in key for key in trained.tensors
    )
    model.save_pretrained(str(folder), save_embedding_layers=has_embeddings)
    (folder / "README.md").unlink(missing_ok=True)  # a form that nobody has filled in
    if name != "default":
        for path in (folder / name).iterdir():
            path.rename(folder / path.name)
        (folder / name).rmdir()
    wanted = trained.tensors
    if config.is_prompt_learning:  # peft stores the prompt, and not the network that computes it.
        wanted = {
            key: tensor for key, tensor in wanted.items() if not key.startswith("prompt_encoder.")
        }
        prompt = model.eval().get_prompt_embedding_to_save(name)
        wanted[f"prompt_encoder.{name}.embedding.weight"] = prompt
    del model, tensors
    fresh, _ = blueprint.load(base, dtype, dequantize=False, grows=grows)
    loaded = peft.PeftModel.from_pretrained(fresh, str(folder), name, torch_device="cpu")
    if lost := _first_difference(wanted, loaded):
        raise MisuseError(
            f"{lost.removeprefix('base_model.model.')} was trained, but is not part of the "
            "adapter; use --merge for a whole model"
        )
    return 0


def changed_settings(blueprint: Blueprint, base: Base) -> list[str]:
    """Returns, as `name=value`, the job's settings that the base's configuration does not have and
    that change the outputs."""

    def changes(own: Mapping[str, Any], stored: Mapping[str, Any], path: str) -> Iterator[str]:
        for name, value in own.items():
            if _HARMLESS_SETTING.search(name) and not (name == "pad_token_id" and pools):
                continue
            is_nested = isinstance(value, dict) and isinstance(stored.get(name), dict)
            if is_nested and name.endswith("_config"):
                yield from changes(value, stored[name], f"{path}{name}.")
            elif stored.get(name, value) != value:
                yield f"{path}{name}={value!r:.80}"

    # Classifiers find a sequence's end by its padding.
    pools = blueprint.kind.__name__.endswith("ForSequenceClassification")
    stored = replace(blueprint, values=parsed(base.files, CONFIG))
    return list(changes(blueprint.config().to_dict(), stored.config().to_dict(), ""))


@contextlib.contextmanager
def library_calls() -> Iterator[None]:
    """Silences the libraries' reports on half-built models, and turns their errors into ours."""
    log = transformers.logging
    verbosity, has_bars = log.get_verbosity(), log.is_progress_bar_enabled()
    with warnings.catch_warnings(action="ignore"), torch.random.fork_rng(devices=[]):
        log.set_verbosity_error()
        log.disable_progress_bar()
        try:
            yield
        except AtollError:
            raise
        except ImportError as error:
            raise MisuseError(f"{first_line(error)}; install it, or use --plain") from error
        except (ValueError, KeyError, RuntimeError, safetensors.SafetensorError) as error:
            raise MisuseError(
                f"transformers {transformers.__version__} cannot load or write the model: "
                f"{first_line(error)}"
            ) from error
        finally:
            log.set_verbosity(verbosity)
            if has_bars:
                log.enable_progress_bar()


def _frozen_dtype(trained: Trained) -> torch.dtype:
    """Returns the dtype in which the base loses nothing that the job had."""
    dtypes = {part.dtype for each in trained.frozen.values() for part in each if part.digest}
    return dtypes.pop() if dtypes in ({torch.bfloat16}, {torch.float16}) else torch.float32


def _embeddings(model: Any) -> list[Any]:
    """Returns the input and the output embedding, as far as the model has them."""
    with contextlib.suppress(NotImplementedError):
        both = (model.get_input_embeddings(), model.get_output_embeddings())
        return [layer for layer in both if hasattr(layer, "weight")]
    return []


def _merged(model: Any) -> Any:
    """Merges in fp32, because 16 bits would round small updates away."""
    # An adapter on one of two tied layers must not change the other.
    for layer in _embeddings(model.get_base_model()):
        if hasattr(layer, "base_layer"):
            layer.base_layer.weight = torch.nn.Parameter(layer.base_layer.weight.clone())
    return model.float().merge_and_unload(safe_merge=True)


def _save_model(model: Any, blueprint: Blueprint, folder: Path) -> None:
    # Other programs would drop an untied head. In T5 the setting also scales the output.
    is_untied = len({id(layer.weight) for layer in _embeddings(model)}) == 2
    if is_untied and not model.config.is_encoder_decoder:
        model.config.tie_word_embeddings = False
    model._weight_conversions = None  # the architecture's usual names, not those of an old base
    model.save_pretrained(folder)
    # The trained tensors stay in fp32, and the folder loads in the job's precision by default.
    values = json.loads((folder / CONFIG).read_bytes())
    if dtype := blueprint.values.get("dtype") or blueprint.values.get("torch_dtype"):
        values[DTYPE] = dtype
    values["architectures"] = blueprint.values["architectures"]  # A subclass keeps its name.
    (folder / CONFIG).write_text(json.dumps(values, indent=2) + "\n")
    loaded = blueprint.kind.from_pretrained(folder, **{DTYPE: torch.float32})
    if lost := _first_difference(tensors_of(model), loaded):
        raise MisuseError(
            f"transformers {transformers.__version__} does not load {lost} back as it was "
            "trained; use another release of it, or --plain"
        )


def _first_difference(wanted: Mapping[str, torch.Tensor], model: torch.nn.Module) -> str | None:
    loaded = tensors_of(model)
    for name, tensor in wanted.items():
        if name not in loaded or not loaded[name].equal(tensor.to(loaded[name])):
            if tensor.isnan().any():
                raise MisuseError(f"{name} holds NaN; export an earlier checkpoint with --round")
            return name
    return None
