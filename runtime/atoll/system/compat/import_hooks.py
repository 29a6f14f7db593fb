"""Import hooks that apply the tables of former names. `import atoll` installs them."""

from __future__ import annotations

import importlib.util
import logging
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from atoll.system.compat import aliases
from atoll.system.compat.moved import FENCED, PACKAGES, present_name
from atoll.system.compat.tables import ARGUMENTS, MEMBERS, RENAMED


class MovedModules:
    """An entry of `sys.meta_path` that answers a former module with the present one."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith(("atoll.", "atoll_launcher.")) or present_name(name) == name:
            return None
        if (present := importlib.util.find_spec(present_name(name))) is None:
            return None
        is_package = present.submodule_search_locations is not None
        # Deriving from importlib.abc.Loader would slow down `import atoll`.
        loader: Any = self
        return ModuleSpec(name, loader, origin=present.origin, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> None:
        """Leaves it to the import system to create the placeholder that `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        former, present = module.__name__, present_name(module.__name__)
        if former not in FENCED:
            warnings.warn(f"{former} is now {present}", DeprecationWarning, stacklevel=2)
        sys.modules[former] = importlib.import_module(present)

    def get_code(self, name: str) -> object:
        """Serves `python -m` with a former name."""
        spec: Any = importlib.util.find_spec(present_name(name))
        return spec.loader.get_code(spec.name)


def keep_former_loggers() -> None:
    """Lets the level and the handlers of a former package's logger cover the present package."""
    for former, present in PACKAGES.items():
        if former.count(".") == 1:
            between = logging.getLogger(former)
            between.parent = logging.getLogger(present.rpartition(".")[0])
            logging.getLogger(present).parent = between


class RenamedNames:
    """An early entry of `sys.meta_path`: it adds former names to the modules that have any."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in RENAMED and name not in MEMBERS and name not in ARGUMENTS:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                spec.loader = _Loader(spec.loader)  # type: ignore[assignment]
                return spec
        return None


class _Loader:
    """Wraps a module's own loader, and adds the former names when the module has run."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _add_former_names(module)


def _add_former_names(module: ModuleType) -> None:
    if names := RENAMED.get(module.__name__):
        aliases.add_names(module, names)
    for path, arguments in ARGUMENTS.get(module.__name__, {}).items():
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        setattr(owner, name, aliases.accept_arguments(getattr(owner, name), arguments))
    for class_name, members in MEMBERS.get(module.__name__, {}).items():
        for former, present in members.items():
            setattr(getattr(module, class_name), former, aliases.FormerMember(former, present))
