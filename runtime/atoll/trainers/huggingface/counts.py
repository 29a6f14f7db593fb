"""Makes the tokens, FLOPs and logged loss of a Transformers `Trainer` those of the whole job.

A Trainer counts only what its own island trains on. The other islands' numbers arrive when a
*round* closes, that is, with the exchange that follows some steps. So this module

1. measures what each step adds to the Trainer's counters, and gives that to `JobCounts`, which
   reports it to the other islands;
2. overwrites the counters with the job's, which are estimates for the steps of open rounds;
3. corrects the losses in the Trainer's log once their rounds have closed.

An island *sits out* a step that another takes, and can only guess its numbers.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch

from atoll.script_state.trainer.kept_state import TrainerPart
from atoll.trainers.counting import ESTIMATE, JobCounts, OwnStep, width_of

if TYPE_CHECKING:
    from transformers import Trainer

    from atoll.control.progress.counts import Counted
    from atoll.trainers.loop.job_loop import JobLoop

_TRL_TOKENS = "_total_train_tokens"
"""TRL's trainers count tokens in this attribute."""


class TrainerCounts:
    """A Trainer's tokens, FLOPs and losses."""

    def __init__(self, trainer: Trainer, loop: JobLoop, on_amended: Callable[[int], None]) -> None:
        """`on_amended` is called with the index of each entry of the log that is corrected."""
        self._trainer = trainer
        self._loop = loop
        self._on_amended = on_amended
        self._job_counts = JobCounts()
        self._last_share = -1
        """`Round.share` at the last step. If that changes, the island begins a new report."""
        self._sums_before: dict[str, float] = {}
        """The Trainer's counters at the start of the running step."""
        self._loss_before: torch.Tensor | None = None
        """The Trainer's running sum of losses at the start of the step. None between steps."""
        self._last_own_step: OwnStep | None = None
        """The last step that this island has not sat out."""
        self.part = TrainerPart(self._read, self._load)
        """Reads and loads the counts, for checkpoints and for islands that join."""

    def report(self) -> Counted | None:
        """Returns what this island has counted in the running round, for the other islands."""
        return self._job_counts.report()

    @property
    def is_estimate(self) -> bool:
        """Whether the loss since the last log lacks other islands' parts."""
        return bool(self._job_counts.open) and not self._loop.round.is_alone

    @property
    def guess(self) -> float | None:
        """The loss that stands for that of a step that is sat out: this island's last one, or else
        the job's last one. None if neither is known yet."""
        if self._last_own_step is not None:
            return self._last_own_step.loss
        losses_by_round = self._loop.round.counts.losses
        job_losses = [loss for losses in losses_by_round.values() for loss in losses]
        return job_losses[-1] if job_losses else None

    def before_step(self) -> None:
        self._sums_before = self._sums()
        self._loss_before = self._trainer._tr_loss.clone()
        job_counts = self._job_counts
        if job_counts.before is None:  # The job starts from what the Trainer has counted so far.
            job_counts.before = self._sums_before
            (job_counts.lines[0].settled,) = self._mean_over_processes(self._loss_before)

    def after_step(self, targets: torch.Tensor | int | None) -> None:
        """Records a step. `targets` are the tokens that its loss is a mean over, if the Trainer has
        counted them."""
        trainer = self._trainer
        round_ = self._loop.round
        step = self._loop.last_step
        if self._loss_before is None:  # The job was over when the step began.
            return

        processes = trainer.args.world_size
        sums = self._sums()
        loss, flos, tokens = self._mean_over_processes(
            trainer._tr_loss - self._loss_before,
            trainer.current_flos,
            0 if targets is None else targets,
        )
        added = {name: value - self._sums_before[name] for name, value in sums.items()}
        added["flos"] += flos * processes  # The Trainer's total still lacks these.
        has_summed_tokens = getattr(trainer.args, "average_tokens_across_devices", False)
        island_tokens = tokens if has_summed_tokens else tokens * processes
        counted = OwnStep(
            round=round_.number,
            width=width_of(round_.steps),
            added=added,
            scale=step.scale,
            loss=loss,
            weight=island_tokens or step.samples or 1,  # the first of these that is known
            is_passed=step.is_sat_out,
        )
        if step.is_sat_out:
            counted = self._guessed(counted)
        else:
            self._last_own_step = counted

        self._job_counts.add(counted, begins_share=self._last_share != round_.share)
        self._last_share = round_.share
        self._loss_before = None
        trainer.current_flos = 0

    def _guessed(self, sat_out: OwnStep) -> OwnStep:
        """Returns a step that was sat out with the numbers of this island's last own step, if it
        had one."""
        model = sat_out if self._last_own_step is None else self._last_own_step
        loss = self.guess or 0.0
        return replace(sat_out, added=model.added, scale=model.scale, loss=loss, weight=ESTIMATE)

    def after_log(self) -> None:
        """Call it when the Trainer has logged its loss."""
        self._job_counts.logged(_last_entry_with_loss(self._trainer.state.log_history))

    def show(self) -> None:
        """Writes the job's numbers to the Trainer, and corrects those that it has logged. It does
        nothing before the first step, or within a step."""
        trainer = self._trainer
        job_counts = self._job_counts
        if job_counts.before is None or self._loss_before is not None:
            return
        of_closed_rounds = self._loop.round.counts
        corrections = job_counts.settle(of_closed_rounds, self._loop.round.closed)
        for index, (loss_sum, steps) in corrections.items():
            self._amend_log(index, loss_sum, steps)

        trainer._tr_loss.fill_(job_counts.loss_of())
        sums = job_counts.sums(of_closed_rounds)
        trainer.state.num_input_tokens_seen = round(sums["tokens"])
        trainer.state.total_flos = sums["flos"]
        if hasattr(trainer, _TRL_TOKENS):
            setattr(trainer, _TRL_TOKENS, round(sums.get("trained tokens", 0)))

    def _amend_log(self, index: int, loss_sum: float, steps: int) -> None:
        """Gives an entry of the log the mean of `steps` losses, and corrects the run's total."""
        trainer = self._trainer
        log = trainer.state.log_history
        if index >= len(log) or "loss" not in log[index]:
            return
        entry = log[index]
        trainer._total_loss_scalar += loss_sum - entry["loss"] * steps
        entry["loss"] = loss_sum / steps
        self._on_amended(index)

    def _read(self) -> dict[str, Any]:
        return {"state": json.dumps(self._job_counts.state())}

    def _load(self, values: dict[str, Any]) -> None:
        round_ = self._loop.round
        self._job_counts.load(json.loads(values["state"]), round_.number)
        self._last_share = round_.share
        self._loss_before = None

    def _sums(self) -> dict[str, float]:
        """Returns the Trainer's counters, under the names that the islands report and store."""
        trainer = self._trainer
        return {
            "tokens": trainer.state.num_input_tokens_seen,
            "flos": trainer.state.total_flos,
            "trained tokens": int(getattr(trainer, _TRL_TOKENS, 0)),
        }

    def _mean_over_processes(self, *values: torch.Tensor | float) -> list[float]:
        """Returns each value's mean over the island's processes, in one collective and one wait for
        the device."""
        trainer = self._trainer
        means = [torch.as_tensor(value).double().mean() for value in values]
        scalars = [mean.to(trainer.args.device, non_blocking=True) for mean in means]
        return list(trainer.accelerator.reduce(torch.stack(scalars), "mean").tolist())


def _last_entry_with_loss(log: list[dict[str, Any]]) -> int:
    """Returns the index of the log's last entry that has a training loss, or 0 if none has."""
    for index in reversed(range(len(log))):
        if "loss" in log[index]:
            return index
    return 0
