"""`RoundLoop`, the owner of a method's rounds. It decides when a round or the run ends.

Scripts, trainers, the data loop and the session reach the rounds through it, chiefly by five calls:

    next_share   returns the island's data in the running round, or None at the loop's limit
    step         counts a step of the script's optimizer, which may end the round
    end_round    ends the round early, as when its data has run out
    finish       runs the last rounds of a loop, so that no work stays unsent
    status       returns a record of where the island stands

`Rounds` does a round's work, and `atoll.session.end` decides what becomes of the
process once its island trains no more.

Thread: the user's. The heartbeat's thread reads `steps_taken`, and calls `on_sample`.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING

from atoll import errors
from atoll.data import ledger as ledgers
from atoll.data.round_status import DataShare, RoundStatus
from atoll.data.tokens import elements_of
from atoll.training.island.vote import Topic
from atoll.training.rounds import few_rounds, roll_call
from atoll.training.rounds.options import check_options

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import torch

    from atoll.data.batches import LoopLimits, Source
    from atoll.data.shards.batches import StreamSource
    from atoll.data.shards.plan import ShardPlan
    from atoll.data.silos.batches import SiloReport
    from atoll.training.rounds.engine import Rounds
    from atoll.training.rounds.serving.saved import SavedRounds


class RoundLoop:
    """Drives the `Rounds` of one method. It is the session's `AttachedMethod`."""

    def __init__(
        self, rounds: Rounds, saved: SavedRounds, restore_model: Callable[[], None]
    ) -> None:
        self._rounds = rounds
        self._shared = rounds.shared
        self.controller = rounds.controller
        self.saved = saved
        """The rounds as checkpoints see them."""
        self.restore_model = restore_model
        """Undoes what the script has done to the model since the method has given it the job's."""
        self.stream = rounds.shared.stream
        self._finished_at = 0  # this process's steps at the last `finish`
        self._few_rounds = few_rounds.FewRounds(rounds)

    # --- the five calls ---------------------------------------------------------------------------

    def next_share(self, limits: LoopLimits) -> DataShare | None:
        """Returns the island's share of the running round, or None if the job has done the rounds,
        steps, samples or tokens of `limits`. Only the reader of the data can count its epochs."""
        has_done_work = limits.counts_work and self._has_done_work()
        if has_done_work or limits.has_all_rounds(self._rounds.running):
            return None
        return self._share()

    def step(self, loss: torch.Tensor | float | None) -> None:
        """Implements `Method.step`. It ends the script if the island has halted."""
        session = self._rounds.session
        if session.script.is_repeating:
            # A restarted script is running its loop's body on a batch that must have no effect.
            session.sibling.once(session.script.undo_repeated)
            return
        has_left = session.wind_down.is_over and session.wind_down.is_asked
        if not has_left:
            sheet = session.activity.sheet
            with (
                sheet.after_step(is_sat_out=self._rounds.sits_out_step),
                session.wind_down.catching(),
            ):
                self._step(loss)
        if has_left or not session.script.is_before_tail:  # A restart needs the tail's work.
            session.end_if_halted()

    def _step(self, loss: torch.Tensor | float | None) -> None:
        """Has the rounds do what is due after a step, and halts if the island must leave."""
        rounds = self._rounds
        share_number = rounds.share_number
        is_first_step = not rounds.tally.steps_in_round
        if is_first_step and not self._is_alone:
            self._few_rounds.warn()
        try:
            rounds.step(loss)
        except BaseException:
            self._finished_at = rounds.tally.steps  # A closing session would only fail again.
            raise

        vote = partial(rounds.shared.island.begin_gather, Topic.LEAVING)
        if not rounds.session.wind_down.is_due(self._steps_to_wait, vote):
            return
        if rounds.share_number == share_number and rounds.has_data:
            self._end_round_for_joiner()
        # After a round, the data loop first looks whether the run is complete.
        if rounds.share_number == share_number or not rounds.has_data:
            self._halt()

    def end_round(self) -> None:
        """Ends the running round early, as when this island has run out of data."""
        rounds = self._rounds
        with rounds.session.activity.own_work(), rounds.session.comeback.rejoin_after_outage():
            if not rounds.tally.has_stepped:  # A joiner starts no op while the others are paused.
                rounds.halt_if_ordered()
            share_number = rounds.share_number
            rounds.advance(None)
            while (
                rounds.halt_if_ordered() and rounds.share_number == share_number
            ):  # see `must_halt`
                rounds.advance(None)

    def finish(self) -> None:
        """Ends a run or an epoch, with one more round if that is needed."""
        session = self._rounds.session
        while True:
            with session.activity.own_work(), session.comeback.rejoin_after_outage():
                return self._finish()

    def status(self) -> RoundStatus:
        rounds, shared = self._rounds, self._shared
        with shared.settling:  # A quorum's thread may be settling a round.
            return RoundStatus(
                round=shared.round,
                running=rounds.running,
                sync_every=rounds.sync_every,
                steps_taken=rounds.tally.steps,
                share=self._share(),
                ledger=shared.ledger,
                streams=self.stream.sources,
            )

    def _share(self) -> DataShare:
        rounds = self._rounds
        return DataShare(
            number=rounds.share_number,
            is_assigned=rounds.has_share,
            epoch=rounds.data_epoch,
            spans=rounds.share,
            sizes=rounds.sizes,
            turns=rounds.turns,
            resumed=rounds.tally.resumed,
        )

    # --- within a round ---------------------------------------------------------------------------

    def begin_share(self, steps: int) -> None:
        """Lets the round end after the share's `steps` at the latest."""
        self._rounds.begin_share(steps)

    def drew(self, samples: int, tokens: int, batch: object) -> None:
        """Counts the island's batch, of which this process's loop is handed the part `batch`."""
        rounds = self._rounds
        rounds.tally.drew(samples, tokens)
        rounds.script.room.before_batch(elements_of(batch))
        rounds.session.progress.count_batch(samples, tokens)
        if (checks := rounds.script.loop.loop_checks) is not None:
            checks.drew(rounds.share_number, samples, tokens)

    def count_targets(self, targets: int) -> None:
        """Counts the targets of the island's batches, by which private data sets are weighed."""
        self._rounds.accounting.targets.count(targets)

    def wait_for_ops(self) -> None:
        """Waits for the exchanges in flight, and applies their results."""
        self._rounds.wait_for_ops()

    # --- the end of a loop ------------------------------------------------------------------------

    def _has_done_work(self) -> bool:
        """Returns whether the job has trained the steps, samples or tokens that the script asked
        for. Near that limit it first waits for the ops in flight, so that all islands agree."""
        rounds = self._rounds
        if not self.controller.may_end_by(rounds.running):
            return False
        rounds.wait_for_ops_unseen()
        return not self.controller.steps_left()

    def _finish(self) -> None:
        rounds = self._rounds
        if rounds.session.script.is_behind:  # The job has ended this loop before.
            return
        if self.controller.plans_rounds and self._must_send_steps():
            self.end_round()
        self._finished_at = rounds.tally.steps
        rounds.finish_ops()
        needs_round = rounds.exchange.wants_last_round() or self.controller.wants_last_round()
        if not (needs_round or rounds.session.script.has_trainer):
            needs_round = self._must_send_steps()
        last = rounds.round + 1 if needs_round else rounds.round
        while rounds.round < last:
            rounds.advance(None)
            rounds.finish_ops()
        for _ in range(2):  # One round asks for all buffers, and the next brings them.
            if not self._must_wait_for_buffers():
                break
            rounds.advance(None)
            rounds.finish_ops()
        is_leaving = rounds.shared.island.any(Topic.LAST_ROUND, rounds.session.leaving)
        for _ in range(2 * is_leaving):  # With overlap, a joiner sits its first round out.
            self._end_round_for_joiner()
        rounds.exchange.finish()
        if not is_leaving:
            self._drop_late_steps()
            rounds.shared.attached.check_same_model()
        if not is_leaving or self._is_last_holder():
            rounds.finish_kept()
        if rounds.op_number and not is_leaving:  # It may have entered after the last round.
            rounds.session.hold_fetched()
        rounds.session.script.after_body(rounds.session.save_after_loop)

    def _drop_late_steps(self) -> None:
        """Takes steps that were too late for the run's last exchange out of the island's model."""
        rounds = self._rounds
        is_late = all(map(rounds.tally.steps_since, range(rounds.fragments)))
        if is_late and self._is_at_limit():
            rounds.tally.drop_unsent()
            rounds.reset_model()

    def _must_send_steps(self) -> bool:
        """Returns whether a loop has ended within a round. An island that leaves early would wait
        for the end of the others' round."""
        rounds = self._rounds
        if not rounds.tally.steps_in_round:
            return False
        return not rounds.vote.any(Topic.LAST_ROUND, rounds.session.leaving)

    def _must_wait_for_buffers(self) -> bool:
        """An island that leaves early would wait for the end of the others' round."""
        shared = self._rounds.shared
        own = shared.session.leaving << 1 | shared.attached.buffers.lags
        return max(shared.island.gather(Topic.LAST_ROUND, own)) == 1

    # --- a script that ends its loop by itself ----------------------------------------------------

    def finish_or_halt(self) -> None:
        """Implements `Method.finish`."""
        session = self._rounds.session
        wind_down = session.wind_down
        with wind_down.catching():
            is_leaving = wind_down.is_agreed
            if self._has_left_loop and not is_leaving:
                self._wait_for_others()
            if not wind_down.is_over:
                if is_leaving:
                    self._halt()
                else:
                    self.finish()
        session.end_if_halted()

    def conclude(self) -> None:
        """Implements `AttachedMethod.conclude`. A script that has loaded other weights, such as
        its best ones, has given up its last steps, and keeps those weights."""
        rounds, session = self._rounds, self._rounds.session
        is_open = self._has_left_loop or self.unfinished_steps > 0
        if not is_open or session.script.has_trainer:
            return
        with session.wind_down.catching():
            if not rounds.vote.any(Topic.LAST_ROUND, rounds.script.has_loaded_weights()):
                self._wait_for_others()
                if not session.wind_down.is_over:
                    self.finish()

    @property
    def _has_left_loop(self) -> bool:
        """Whether the script has trained in a loop over the job's batches, and left it early."""
        tally = self._rounds.tally
        has_trained = tally.has_stepped and tally.steps > self._finished_at
        return has_trained and self._rounds.session.is_in_loop_body

    def _wait_for_others(self) -> None:
        """Runs rounds until the shared model has the last steps of all islands (`last_steps`)."""
        rounds, accounting = self._rounds, self._rounds.accounting
        rounds.tally.drop_batches()
        rounds.wait_for_ops()
        accounting.say_done(is_done=True)
        is_sent = not (rounds.tally.steps_in_round or rounds.fragments > 1)
        is_over = is_sent and self._is_alone
        while not (is_over or self._is_run_at_limit()):
            if rounds.vote.any(Topic.LAST_ROUND, rounds.session.leaving):
                self._halt()
                return
            if is_stuck := accounting.last_rounds.is_stuck:
                accounting.ask_silos_to_stop()
            self.end_round()
            rounds.wait_for_ops()
            is_whole = rounds.fragments == 1 or self.controller.ends_whole(rounds.round - 1)
            is_over = is_stuck or accounting.last_rounds.is_complete(is_whole=is_whole)
        accounting.say_done(is_done=False)
        has_mixed = rounds.schedule.merge.mixing is not None
        if rounds.fragments > 1 and (has_mixed or not self.controller.plans_rounds):
            rounds.reset_model()  # Mixing has kept a part of the island's own weights.

    def _is_run_at_limit(self) -> bool:
        """Returns whether the loops of the other islands end here, and none is known to follow."""
        rounds, progress = self._rounds, self._rounds.session.progress
        is_last_loop = progress.has_one_loop and progress.final_epoch in (0, progress.limits.epochs)
        return self._is_at_limit() and rounds.vote.any(Topic.LAST_ROUND, is_last_loop)

    def _is_at_limit(self) -> bool:
        rounds = self._rounds
        limits = rounds.session.progress.limits
        return limits.reached(rounds.running, rounds.data_epoch) or self._has_done_work()

    # --- an island that must leave ----------------------------------------------------------------

    def _steps_to_wait(self) -> float:
        """Returns the steps after which leaving would lose less, or infinity if none would help."""
        rounds = self._rounds
        if self._is_alone and (rounds.in_flight or rounds.staged is not None):
            return 1
        if not rounds.tally.steps_in_round or self.saved.open_round.can_be_saved:
            return math.inf
        return rounds.due - rounds.tally.steps_in_round

    def _is_last_holder(self, *, is_unmet: bool = False) -> bool:
        """Calls `JoinKeeper.is_last_holder` in all processes of an island that leaves."""
        rounds, is_stopped = self._rounds, self._rounds.session.wind_down.is_stopped
        is_last = not is_stopped and rounds.server.kept.is_last_holder(is_unmet=is_unmet)
        return not rounds.shared.island.any(Topic.LAST_ROUND, not is_last)

    def _end_round_for_joiner(self) -> None:
        """A joiner waits in the op that closes a round, and can fetch the objects only after it."""
        if self._is_last_holder(is_unmet=True) and not self._is_at_limit():
            self.end_round()
            self._rounds.wait_for_ops()

    @property
    def _is_alone(self) -> bool:
        return self.controller.islands <= 1 and len(self._rounds.session.view.ids) == 1

    def _halt(self) -> None:
        """Applies the exchanges in flight, which others may have applied, and leaves. The only
        island ends a round with overlap early, if its work cannot be saved as it is."""
        rounds = self._rounds
        rounds.tally.drop_batches()
        may_end = self._is_alone and rounds.schedule.overlaps and rounds.tally.steps_in_round > 0
        must_end = may_end and not self.saved.open_round.can_be_saved
        if must_end or rounds.in_flight:
            self.saved.open_round.hurry()
        if not rounds.shared.island.any(Topic.LAST_ROUND, not must_end):
            self.end_round()
        rounds.finish_ops()
        rounds.exchange.finish()
        if self._is_last_holder():
            rounds.finish_kept()
        rounds.session.wind_down.halt(in_mid_round=rounds.tally.steps_in_round > 0)

    # --- opening the data -------------------------------------------------------------------------

    def open_ledger(self, plan: ledgers.Plan) -> None:
        """Assigns a data set's samples to the members of the running round. Idempotent."""
        if self._shared.ledger.plan == plan:
            return
        rounds = self._rounds
        self._shared.open_ledger(plan)
        rounds.take_share()
        rounds.controller.look(rounds.running)
        self._shared.publish()

    def open_stream(self, plans: Sequence[ShardPlan]) -> None:
        """Assigns a stream's shards to the members. Raises MisuseError if the method does not
        support streams."""
        if why_not := self._rounds.exchange.why_no_stream:
            raise errors.MisuseError(why_not)
        if [source.plan for source in self.stream.sources] == list(plans):
            return
        self.stream.open(plans, [share.peer for share in self._shared.ledger.shares])
        self._shared.publish()

    def open_batch(self, plan: ledgers.Plan) -> None:
        """Lets the members divide a stream's batch, if the plan says so. Idempotent."""
        before, has_trained = self._shared.ledger, bool(self._shared.progress_state.done.samples)
        if (ledger := ledgers.with_batch(before, plan, has_trained=has_trained)) != before:
            self._shared.assign(ledgers.reassigned(ledger, [one.peer for one in before.shares]))
            self._rounds.take_share()
            self._rounds.controller.look(self._rounds.running)
            self._shared.publish()

    def adapted(self, source: Source | StreamSource) -> Source | StreamSource:
        """Returns the source from which the data loop reads. Only replicas change it."""
        return source

    @property
    def why_undivided(self) -> str:
        """Says why the islands cannot divide a batch among them, if they cannot."""
        rounds = self._rounds
        if not rounds.has_ledger:
            return f"the islands of this {self._shared.name} job keep no common ledger"
        is_adaptive = "adaptive_batch" in rounds.exchange.identity
        return "AdaptiveBatchSize chooses each island's batch" if is_adaptive else ""

    def describe_data(self, content: str) -> None:
        """Records a summary of the shared data, for other islands to compare theirs with."""
        if content != self._shared.ledger.content:
            self._shared.describe_data(content)
            self._shared.publish()

    def answer(self, answer: SiloReport) -> None:
        """Sets what this island says about its data when a round closes. A job's first members say
        it at once, and get their shares. Raises MisuseError or MismatchError."""
        rounds = self._rounds
        if not rounds.has_ledger:
            check_options(form="paper", private=True)  # Its rule holds for any such exchange.
        if answer.claim and answer.claim.streams and rounds.exchange.why_no_stream:
            raise errors.MisuseError(rounds.exchange.why_no_stream)
        rounds.accounting.say_about_data(answer)
        while not (self._shared.ledger.roster and self._shared.ledger.roster.is_called):
            with rounds.session.comeback.rejoin_after_outage():
                roll_call.call_roll(self._shared, answer, rounds.controller.on_first_shares)
                rounds.schedule.on_extra_op()
                rounds.begin_round(rounds.running)

    # --- for the session's reports and its end ----------------------------------------------------

    @property
    def script_steps(self) -> int:
        return self._shared.script_steps

    @property
    def steps_taken(self) -> int:
        return self._rounds.tally.steps

    @property
    def rounds_due(self) -> int:
        """Estimates the job's total number of rounds; 0 if unknown."""
        rounds = self._rounds
        progress, last = self.controller.progress, rounds.session.progress.limits.rounds
        if progress.total_steps is None or (self.controller.is_measuring and last is None):
            return 0
        due = rounds.round + math.ceil((progress.total_steps - progress.steps) / rounds.sync_every)
        return max(rounds.round, min(due, last or due))

    @property
    def unfinished_steps(self) -> int:
        """The steps that are in no committed round, and that `finish` would still exchange."""
        rounds, tally = self._rounds, self._rounds.tally
        if tally.steps == self._finished_at or not tally.has_stepped:
            return 0
        if self.controller.plans_rounds:
            return self.controller.position.steps - self.controller.progress.steps
        return tally.steps_in_round + (rounds.sync_every if rounds.schedule.overlaps else 0)

    @property
    def part_done(self) -> float:
        return self._rounds.controller.progress.fraction if self.rounds_due else 0.0

    @property
    def is_awaited(self) -> bool:
        return self._rounds.server.kept.is_awaited

    def on_sample(self) -> None:
        self._rounds.server.serve_if_asked()

    def close_loop(self) -> errors.LoopError | None:
        checks = self._rounds.script.loop.loop_checks
        return None if checks is None else checks.close()

    def release(self) -> None:
        self._rounds.release()
