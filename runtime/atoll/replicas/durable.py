"""Replicas' state as a checkpoint has it: parameters, buffers, the optimizer's state, the step.

Three groups of tensors (atoll.checkpoint writes a file or more of each): `parameters` and `buffers`
by the model's names, `optimizer` as INDEX.KEY, INDEX that of the optimizer's own state dict.
Thread: the user's; what is lent may be dropped on any.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any

import torch

from atoll.checkpoint.pieces import pieces_of
from atoll.checkpoint.write import Snapshot
from atoll.errors import MismatchError
from atoll.methods.keeping.own_state import OwnState
from atoll.model.tensors import parameters_of, wrapped_names
from atoll.replicas import state as states
from atoll.replicas.position import begun
from atoll.state.lease import Lease

if TYPE_CHECKING:
    from torch.optim.lr_scheduler import LRScheduler

    from atoll.checkpoint.own_store import Beginning
    from atoll.checkpoint.read import Targets
    from atoll.replicas.parallel import FaultTolerantDDP

_GROUPS = {"parameter": "parameters", "buffer": "buffers", "optimizer": "optimizer"}
"""A checkpoint's names of what `states.described` names."""

_ANEW = {"buckets", "max_norm"}
"""A restarted job may change these settings, because the saved state does not depend on them."""


class DurableReplicas:
    """Implements `atoll.checkpoint.island_checkpoints.Saved` for a model and its optimizer."""

    counts = "step"

    def __init__(
        self,
        ddp: FaultTolerantDDP,
        inner: torch.optim.Optimizer,
        scheduler: LRScheduler | None,
        identity: dict[str, Any],
    ) -> None:
        """identity: what all replicas must have in common, JSON."""
        self._ddp, self._inner, self._scheduler = ddp, inner, scheduler
        self._identity = identity
        self._copies: dict[str, torch.Tensor] = {}
        self._lease = weakref.ref(Lease())
        self._receiving: dict[str, torch.Tensor] = {}
        self._pieces = pieces_of(parameters_of(ddp.module).items())
        self._own: OwnState | None = None
        if ddp.exchange.session.settings.checkpoint_url is not None:
            self._own = OwnState(ddp.module, inner, {}, dict, is_optimizer_shared=True)

    @property
    def round(self) -> int:
        """Steps that are complete."""
        return self._ddp.step

    @property
    def line(self) -> str:
        return self._ddp.exchange.line

    @line.setter
    def line(self, line: str) -> None:
        self._ddp.exchange.line = line

    @property
    def beginning(self) -> Beginning | None:
        return self._ddp.exchange.beginning

    @beginning.setter
    def beginning(self, beginning: Beginning | None) -> None:
        self._ddp.exchange.beginning = beginning

    def snapshot(self) -> Snapshot:
        """The state after the last step, copied: the next step writes to the parameters."""
        found = states.described(self._ddp.module, self._inner, self._scheduler)
        kept = states.persistent_tensors(self._ddp.module)
        tensors = {
            name: tensor
            for name, tensor in found.tensors.items()
            if name in kept or name.startswith("optimizer.")
        }
        lease = self._copy(tensors)
        return Snapshot(
            round=self.round,
            op_number=self._ddp.exchange.op_number,
            values={
                **found.values,
                "tensors": [each for each in found.values["tensors"] if each[0] in tensors],
                "step": self.round,
                "identity": self._identity,
            },
            groups=_grouped(self._copies),
            lease=lease,
            pieces=self._pieces,
        )

    def restoring(self, values: dict[str, Any]) -> Targets:
        identity = {k: v for k, v in self._identity.items() if k not in _ANEW}
        states.check_identity(values, identity)
        mine = self._tensors_named_as(values)
        try:
            int(values["step"])
            described = {
                str(name): (states.dtype_of(kind), [int(size) for size in shape])
                for name, kind, shape in values["tensors"]
            }
        except (KeyError, TypeError, ValueError) as error:
            raise MismatchError(f"the checkpoint is not one of replicas: {error!r}") from None
        for name, tensor in mine.items():
            if described.get(name) != (tensor.dtype, list(tensor.shape)):
                raise MismatchError(
                    f"{name} is {tensor.dtype} {list(tensor.shape)} here, and not in the "
                    "checkpoint; start with the same model, or name another checkpoint_url"
                )
        self._receiving = {
            name: torch.empty(shape, dtype=dtype, device="cpu")
            for name, (dtype, shape) in described.items()
        }
        return _grouped(self._receiving)

    def restored(self, values: dict[str, Any]) -> None:
        """The targets are filled: this is the state now. `seed` comes next."""
        found, self._receiving = self._receiving, {}
        try:
            mine = self._tensors_named_as(values)
            states.load(found, values, mine, self._inner, self._scheduler)
        except (KeyError, IndexError, TypeError, ValueError) as error:
            raise MismatchError(
                f"the checkpoint's optimizer is another than this one: {error!r}"
            ) from None
        exchange = self._ddp.exchange
        here = (exchange.session.peer_id,)
        position = begun(exchange.position.buckets, here, step=int(values["step"]))
        exchange.stand_at(exchange.op_number, position)

    def own_snapshot(self) -> Snapshot | None:
        """Copies random generators and buffers. All other state is shared."""
        exchange = self._ddp.exchange
        if self._own is None:
            return None
        island = exchange.session.island
        return self._own.snapshot(round_=self.round, op_number=exchange.op_number, island=island)

    def restoring_own(self, values: dict[str, Any]) -> Targets:
        assert self._own is not None  # there are checkpoints
        return self._own.restoring(values)

    def restored_own(self) -> None:
        assert self._own is not None  # as above
        self._own.restored(self._ddp.exchange.session.island)

    # --- within -----------------------------------------------------------------------------------

    def _tensors_named_as(self, values: dict[str, Any]) -> dict[str, torch.Tensor]:
        """Returns the model's tensors. Former versions saved them under their wrapped names."""
        saved, wrapped = (
            {each[0] for each in values.get("tensors", ())},
            wrapped_names(self._ddp.module),
        )
        found = {}
        for key, tensor in states.persistent_tensors(self._ddp.module).items():
            kind, _, name = key.partition(".")
            found[key if key in saved else f"{kind}.{wrapped.get(name, name)}"] = tensor
        return found

    def _copy(self, tensors: dict[str, torch.Tensor]) -> object:
        """Copies the tensors into `_copies`, which are used again when nobody reads them any more:
        memory that was never touched costs more than the copy."""
        like = {name: (t.shape, t.dtype) for name, t in self._copies.items()}
        wanted = {name: (t.shape, t.dtype) for name, t in tensors.items()}
        if self._lease() is not None or like != wanted:
            self._copies = {
                name: torch.empty(shape, dtype=dtype, device="cpu")
                for name, (shape, dtype) in wanted.items()
            }
        for name, tensor in tensors.items():
            self._copies[name].copy_(tensor)
        lease = Lease()
        self._lease = weakref.ref(lease)
        return lease


def _grouped(tensors: dict[str, torch.Tensor]) -> dict[str, dict[str, torch.Tensor]]:
    groups: dict[str, dict[str, torch.Tensor]] = {group: {} for group in _GROUPS.values()}
    for name, tensor in tensors.items():
        group, _, rest = name.partition(".")
        groups[_GROUPS[group]][rest] = tensor
    return {group: named for group, named in groups.items() if named}
