"""Lets an island skip its uploads of models to the Hugging Face Hub, which another one makes."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from atoll.system.libraries.after_import import around

_UPLOADS = ("create_commit", "upload_file", "upload_folder", "upload_large_folder")


def guard_uploads(hf_api: Any, may_upload: Callable[[str], bool]) -> None:
    """Wraps the module `huggingface_hub.hf_api`. A skipped upload gives None, as
    `Trainer.push_to_hub` does in all processes but the first."""

    def upload(call: Callable[..., Any], api: Any, *args: Any, **options: Any) -> Any:
        repository = str(options.get("repo_id") or (args[0] if args else ""))
        if options.get("repo_type") not in (None, "model") or may_upload(repository):
            return call(api, *args, **options)
        skipped: Future[None] = Future()
        skipped.set_result(None)
        return skipped if options.get("run_as_future") else None

    for name in _UPLOADS:
        if hasattr(hf_api.HfApi, name):
            around(hf_api.HfApi, name, upload)
            setattr(hf_api, name, getattr(hf_api.api, name))  # The module's function is bound.
