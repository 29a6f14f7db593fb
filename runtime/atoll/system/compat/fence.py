"""Loads a part of `atoll.legacy` for a program that passes the released argument which needs
it.

The test of layers lists the callers.
"""

import importlib
from typing import Any


def legacy(part: str) -> Any:
    """Returns the module `atoll.legacy.<part>`."""
    return importlib.import_module(f"atoll.legacy.{part}")
