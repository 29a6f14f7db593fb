"""Python imports this before an island's script, because its folder leads PYTHONPATH."""

import importlib.util
import os
import sys
from importlib.machinery import PathFinder

sys.path[:] = [one for one in sys.path if one != os.path.dirname(__file__)]

# A script may start a Python that has no atoll.
if importlib.util.find_spec("atoll_launcher"):
    from atoll_launcher.inside import hooks

    hooks.install()

_hidden = PathFinder.find_spec("sitecustomize", sys.path)
if _hidden is not None and _hidden.loader is not None:
    _hidden.loader.exec_module(importlib.util.module_from_spec(_hidden))
