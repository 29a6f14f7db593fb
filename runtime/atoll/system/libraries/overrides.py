"""Replaces attributes of another library's objects for the time of a training run."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

from atoll.system.libraries.releases import member_of


class Overrides(contextlib.ExitStack):
    """`close` undoes the replacements."""

    def set(self, owner: object, name: str, value: object) -> None:
        """Sets an attribute of this one object."""
        if name in vars(owner):
            self.callback(setattr, owner, name, vars(owner)[name])
        else:
            self.callback(delattr, owner, name)
        setattr(owner, name, value)

    def wrap(self, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
        """Routes a method's calls through `wrapper`, which gets the method as first argument.
        Raises UnknownRelease if there is none."""
        self.set(owner, name, functools.partial(wrapper, member_of(owner, name)))
