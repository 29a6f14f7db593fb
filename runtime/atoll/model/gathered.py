"""Finds and frees the whole parameters that FSDP2 has gathered.

After a forward pass without a backward pass, FSDP2 leaves the root's gathered parameters in the
model. They hide the sharded ones, and the next forward pass uses them even if those have changed.
torch has no public way to the sharded parameters meanwhile, so this module reads its state.

Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch


def fsdp_groups_of(model: torch.nn.Module) -> list[Any]:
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
        for group in fsdp_groups_of(model)
        if not group.is_sharded
        for one in group.fsdp_params
    }


def reshard(groups: Iterable[Any], *, prefetched: bool = True) -> None:
    """Frees the gathered parameters, and with `prefetched` those that are on their way.

    It does not communicate, but the next forward pass does, so all processes must call it.
    """
    for group in groups:
        if prefetched:
            group.wait_for_unshard()
        if not group.is_sharded:
            group.reshard()
