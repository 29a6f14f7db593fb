"""Has a method exchange the parameters that a callback has frozen for now, as LISA does.

Thread: the user's.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator

import torch

from atoll.model.tensors import is_exchangeable, modules_of


@contextlib.contextmanager
def thawed(
    model: torch.nn.Module,
    may_train: Collection[torch.Tensor],
    frozen_in_job: Callable[[], Collection[str]],
) -> Iterator[None]:
    """Lets those of the model's parameters that `may_train` require a gradient meanwhile. A job
    that has begun keeps the names that it has as frozen."""
    ids = {*map(id, may_train)}
    frozen = {
        prefix + name: parameter
        for prefix, module in modules_of(model)
        for name, parameter in module.named_parameters(recurse=False)
        if id(parameter) in ids and not parameter.requires_grad and is_exchangeable(parameter)
    }
    staying = {id(frozen[name]) for name in (frozen_in_job() if frozen else ()) if name in frozen}
    changed = [parameter for parameter in frozen.values() if id(parameter) not in staying]
    for parameter in changed:
        parameter.requires_grad_(True)
    try:
        yield
    finally:
        for parameter in changed:
            parameter.requires_grad_(False)
