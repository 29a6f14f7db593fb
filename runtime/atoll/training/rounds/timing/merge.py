"""Writes new shared parameters to the model. Every schedule has one of these rules.

Thread: the user's, except for `before_absorb`, which does not touch the model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from atoll.control.progress.settings import Adjustable, Settings
from atoll.errors import MisuseError
from atoll.system.accelerator.bus import chunks

if TYPE_CHECKING:
    from atoll.model.flat.fragment import Fragment
    from atoll.training.rounds.ops import Exchanged, Staged
    from atoll.training.rounds.state.shared import RoundState
    from atoll.training.rounds.state.state_buffer import StateBuffer


class Merge(Adjustable):
    """Sets model = mixing * model + (1 - mixing) * theta (arXiv 2501.18512, equation 3)."""

    def __init__(self, mixing: float | None = None) -> None:
        """With mixing None the model simply becomes theta. Raises MisuseError."""
        if mixing is not None and not 0 <= mixing <= 1:
            raise MisuseError(f"mixing must be in [0, 1], not {mixing}")
        self.mixing = mixing

    @property
    def settings(self) -> Settings:
        return {} if self.mixing is None else {"mixing": self.mixing}

    def adjust(self, changed: Settings) -> None:
        self.mixing = changed.get("mixing", self.mixing)

    def on_stage(self, shared: RoundState, staged: Staged) -> None:
        """Called after the model's work so far has been captured in a contribution."""

    def before_absorb(self, shared: RoundState, staged: Staged) -> None:
        """Called just before the shared state absorbs the op."""

    def apply(self, shared: RoundState, staged: Staged, exchanged: Exchanged) -> None:
        """Writes the fragment of an op that was absorbed to the model."""
        part, current = shared.by_fragment()[staged.fragment]
        if self.mixing is None or staged.weight <= 0:
            part.scatter(current.nearest_theta)
        elif exchanged.next_state is not None:
            part.mix(current.nearest_theta, self.mixing)

    def catch_up(self, shared: RoundState) -> None:
        """Writes the fragments that have arrived during a step to the model."""

    def on_reset(self) -> None:
        """Called after the model was reset to the shared parameters."""


@dataclass(frozen=True, slots=True)
class _Anchor:
    """The state that a late island's work began from. `lease` keeps it unchanged."""

    state: StateBuffer
    lease: object


class KeepWork(Merge):
    """Sets model = theta + (model - base), which preserves the work that has not been sent yet.

    The base is the model as it was staged or, for an island that was late, the theta that it began
    from. With `mixing` a fragment that has contributed is mixed instead, which needs no copy.
    """

    def __init__(self, mixing: float | None = None) -> None:
        super().__init__(mixing)
        self._as_staged: dict[int, torch.Tensor] = {}
        self._pending: dict[int, torch.Tensor | _Anchor | None] = {}  # bases; None means mix

    def on_stage(self, shared: RoundState, staged: Staged) -> None:
        if self.mixing is None:
            part = shared.layout.fragments[staged.fragment]
            copy = None if staged.chunks is None else staged.chunks.model_copy()
            if copy is None:
                part.gather(copy := shared.scratch.take(part.numel))
            self._as_staged[staged.fragment] = copy

    def before_absorb(self, shared: RoundState, staged: Staged) -> None:
        fragment = staged.fragment
        if self.mixing is not None and staged.weight > 0:
            self._pending[fragment] = None
        elif fragment in self._as_staged and not staged.late:
            self._pending[fragment] = self._as_staged.pop(fragment)
        elif fragment not in self._pending:
            state = shared.state
            self._pending[fragment] = _Anchor(state.current[fragment], state.lend(fragment))

    def apply(self, shared: RoundState, staged: Staged, exchanged: Exchanged) -> None:
        """The engine calls `catch_up` next, which writes the fragment."""

    def catch_up(self, shared: RoundState) -> None:
        while self._pending:
            fragment, base = self._pending.popitem()
            part, current = shared.by_fragment()[fragment]
            if base is None:
                part.mix(current.nearest_theta, self.mixing or 0.0)
            elif not (isinstance(base, _Anchor) and base.state is current):
                _add_work(shared, part, base, current.nearest_theta)

    def on_reset(self) -> None:
        self._pending.clear()
        self._as_staged.clear()


def _add_work(
    shared: RoundState, part: Fragment, base: torch.Tensor | _Anchor, theta: torch.Tensor
) -> None:
    """Sets model = theta - (base - model). A staged copy is used up for that."""
    start = base.state.nearest_theta if isinstance(base, _Anchor) else base
    if shared.device is None and not part.on_host:  # The model's copy needs a vector of its own.
        part.subtract_from(start, unsent := shared.scratch.take(part.numel))()
    elif start is base and start.is_cuda and theta.is_cuda:  # One pass gives the same bits.
        part.subtract_from(start, start, residual=theta, reversed_=True)
        part.scatter_work(start[:], theta)
        return
    else:
        unsent = start if start is base else shared.scratch.take(part.numel).copy_(start)
        part.subtract_from(unsent, unsent)  # What follows runs on the same stream.
    if theta.device == unsent.device:
        torch.sub(theta, unsent, out=unsent)
    else:
        for chunk in chunks(part.numel):
            torch.sub(theta[chunk].to(unsent.device), unsent[chunk], out=unsent[chunk])
    part.scatter_work(unsent[:], theta)  # Given the very tensor of a `gather`, it would undo that.
