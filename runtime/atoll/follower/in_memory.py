"""`atoll.follow`, which loads each version of a job's model into a model of the script."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping

import torch

from atoll.errors import ConfigError, MismatchError, MisuseError
from atoll.follower.versions import Follower, Version
from atoll.model.export.trained import Trained
from atoll.model.frozen import replaced_in
from atoll.model.tensors import buffers_of, parameters_of
from atoll.model.weights.finding import require_reachable
from atoll.session.client import identity_of
from atoll.storage.checkpoint.pieces import is_piece
from atoll.system.config import session_settings

logger = logging.getLogger(__name__)


def follow(
    model: torch.nn.Module,
    coordinator: str | None = None,
    *,
    every: float = 1.0,
    dtype: torch.dtype | None = None,
    settings: Mapping[str, object] | None = None,
) -> Iterator[Version]:
    """Loads the newest version of a running job's model, yields, and repeats until the job is done.

        for version in atoll.follow(model, "coord.example:7000"):
            version.report(accuracy=evaluate(model))

    The process takes no part in training. The model changes only between two turns of the loop,
    and only to a version that has arrived whole and was checked. Rounds that end meanwhile are
    skipped.

    Args:
        model: The job's model, or the transformers or peft model inside it, on any device.
        coordinator: HOST:PORT, or several separated by commas. Defaults to `ATOLL_COORDINATOR`.
        every: The least seconds from one version to the next, except the job's last.
        dtype: The dtype in which the weights travel. Defaults to bf16 or fp16 if all the model's
            parameters have that, and else to the dtypes of the job's.
        settings: Overrides of `SessionSettings`, such as `tls_dir`, `max_rate`, or `island` for the
            follower's name in a job without certificates.

    Raises:
        MismatchError: The model is not the job's. It is unchanged.
        MisuseError: An argument is invalid, or the job has no method with rounds.
        CannotJoin: The coordinator refuses the certificate.
        StateUnavailable: The job has ended, and its last version did not arrive.
    """
    if not isinstance(model, torch.nn.Module):
        raise MisuseError(f"follow needs a torch.nn.Module first, not a {type(model).__name__}")
    require_reachable(model)
    if any(parameter.is_meta or is_piece(parameter) for parameter in model.parameters()):
        raise MisuseError("follow needs whole parameters, and these are sharded or on meta")
    given = {**(settings or {}), **({"coordinator": coordinator} if coordinator else {})}
    resolved = session_settings(given)
    if resolved.coordinator is None:
        raise ConfigError('name the job: follow(model, "HOST:PORT"), or set ATOLL_COORDINATOR')
    own = {parameter.dtype for parameter in model.parameters()}
    dtype = dtype or (own.pop() if own in ({torch.bfloat16}, {torch.float16}) else None)
    name = str(dtype or "").removeprefix("torch.")
    return _versions(Follower(resolved, identity_of(resolved), every_s=every, dtype=name), model)


def _versions(follower: Follower, model: torch.nn.Module) -> Iterator[Version]:
    checked = None
    with follower:
        for _ in follower:
            with follower.newest() as (version, trained):
                heads = [part.head for part in follower.parts]
                load(model, trained, checks_frozen=heads != checked)
            checked = heads
            yield version


def load(model: torch.nn.Module, trained: Trained, *, checks_frozen: bool = True) -> None:
    """Copies all of a version into the model, or raises MismatchError and copies nothing."""
    parameters = parameters_of(model)
    own = {**parameters, **buffers_of(model)}
    if not own.keys() & trained.tensors.keys():
        trained = trained.moved(trained.prefix, "")
    tied = {name: first for name, first in trained.ties.items() if name in own}
    sources = trained.tensors | {
        name: trained.tensors[first] for name, first in tied.items() if first in trained.tensors
    }
    advice = "build the follower's model as the job's script does"
    for name, tensor in sources.items():
        if name not in own or own[name].shape != tensor.shape:
            here = list(own[name].shape) if name in own else "absent"
            raise MismatchError(
                f"{name} is {here} here and {list(tensor.shape)} in the job; {advice}"
            )
    for name, pieces in trained.frozen.items() if checks_frozen else ():
        if name not in own or own[name].dtype not in (torch.float32, pieces[0].dtype):
            continue
        if (frozen := trained.as_frozen(name, own[name])) is None:
            raise MismatchError(f"the frozen parameter {name} differs from the job's; {advice}")
        if name in trained.added and frozen.shape == own[name].shape:
            sources[name] = frozen
    unknown = parameters.keys() - sources.keys() - trained.frozen.keys() - tied.keys()
    unknown -= replaced_in(model).keys()
    if (stale := unknown | (trained.buffers - sources.keys())) and checks_frozen:
        logger.warning(
            "the job shares no values of %d tensors (%s first), so they stay as they are",
            *(len(stale), min(stale)),
        )
    with torch.no_grad():
        for name, tensor in sources.items():
            own[name].copy_(tensor)
