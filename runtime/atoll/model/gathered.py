"""Finds and frees the whole parameters that FSDP has gathered.

After a forward pass without a backward pass, FSDP2 leaves the root's gathered parameters in the
model. They hide the sharded ones, and the next forward pass uses them even if those have changed.
torch has no public way to the sharded parameters meanwhile, so this module reads its state.
FSDP1 shows the sharded parameters again, but also reuses what it has gathered.

Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch


def _groups_of(model: torch.nn.Module) -> list[Any]:
    """Returns FSDP2's groups of parameters, each of which it gathers as a whole."""
    modules: Iterable[Any] = model.modules()
    states = [one._get_fsdp_state() for one in modules if hasattr(type(one), "_get_fsdp_state")]
    return [
        group
        for state in states
        # Older releases of torch have one group, or None.
        for group in getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
        if group is not None
    ]


def hidden_parameters(model: torch.nn.Module) -> dict[int, torch.nn.Parameter]:
    """Maps the id of each gathered parameter in the model to the sharded one that it hides."""
    return {
        id(getattr(one._module_info.module, one._module_info.param_name)): one.sharded_param
        for group in _groups_of(model)
        if not group.is_sharded
        for one in group.fsdp_params
    }


class Gathered:
    """The gathered parameters of one model. It is false for a model without FSDP."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._groups = _groups_of(model)
        handles: Iterable[Any] = (vars(module).get("_handle") for module in model.modules())
        self._handles = [one for one in handles if getattr(one, "uses_sharded_strategy", False)]

    def __bool__(self) -> bool:
        return bool(self._groups or self._handles)

    def free(self, *, prefetched: bool = True) -> None:
        """Frees them, and with `prefetched` also those that are on their way.

        It does not communicate, but the next forward pass does, so all processes must call it.
        """
        for group in self._groups:
            if prefetched:
                group.wait_for_unshard()
            if not group.is_sharded:
                group.reshard()
        for handle in self._handles:
            has_run = hasattr(handle.flat_param, "_full_param_padded")
            # Inside summon_full_params the script is using them.
            if has_run and handle._training_state.name == "IDLE" and not handle.needs_unshard():
                handle.reshard(True)
