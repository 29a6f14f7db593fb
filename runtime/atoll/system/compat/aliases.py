"""Forwards a former global, attribute or keyword argument to the present one, with a warning."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any


def add_names(module: ModuleType, names: Mapping[str, str]) -> None:
    """Gives `module` a `__getattr__` that maps former names to its own names or to full paths."""
    own_lookup = vars(module).get("__getattr__")

    def lookup(name: str) -> object:
        present = names.get(name)
        if present is None:
            if own_lookup is not None:
                return own_lookup(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        import pkgutil

        if not present.startswith(("atoll.", "atoll_launcher.")):
            present = f"{module.__name__}.{present}"
        _warn(name, present)
        return pkgutil.resolve_name(present)

    vars(module)["__getattr__"] = lookup


class FormerMember:
    """A descriptor that reads and writes the attribute `present`, which may be a dotted path."""

    def __init__(self, former: str, present: str) -> None:
        self._former, self._present = former, present
        *self._parents, self._name = present.split(".")

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None and not hasattr(owner, self._present):
            return self  # Only instances have this attribute.
        _warn(self._former, self._present)
        return getattr(owner if instance is None else self._parent(instance), self._name)

    def __set__(self, instance: object, value: object) -> None:
        _warn(self._former, self._present)
        setattr(self._parent(instance), self._name, value)

    def _parent(self, instance: object) -> object:
        return functools.reduce(getattr, self._parents, instance)


def accept_arguments(function: Callable[..., Any], names: Mapping[str, str]) -> Callable[..., Any]:
    """Wraps `function` so that it also accepts the former keyword arguments in `names`."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        for former in names:
            if former in kwargs:
                _warn(former, names[former])
                # The former name wins, because dataclasses.replace passes the present one, too.
                kwargs[names[former]] = kwargs.pop(former)
        return function(*args, **kwargs)

    return call


def _warn(former: str, present: str) -> None:
    warnings.warn(f"{former} is now {present}", DeprecationWarning, stacklevel=3)
