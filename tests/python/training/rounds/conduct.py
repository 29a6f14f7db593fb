"""How an island must behave in every history, beside its results. `invariants` has the others.

on schedule     an op leaves at its step, and background work is free to run during a step
true reports    an island reports the times that it has taken, and the job counts its work
nothing left    a session that has closed holds no op, and no buffer is lost
"""

from __future__ import annotations

import atoll
from atoll.training.rounds.timing.scheduling import Overlapped


class Conduct:
    """Watches one process."""

    def __init__(self, outer, step_s: float, require) -> None:
        self._outer, self._step_s, self._require = outer, step_s, require
        rounds = self._rounds = outer.rounds
        self._ops = rounds.session.collectives
        self._steps = self._absorbed = self._steps_reported = 0
        stage, absorb, self._buffers = rounds.stage, rounds.absorb, {}

        def stage_and_check(*anchor):
            self._check_stage(staged := stage(*anchor))
            self._buffers[id(staged.buffer)] = staged.buffer
            return staged

        def absorb_and_check(**options):
            staged, before = rounds.in_flight[0].staged, rounds.shared.progress_state.done.steps
            exchanged = absorb(**options)
            self._absorbed += 1
            if staged.report is not None and staged.report.work.steps and staged.weight > 0:
                has_grown = rounds.shared.progress_state.done.steps > before
                require(has_grown, "true reports", f"op {staged.index} has added no step")
            if staged.compared is not None and staged.weight > 0:
                require(rounds.shared.peaks[staged.fragment], "true reports", "no norm is noted")
            return exchanged

        rounds.stage, rounds.absorb = stage_and_check, absorb_and_check

    def before_step(self) -> None:
        self._steps += 1
        rounds, state = self._rounds, self._rounds.shared.state
        is_free = rounds.ops.right_of_way._is_free.is_set()
        self._require(is_free, "on schedule", "the loop holds back its exchanges")
        if type(rounds.schedule) is Overlapped:
            for op in rounds.in_flight:  # Each is absorbed within a round.
                age = rounds.launched - op.staged.index
                self._require(age <= rounds.fragments + 1, "on schedule", f"an op is {age} ops old")
        if type(rounds.schedule) is Overlapped and not (rounds.in_flight or rounds.staged):
            kept = {id(one) for pool in (state.current, *state._free) for one in pool}
            lost = [one for one in self._buffers.values() if id(one) not in kept and not one.leases]
            self._require(not lost, "nothing left", f"{len(lost)} buffers have no owner")

    def after_session(self) -> None:
        ops = self._ops
        left = [*ops._handles, *ops.engine._outcomes, *ops._deadlines._deadlines]
        self._require(not left, "nothing left", f"ops {left} are held")
        try:
            self._outer.rounds.step(None)
        except atoll.errors.SessionClosed as error:
            self._require("training has ended" in str(error), "nothing left", str(error))
        else:
            self._require(False, "nothing left", "a closed session takes a step")

    def _check_stage(self, staged) -> None:
        rounds, steps = self._rounds, self._rounds.tally.steps_in_round
        is_in_turn = type(rounds.schedule) is Overlapped and not rounds._is_cut_short
        if is_in_turn and staged.fragment and not rounds.controller.ends_whole(rounds.running):
            latest = max(1, staged.fragment * rounds.sync_every // rounds.fragments)
            text = f"op {staged.index} leaves at step {steps}, not {latest}"
            self._require(steps <= latest, "on schedule", text)
        if staged.report is None or (timing := staged.report.timing) is None:
            return
        has_timed = self._steps > max(1, self._steps_reported + 1)
        self._steps_reported = self._steps
        text = f"a step of {self._step_s:.3f} s and {self._absorbed} ops are reported as {timing}"
        self._require(not has_timed or timing.step_s > 0.99 * self._step_s, "true reports", text)
        self._require(timing.exchange_s or self._absorbed <= rounds.fragments, "true reports", text)
