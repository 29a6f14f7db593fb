"""Joins a job when a trainer begins and leaves it at the end, for all trainers' callbacks.

A trainer draws its own batches, so the data ledger is not used. Instead, each island shuffles with
a different seed.

Thread: the user's.
"""

from __future__ import annotations

import hashlib
import math
import warnings
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import atoll
from atoll import errors
from atoll.model.tensors import buffers_of, local_of
from atoll.session.graceful_shutdown import LeaveDecision

if TYPE_CHECKING:
    from collections.abc import Callable

    import torch

    from atoll.methods.method import Method
    from atoll.session import Session


class TrainerRounds:
    """Drives a method from another library's loop: `begin`, then `step` repeatedly, then `end`."""

    def __init__(
        self,
        method: Callable[..., Method] | None,
        *,
        rounds: int | None,
        settings: Mapping[str, object] | None,
        options: Mapping[str, Any],
    ) -> None:
        """Passes `options` to `method` (default DiLoCo) and `settings` to `atoll.join`.

        `rounds` is the job's total, by default derived from the trainer's steps. Raises MisuseError
        if it is below 1.
        """
        if rounds is not None and rounds < 1:
            raise errors.MisuseError(f"rounds must be at least 1, not {rounds}")
        self._method_class = atoll.DiLoCo if method is None else method
        self._rounds = rounds
        self._settings = settings
        self._options = dict(options)
        self._method: Method | None = None
        self._session: Session | None = None
        self._leave_decision: LeaveDecision | None = None
        self._last_round = 0

    @property
    def method(self) -> Method:
        """The running method. Raises MisuseError before training has begun."""
        if self._method is None:
            raise errors.MisuseError("training has not begun: there is no outer method yet")
        return self._method

    @property
    def session(self) -> Session:
        """The job's session. Raises MisuseError outside of training."""
        if self._session is None:
            raise errors.MisuseError("no training is going on: there is no session")
        return self._session

    @property
    def over(self) -> bool:
        """Whether the job's last round has ended, or this island has decided to leave."""
        leaves = self._leave_decision is not None and self._leave_decision.decided
        return self.method.round >= self._last_round or leaves

    @property
    def steps_done(self) -> int:
        """The inner steps per island in the job's committed rounds."""
        return self.method.round * self.method.sync_every

    def begin(
        self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, *, steps: float
    ) -> None:
        """Joins the job and loads its parameters into the model.

        `steps` is the trainer's planned number of optimizer steps; infinity or less than 1 means
        unlimited. Without `rounds`, raises MisuseError if that is unlimited or less than one round.
        Errors of `atoll.join` and the method propagate.
        """
        session = self._session = atoll.join(self._settings)
        self._leave_decision = LeaveDecision(session)
        try:
            self._method = self._method_class(self._session, model, optimizer, **self._options)
            self._last_round = self._rounds or self._rounds_of(steps, self._method.sync_every)
        except BaseException as error:
            self._session = None
            session.__exit__(type(error), error, None)
            raise

    def seed(self, base: int) -> int:
        """Derives a data seed that differs by island and by first round."""
        text = f"{base} {self.session.island} {self.session.shard} {self.method.round}"
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:4], "little")

    def catch_up(self, schedule: object) -> None:
        """Advances a LambdaLR to the job's step. Other schedules are left unchanged."""
        from torch.optim.lr_scheduler import LambdaLR

        if isinstance(schedule, LambdaLR) and self.steps_done:
            schedule.last_epoch = self.steps_done - 1
            with warnings.catch_warnings():
                # the optimizer has not stepped yet
                warnings.filterwarnings("ignore", "Detected call of")
                schedule.step()

    def step(self, loss: torch.Tensor | None) -> bool:
        """Counts an optimizer step with its scalar loss. Returns whether to continue training.

        Raises the same errors as `Method.step`.
        """
        if self.over:  # the trainer has ignored the request to stop
            return False
        self.method.step(loss)
        if self.method.just_synced and self._leave_decision is not None:
            self._leave_decision()
        return not self.over

    def report_validation(self, loss: float) -> None:
        """Reports a validation loss from rank 0 only, since all models are equal after a round."""
        if self.session.rank == 0:
            self.session.report(validation_loss=loss)

    def end(
        self,
        model: torch.nn.Module,
        error: BaseException | None = None,
        *,
        keeps_model: bool = False,
    ) -> None:
        """Leaves the job. Idempotent.

        Unless there was an `error`, the model ends with the shared parameters and buffers, or with
        its current ones if `keeps_model` is set.
        """
        if self._session is None:
            return
        session, self._session = self._session, None
        final = {}
        try:
            if error is None and self._method is not None:
                if keeps_model:
                    final = _copy_of(model)
                self._method.finish()
                if not keeps_model:
                    with self._method.shared_weights():
                        final = _copy_of(model)
        finally:
            session.__exit__(None if error is None else type(error), error, None)
        # Write only now, so that the last checkpoint holds the island's state as it was trained.
        for tensor, value in final.items():
            local = local_of(tensor).detach()
            if not local.equal(value.to(local.device)):  # an expanded constant cannot be written
                local.copy_(value)

    @staticmethod
    def _rounds_of(steps: float, sync_every: int) -> int:
        if steps < 1 or math.isinf(steps):
            raise errors.MisuseError(
                "the trainer has no end of its own: give it a number of steps, or give rounds"
            )
        if steps < sync_every:
            raise errors.MisuseError(
                f"the trainer's {steps:g} steps are less than a round of {sync_every}: lower "
                "sync_every, or give rounds"
            )
        return int(steps) // sync_every


def _copy_of(model: torch.nn.Module) -> dict[torch.Tensor, torch.Tensor]:
    """Copies this process's part of the trained parameters and the buffers to the host."""
    trained = [tensor for tensor in model.parameters() if tensor.requires_grad]
    tensors = [*trained, *buffers_of(model).values()]
    return {tensor: local_of(tensor).detach().to("cpu", copy=True) for tensor in tensors}
