"""The weights under FSDP2 (`fully_shard`) and FSDP1, which gather whole parameters from shards.

After a forward pass without a backward pass, FSDP2 leaves the root's gathered parameters in the
model. They hide the sharded ones, and the next forward pass uses them even if those have changed.
torch has no public way to the sharded parameters meanwhile, so this module reads its state.
FSDP1 shows the sharded parameters again, but also reuses what it has gathered.

Thread: the user's.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from atoll.model.weights.plain import Segment, Weights

if TYPE_CHECKING:
    import torch

    from atoll.model.weights.plain import Modules


def is_in(model: torch.nn.Module) -> bool:
    """Returns whether FSDP holds a part of the model."""
    return any(hasattr(type(one), "_get_fsdp_state") or _handle_of(one) for one in model.modules())


class Fsdp(Weights):
    """The weights are the sharded parameters."""

    gathers = True

    def __init__(self, model: torch.nn.Module) -> None:
        super().__init__(model)
        modules: Iterable[Any] = list(model.modules())
        states = [one._get_fsdp_state() for one in modules if hasattr(type(one), "_get_fsdp_state")]
        self._groups = [  # FSDP2 gathers each as a whole.
            group
            for state in states
            # Older releases of torch have one group, or None.
            for group in getattr(state, "_fsdp_param_groups", None) or [state._fsdp_param_group]
            if group is not None
        ]
        handles = filter(None, map(_handle_of, modules))
        self._handles = [one for one in handles if one.uses_sharded_strategy]

    def hidden(self) -> dict[int, torch.nn.Parameter]:
        return {
            id(getattr(one._module_info.module, one._module_info.param_name)): one.sharded_param
            for group in self._groups
            if not group.is_sharded
            for one in group.fsdp_params
        }

    def segments(self, modules: Modules) -> dict[str, list[Segment]]:
        segments: dict[str, list[Segment]] = {}
        for prefix, handle in _handles(modules):
            flat, has_views = handle.flat_param, handle._use_orig_params
            if has_views and not handle.uses_sharded_strategy:
                continue  # These parameters keep their names and shapes.
            for path, shape, shard in zip(
                flat._fqns, flat._shapes, flat._shard_param_infos, strict=True
            ):
                segment = Segment(
                    name=(name := prefix + path),
                    shape=list(shape),
                    at=0 if has_views else shard.offset_in_shard or 0,
                    begin=shard.intra_param_start_idx or 0,
                    numel=shard.numel_in_shard or 0,
                )
                local = name if has_views else f"{prefix}_flat_param"
                segments.setdefault(local, []).append(segment)
        return segments

    def ties(self, modules: Modules) -> dict[str, str]:
        def name(prefix: str, module: str, parameter: str) -> str:
            return f"{prefix}{module}.{parameter}" if module else prefix + parameter

        return {
            name(prefix, tie.module_name, tie.param_name): name(
                prefix, tie.prim_module_name, tie.prim_param_name
            )
            for prefix, handle in _handles(modules)
            for tie in handle.flat_param._shared_param_infos
        }

    def after_step(self) -> None:
        for group in self._groups:
            if not group.is_sharded:
                group.reshard()
        for handle in self._handles:
            has_run = hasattr(handle.flat_param, "_full_param_padded")
            # Inside summon_full_params the script is using them.
            if has_run and handle._training_state.name == "IDLE" and not handle.needs_unshard():
                handle.reshard(True)

    def after_write(self) -> None:
        """Also frees the parameters that are on their way. Only the next forward pass
        communicates."""
        for group in self._groups:
            group.wait_for_unshard()
        self.after_step()


def _handle_of(module: torch.nn.Module) -> Any:
    """Returns FSDP1's handle of a module's flat parameter, or None."""
    handle = vars(module).get("_handle")
    return handle if hasattr(handle, "flat_param") else None


def _handles(modules: Modules) -> Iterator[tuple[str, Any]]:
    return ((prefix, handle) for prefix, one in modules if (handle := _handle_of(one)))
