"""Reads the configuration that a model of Transformers was loaded with."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from transformers import PretrainedConfig


def stored_config(config: PretrainedConfig) -> dict[str, object]:
    """Returns the contents of its config.json, from its folder or the cache, or else nothing."""
    try:
        revision = getattr(config, "_commit_hash", None)
        read = type(config).get_config_dict
        return dict(read(config.name_or_path, local_files_only=True, revision=revision)[0])
    except (OSError, ValueError, AttributeError):
        return {}
