"""Lightning's classes, which `lightning.pytorch` and `pytorch_lightning` both define.

A trainer accepts only callbacks of its own package, and a site may have installed either.
"""

from __future__ import annotations

import importlib.util
import pkgutil
import sys
from typing import TYPE_CHECKING, Any

from atoll.system.libraries import releases

_NAMES = ("lightning.pytorch", "pytorch_lightning")
_PACKAGES = [name for name in _NAMES if sys.modules.get(name)] or [
    name for name in _NAMES if importlib.util.find_spec(name.partition(".")[0])
]
"""Those that the script has imported, or else those that it may still import."""


def classes(path: str) -> tuple[Any, ...]:
    """Returns a class such as `callbacks:Checkpoint` of each package."""
    return tuple(pkgutil.resolve_name(f"{package}.{path}") for package in _PACKAGES or _NAMES)


if TYPE_CHECKING:
    from lightning.pytorch import Callback
    from lightning.pytorch.loops.fetchers import _DataFetcher as DataFetcher
else:
    for _library in map(releases.library_of, _PACKAGES):
        releases.require(_library)
    Callback = type("Callback", classes("callbacks:Callback"), {})
    DataFetcher = classes("loops.fetchers:_DataFetcher")[0]

__all__ = ["Callback", "DataFetcher", "classes"]
