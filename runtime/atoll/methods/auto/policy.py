"""Chooses the settings of `Auto`'s next round from the islands' reports.

Islands train for a *round* of several steps, and then *exchange* their updates. Each sends a report
with its timings along with that exchange. From the same reports, every member computes the same
settings here, such as the round's length, the codec and the outer momentum. `AutoPolicy.choose`

1. adds the reports to the policy's *memory*,
2. sums that up in a `recipe.Situation`, with all times counted in steps,
3. lets the rules of `recipe` choose the settings, and
4. adds what `speeds` says about slow islands, and charges the exchange to the budget.

The islands either have a batch each, or *divide* the job's batch, or *take turns* with its batches.
In turns, one step of an island stands for N of the job's. A `Situation` counts an island's steps,
and the settings count the job's.

A large model is exchanged in several *fragments*. A *joiner* is an island that catches up with the
running job, while the members *replay* each round's results to it. `replayed` is unrelated to that:
it repeats an earlier run's settings. Some settings are no arguments of `Auto`, such as `QUIET` and
`CARRIES`; `atoll.control.progress.settings` explains each.

The memory is a JSON object in the job's shared state, so joiners and checkpoints have it, and its
keys are a stored format. A list holds the values of up to `HISTORY` rounds, oldest first.

    steps       by island, a list of its mean step times in seconds
    fair steps  the same for an equal part of the batch; it exists only if the islands divide that,
                or take turns
    exchanges   a list of [seconds, bits per number]
    own         a list of the seconds that a round costs an island apart from any waiting
    copies      a list of the steps' worth of time in which an elastic island copies its model
    agreement   a list of the cosines between an island's update and the averaged one
    gain        the factor by which averaging shortens the islands' steps (`recipe.steady_gain`)
    joiner      [seconds to send a round's results to a joiner, bits, islands], while it catches up
    sent        the bytes that an island sends in all rounds that were planned
    served      with a budget, the bytes that an island has sent to joiners
    skipped     with a budget, the steps that the mean island has taken fewer than the fastest
    shortened   how far the warm-up has fallen behind, in the job's steps of full length
    fine-tunes  whether the job counts as a fine-tune; it is decided once
    least steps a named method's shortest round (see `tuning`)
    ending      the first round that was expected to have a last exchange

Thread: any. The policy is pure, and gives the same bits on every machine.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import Any

from atoll.control.monitoring.phrases import link_rate
from atoll.control.progress.clock import progress_of
from atoll.control.progress.report import RoundReport, Timing
from atoll.control.progress.round_bounds import run_length
from atoll.control.progress.settings import (
    AVERAGES,
    CARRIES,
    HELD_UP,
    QUIET,
    SITS_OUT,
    SLOW,
    SPEEDS,
    UNAIDED,
    WARM_UP,
    WHOLE,
    Settings,
)
from atoll.control.progress.state import ProgressState, RoundPlan
from atoll.control.progress.work import Work
from atoll.methods.auto import forecast, recipe, speeds
from atoll.methods.auto.speeds import HISTORY
from atoll.methods.traffic import all_reduce_bytes, codec_bits
from atoll.system.callbacks import zero
from atoll.system.codecs import KERNELS
from atoll.system.options import codec_name
from atoll.transport.state.fetch import SMALLEST_PART

FIRST_ROUNDS = 2
"""So many rounds are planned before any report."""
_ENDING_ROUNDS = 4
"""A run's last exchange takes the plain average, without momentum. Only so many rounds may do that,
counted from the first that was expected to be the last. A job that goes on beyond them has mistaken
the end of an epoch for its end, and keeps its momentum at later ones."""
_BRIEF_S = 600
"""A shorter run gets no warning of the extra tokens that its slow link costs."""
_LEAST_SPENDING = 0.3
"""However much joiners have fetched, exchanges go on at this part of the budget's mean rate. That
is about half of the rate that is planned for the end of a run."""
_NOTABLY_SOONER = 1.1
"""A warning calls the islands faster than one of them only from this speed-up on."""


@dataclass(slots=True, kw_only=True)
class AutoPolicy:
    """Implements `Policy` for `Auto`. Its attributes are equal in all members."""

    numel: int = 1
    """The number of an island's exchanged parameters."""
    fragments: int = 1
    """The number of parts in which they are exchanged."""
    largest: float = 1.0
    """The largest fragment's part of them. It is 1 if the model travels whole."""
    exact: int = 0
    """So many parameters also travel in fp32, since a codec would round their small tensors
    badly."""
    given: Settings = field(default_factory=dict)
    """The settings that the script has fixed."""
    budget: float | None = None
    """The bytes that an island may send in the run. A value up to 1 is a part of what data
    parallelism would send in bf16."""
    normalizes: bool = True
    """Whether the learning rate alone sets the length of the inner steps, as in Adam."""
    warms_up: bool = True
    """False if all gradients are sparse (see `inner_rules`)."""
    averages: bool = False
    """Whether a new job gets `AVERAGES`. Later rounds take that from the round before."""
    parameters: int = 0
    """The number of all of the model's parameters, including the frozen ones."""
    samples: Callable[[], int] = zero
    """Returns the samples of an epoch, or 0 if they are unknown."""
    turns: Callable[[], int] = zero
    """Returns the number of islands that take turns, or 0."""
    units: Callable[[], int] = zero
    """Returns among how many islands a step's batch could be divided, or 0 if it is not."""
    is_known: bool = True
    """Whether all inner optimizers are of kinds that atoll knows, so that it can tune them."""
    has_quorum: bool = False
    """Whether an exchange may go ahead without late islands."""
    overlaps: bool = True
    """Whether exchanges may run beside training, so that rounds are planned two ahead."""
    unmeasured_agreement: float = 1.0
    """Stands for the cosine between an island's update and the average, until one is reported."""
    assumed_steps: float | None = None
    """Replaces the measured duration of an exchange in the two-bit codec, in the job's steps."""
    replayed: Mapping[int, Settings] = field(default_factory=dict)
    """An earlier run's settings by round. They replace the chosen ones."""

    @property
    def has_choice(self) -> bool:
        """Whether any setting is left to plan. A named method's job may have all of its values."""
        return True

    # --- the first rounds -------------------------------------------------------------------------

    @property
    def first(self) -> Settings:
        """The settings of the first round: each island takes one step, and all wait for the plain
        average."""
        settings: dict[str, Any] = {
            "sync_every": self._steps_per_turn(),
            "delay_steps": 0,
            "codec": recipe.COARSE,
            "outer_lr": 1.0,
            "outer_momentum": 0.0,
            "inner_gain": 1.0,
        }
        if self.given.get("inner_gain") == 1:
            settings[UNAIDED] = True
        first_replayed = next(iter(self.replayed.values()), None)
        replays_without_quiet = first_replayed is not None and QUIET not in first_replayed
        if self.is_known and "inner_gain" not in self.given and not replays_without_quiet:
            settings[QUIET] = True
        averages = self.averages if first_replayed is None else AVERAGES in first_replayed
        if averages:
            settings[AVERAGES] = True
        return {**settings, **self.given}

    @property
    def first_plans(self) -> tuple[RoundPlan, ...]:
        """The plans that come before any report. A round without one is like the one before."""
        first = self.first
        second = self.replayed.get(1, self.first)
        untimed_steps = self._untimed_steps
        if untimed_steps and not self.replayed:
            # The fragments of a large model overlap with training from the second round on.
            guess = recipe.Situation(
                islands=2,
                turns=self._steps_per_turn(),
                step=1,
                total_steps=None,
                exchange_steps=untimed_steps,
                largest=self.largest,
            )
            chosen = recipe.choose(guess, self.given)
            second = {
                **first,
                "sync_every": chosen["sync_every"],
                "delay_steps": chosen["delay_steps"],
            }
        if second == first:
            return (RoundPlan(round=0, changed=first),)
        return RoundPlan(round=0, changed=first), RoundPlan(round=1, changed=second)

    @property
    def _untimed_steps(self) -> float:
        """The assumed duration of an exchange until one has been timed. It may be 0."""
        return 0.0 if self.has_quorum else forecast.untimed_steps(self.largest)

    @property
    def _first_codec(self) -> str | None:
        codec: str | None = self.given.get("codec", recipe.COARSE)
        return codec

    def _steps_of(self, progress_state: ProgressState, round_: int) -> int:
        """Returns the job's steps in a round that has been planned."""
        return progress_state.steps_of(round_, self.given.get("sync_every", 1))

    def _steps_per_turn(self) -> int:
        """Returns for how many of the job's steps one step of an island stands."""
        return self.turns() or 1

    # --- choosing a round -------------------------------------------------------------------------

    def choose(
        self,
        progress_state: ProgressState,
        reports: Sequence[RoundReport],
        *,
        round_: int,
        islands: int,
    ) -> tuple[Settings, Mapping[str, Any]]:
        """Returns the settings of round `round_`, and the next memory.

        Rounds are planned two ahead. The `reports` have closed round `round_ - 2`, and have timed
        the exchange of the round before that. `progress_state.done` includes their work.
        """
        timings = [report.timing for report in reports if report.timing]
        memory = self._updated_memory(progress_state, timings, round_=round_, islands=islands)
        if self.budget is not None:
            memory |= _other_costs(memory, reports)

        # Where the round lies in the run, in the job's steps. A length may be unknown.
        done = progress_state.done
        step = done.steps
        if self.overlaps:
            step += self._steps_of(progress_state, round_ - 1)
        run_steps = progress_of(done, progress_state.goal).total_steps
        steps_per_epoch = progress_of(done, Work(samples=self.samples())).total_steps
        self._decide_fine_tune(memory, done, run_steps=run_steps, steps_per_epoch=steps_per_epoch)

        may_sit_out = self._may_sit_out(timings)
        balance = self._balance(
            memory, islands=islands, may_sit_out=may_sit_out, step=step, run_steps=run_steps
        )
        now = self._situation(
            memory,
            timings,
            islands=islands,
            step=step,
            run_steps=run_steps,
            steps_per_epoch=steps_per_epoch,
            lag_steps=balance.lag_steps,
        )
        before = progress_state.plan_of(round_ - 1).changed
        now = replace(now, averages=AVERAGES in before)

        given = {**self.given, **progress_state.pinned}
        codec = given.get("codec", self._best_codec(now, memory))
        chosen = {**recipe.choose(self._with_codec(now, memory, codec), given), "codec": codec}
        chosen |= given

        begins_overlap = _overlaps(chosen) and not _overlaps(before)
        if self.largest == 1 and begins_overlap:
            chosen[CARRIES] = True  # The previous round's exchange travels during this round.

        ending = self._for_end_of_run(now, chosen, given, step=step, run_steps=run_steps)
        if ending:
            first_ending_round = memory.setdefault("ending", round_)
            if round_ < first_ending_round + _ENDING_ROUNDS:
                chosen |= ending

        chosen |= self._for_slow_islands(
            memory, balance, chosen["sync_every"], may_sit_out=may_sit_out
        )

        # A warm-up factor below 1 shortens the round's steps, and one above 1 makes up for that.
        shortfall = (1 - chosen.get(WARM_UP, 1.0)) * chosen["sync_every"]
        memory["shortened"] = round(max(0.0, memory["shortened"] + shortfall), 3)
        memory["sent"] += self._exchange_bytes(codec, islands)
        return self.replayed.get(round_, chosen), memory

    def _updated_memory(
        self, progress_state: ProgressState, timings: Sequence[Timing], *, round_: int, islands: int
    ) -> dict[str, Any]:
        """Returns a copy of the memory that has the new timings, and every key that must exist."""
        timed_round = round_ - 3
        timed_codec = progress_state.plan_of(timed_round).changed.get("codec", self._first_codec)
        memory = _remembered(progress_state.memory, timings, _bits(timed_codec))
        memory = _with_joiner(memory, _replay_s(timings), _bits(timed_codec), islands)
        memory.setdefault("shortened", 0)

        agreement = median_low(memory["agreement"] or [self.unmeasured_agreement])
        averaged_steps = self._steps_of(progress_state, timed_round)
        if _divides_batch(memory):
            averaged_steps += recipe.MOMENTUM_STEPS
        memory["gain"] = recipe.steady_gain(agreement, islands, averaged_steps, memory.get("gain"))

        first_bytes = FIRST_ROUNDS * self._exchange_bytes(self._first_codec, islands)
        memory.setdefault("sent", first_bytes)
        return memory

    def _decide_fine_tune(
        self,
        memory: dict[str, Any],
        done: Work,
        *,
        run_steps: float | None,
        steps_per_epoch: float | None,
    ) -> None:
        """Notes whether the job is a fine-tune, as soon as the tokens of an epoch can be told."""
        if run_steps and done.steps and _divides_batch(memory):
            steps = min(run_steps, steps_per_epoch) if steps_per_epoch else run_steps
            tokens = steps * done.tokens / done.steps
            fine_tunes = recipe.counts_as_fine_tune(self.parameters, self.numel, tokens)
            memory.setdefault("fine-tunes", fine_tunes)

    def _situation(
        self,
        memory: Mapping[str, Any],
        timings: Sequence[Timing],
        *,
        islands: int,
        step: int,
        run_steps: float | None,
        steps_per_epoch: float | None,
        lag_steps: float,
    ) -> recipe.Situation:
        """Returns the facts for `recipe`, apart from those that `_with_codec` adds.

        `step`, `run_steps` and `steps_per_epoch` count the job's steps, and the result an island's.
        """
        turns = self._steps_per_turn()
        island_step = (step + turns - 1) // turns  # rounded up
        # A run that has outlasted its expected length still has a step to go.
        total_steps = max(run_steps / turns, island_step + 1) if run_steps else run_steps
        return recipe.Situation(
            islands=islands,
            turns=turns,
            step=island_step,
            steps_per_epoch=steps_per_epoch / turns if steps_per_epoch else math.inf,
            shortened=memory["shortened"] / turns,
            total_steps=total_steps,
            exchange_steps=0.0,
            step_s=self._step_s(memory),
            largest=self.largest,
            replay_steps=_replay_steps(memory),
            copy_steps=median_low(memory.get("copies", [0.0])),
            own_steps=own_steps(memory) if self.assumed_steps is None else 0.0,
            hops=self._hops(islands),
            lag_steps=lag_steps,
            least_steps=self._shortest_round(memory),
            steady_gain=memory["gain"] if turns == 1 else 1.0,
            normalizes=self.normalizes,
            is_known=self.is_known,
            warms_up=self.warms_up,
            fine_tunes=memory.get("fine-tunes", False),
            divides=_divides_batch(memory),
            has_teacher=any(timing.has_teacher for timing in timings),
        )

    def _hops(self, islands: int) -> int:
        """Returns `Situation.hops`. An all-reduce needs one."""
        return 1

    def _shortest_round(self, memory: Mapping[str, Any]) -> int:
        """Returns the fewest steps of an island that the method needs in a round."""
        return 1

    def _step_s(self, memory: Mapping[str, Any]) -> float:
        """Returns `Situation.step_s`, by which `recipe` judges whether a wait is long enough to be
        worth fewer rounds."""
        if not memory["exchanges"]:
            return 0.0  # No wait counts on a link that has not been timed.
        if self.assumed_steps is not None:
            return math.inf  # Every wait counts, so that no measured time enters the choice.
        return _fastest_step_s(memory)

    def _for_end_of_run(
        self,
        now: recipe.Situation,
        chosen: Settings,
        given: Settings,
        *,
        step: int,
        run_steps: float | None,
    ) -> Settings:
        """Returns the settings that change because the run is about to end, if any."""
        ending = recipe.for_last_exchange(now, chosen, given)
        has_fragments = self.largest < 1
        if has_fragments and run_steps and step + chosen["sync_every"] >= run_steps:
            return {**ending, WHOLE: True}
        return ending

    # --- slow islands -----------------------------------------------------------------------------

    @property
    def follows_times(self) -> bool:
        """Whether measured times may enter a choice. They must not if a run is to be repeatable."""
        return self.assumed_steps is None

    @property
    def _follows_speeds(self) -> bool:
        """Whether slow islands get less work. A quorum does not wait for them anyway."""
        return self.follows_times and not self.has_quorum

    def _may_sit_out(self, timings: Sequence[Timing]) -> bool:
        """Returns whether an island may sit out steps, which means to have no samples in them."""
        if self._steps_per_turn() > 1:
            return True
        return bool(timings) and all(timing.may_sit_out for timing in timings)

    def _balance(
        self,
        memory: Mapping[str, Any],
        *,
        islands: int,
        may_sit_out: bool,
        step: int,
        run_steps: float | None,
    ) -> speeds.Balance:
        """Returns how a divided batch follows the islands' speeds."""
        if not (self._follows_speeds and _divides_batch(memory)):
            return speeds.Balance(speeds={})
        turns = self._steps_per_turn()
        return speeds.balance(
            speeds.slow_islands(memory["fair steps"], speeds.SLOWER_AT_ITS_PART),
            islands=islands,
            units=turns if turns > 1 else max(islands, self.units()),
            may_sit_out=may_sit_out,
            most_lag=recipe.most_lag(run_length(run_steps, step) / turns),
        )

    def _for_slow_islands(
        self, memory: Mapping[str, Any], balance: speeds.Balance, steps: int, *, may_sit_out: bool
    ) -> Settings:
        """Returns the settings that give slow islands less work in a round of so many `steps`."""
        settings: dict[str, Any] = {}
        if balance.speeds:
            settings[SPEEDS] = balance.speeds
            if may_sit_out:
                settings[SITS_OUT] = True
            if balance.is_held_up:
                settings[HELD_UP] = True
        elif self._follows_speeds and not _divides_batch(memory):
            slow_steps = _slow_steps(memory, steps)
            if slow_steps:
                settings[SLOW] = slow_steps
        return settings

    # --- what an exchange costs -------------------------------------------------------------------

    def _best_codec(self, now: recipe.Situation, memory: Mapping[str, Any]) -> str:
        """Returns the coarse codec, unless the link has proved to carry the fine one after every
        step."""
        affords_fine = recipe.affords_every_step(self._with_codec(now, memory, recipe.FINE))
        is_measured = now.islands > 1 and len(memory["exchanges"]) == HISTORY
        return recipe.FINE if affords_fine and is_measured else recipe.COARSE

    def exchange_steps(self, memory: Mapping[str, Any], codec: str | None, islands: int) -> float:
        """Returns the duration of an exchange as the rules see it, in an island's steps.

        It is 0 until an exchange has been timed. From then on, `assumed_steps` replaces the
        measurement in a job of several islands.
        """
        if self.assumed_steps is None or islands == 1 or not memory.get("exchanges"):
            return exchange_steps(memory, codec)
        return self.assumed_steps * _bits(codec) / _bits(recipe.COARSE) / self._steps_per_turn()

    def _with_codec(
        self, now: recipe.Situation, memory: Mapping[str, Any], codec: str | None
    ) -> recipe.Situation:
        """Adds what an exchange in this codec costs in time, and in budget."""
        duration_steps = self.exchange_steps(memory, codec, now.islands)
        if not duration_steps:
            duration_steps = self._untimed_steps if now.islands > 1 else 0.0
        now = replace(now, exchange_steps=duration_steps)
        if self.has_quorum and self.largest < 1:
            # With a quorum each fragment leaves after another step, so a round needs that many.
            fragments = math.ceil(1 / self.largest)
            now = replace(now, least_steps=max(now.least_steps, min(now.step, fragments)))
        if self.budget is None or now.islands == 1:
            return now
        return self._within_budget(self.budget, now, memory, codec)

    def _within_budget(
        self, budget: float, now: recipe.Situation, memory: Mapping[str, Any], codec: str | None
    ) -> recipe.Situation:
        """Adds the budget's bound on the remaining exchanges, or else on a round's steps."""
        exchange_bytes = self._exchange_bytes(codec, now.islands)
        data_parallel_bytes = self._exchange_bytes("bf16", now.islands)  # in every step
        is_relative = budget <= 1
        if is_relative and now.total_steps is None:
            # The run's length is unknown, so each round must stay within its own part.
            least_steps = math.ceil(exchange_bytes / (budget * data_parallel_bytes))
            return replace(now, least_steps=max(now.least_steps, least_steps))

        # Data parallelism would wait for slow islands, and so need fewer steps for the same data.
        data_parallel_steps = now.length * (1 - memory["skipped"] / max(1, now.step))
        run_bytes = budget * data_parallel_bytes * data_parallel_steps if is_relative else budget
        # One exchange is held back, because an epoch ends with an empty round.
        left = (run_bytes - memory["sent"]) / exchange_bytes - 1
        left_after_joiners = left - memory["served"] / exchange_bytes
        part_to_come = 1 - now.step / now.length
        least = min(left, _LEAST_SPENDING * run_bytes / exchange_bytes * part_to_come)
        return replace(now, exchanges_left=max(left_after_joiners, least))

    def _exchange_bytes(self, codec: str | None, islands: int) -> int:
        """Returns what an island sends in one exchange of the whole model."""
        encoded_bytes = math.ceil(self.numel * _bits(codec) / 8)
        exact_bytes = 4 * self.exact if codec in KERNELS else 0
        return math.ceil(all_reduce_bytes(encoded_bytes + exact_bytes, islands))

    # --- warning of a slow link -------------------------------------------------------------------

    def too_few_rounds(
        self, progress_state: ProgressState, islands: int, at_best: bool = True
    ) -> str | None:
        """Returns a warning if the link is too slow for the run's length, or else None.

        With `at_best` the link is judged by its fastest exchange, and otherwise by its typical one.
        """
        memory = progress_state.memory
        given = {**self.given, **progress_state.pinned}
        run_steps = progress_of(progress_state.done, progress_state.goal).total_steps
        duration_steps = exchange_steps(memory, recipe.COARSE, at_best=at_best)
        script_sets_rounds = (
            self.budget or self.assumed_steps or "sync_every" in given or "codec" in given
        )
        if script_sets_rounds or islands == 1 or not run_steps or not duration_steps:
            return None

        run = recipe.Situation(
            islands=islands,
            step=0,
            total_steps=run_steps / self._steps_per_turn(),
            exchange_steps=duration_steps,
            step_s=_fastest_step_s(memory),
            largest=self.largest,
        )
        bytes_per_s = self._exchange_bytes(recipe.COARSE, islands) / (duration_steps * run.step_s)

        # The forecast of the extra tokens holds only for pretraining.
        is_long_pretraining = not memory.get("fine-tunes") and run.length * run.step_s >= _BRIEF_S
        shortfall = forecast.shortfall(run) if is_long_pretraining else None
        if shortfall is not None:
            return _warning_of_tokens(shortfall, islands, bytes_per_s)
        if given.get("delay_steps") == 0:  # The script has asked to wait for its exchanges.
            return None
        return _warning_of_limit(run, bytes_per_s)


def _warning_of_tokens(shortfall: forecast.Shortfall, islands: int, bytes_per_s: float) -> str:
    """Says how many more tokens a pretraining needs on its link."""
    if shortfall.sooner >= _NOTABLY_SOONER:
        outcome = f"reach it {shortfall.sooner:.1f} times sooner than one of them"
    else:
        outcome = "be no faster than one of them"
    better_link = link_rate(bytes_per_s * shortfall.faster)
    return (
        f"this run has only about {shortfall.rounds:,} rounds on its link. Expect its {islands} "
        f"islands to need {shortfall.token_factor:.1f} times the tokens of one site for the same "
        f"loss, and to {outcome}. "
        f"A link of {better_link} instead of {link_rate(bytes_per_s)} would halve "
        "the time that the link adds (docs/size/planning.md)"
    )


def _warning_of_limit(run: recipe.Situation, bytes_per_s: float) -> str | None:
    """Says what the link costs a run in rounds or in waiting, and which link would avoid that."""
    limit = forecast.limit(run)
    if limit is None:
        return None
    costs = []
    if limit.rounds < recipe.ENOUGH_ROUNDS:
        costs.append(f"has only about {limit.rounds} rounds, so it may learn a few percent less")
    if limit.waiting > recipe.LONG_WAIT or not costs:
        costs.append(f"waits for {100 * limit.waiting:.0f} % of its time")
    better_link = link_rate(bytes_per_s * limit.faster)
    return (
        f"on its link this run {', and '.join(costs)}. A link of {better_link} "
        f"instead of {link_rate(bytes_per_s)} would avoid that (docs/train/auto.md)"
    )


# --- writing the memory ---------------------------------------------------------------------------


def _remembered(
    memory: Mapping[str, Any], timings: Sequence[Timing], bits: float
) -> dict[str, Any]:
    """Returns a copy of the memory with a round's timings added. `bits` are those of the exchange
    that they have timed. An island that has sent no timing is forgotten."""
    updated = dict(memory)
    if timings:
        updated.pop("copies", None)  # They count only for as long as an island reports some.

    if any(timing.load for timing in timings):
        fair_steps = memory.get("fair steps", {})
        updated["fair steps"] = {
            timing.island: _appended(fair_steps.get(timing.island, ()), _fair_step_s(timing))
            for timing in timings
        }

    copies = [timing.copy_s / timing.step_s for timing in timings if timing.step_s]
    copy_steps = max(copies, default=0)
    if copy_steps:
        updated["copies"] = _appended(memory.get("copies", ()), copy_steps)

    steps = memory.get("steps", {})
    updated["steps"] = {
        timing.island: _appended(steps.get(timing.island, ()), timing.step_s) for timing in timings
    }

    # The shortest time is the link's: the island that came last has waited for no other.
    exchanges_s = [timing.exchange_s for timing in timings if timing.exchange_s]
    exchange = [min(exchanges_s), bits] if exchanges_s else None
    updated["exchanges"] = _appended(memory.get("exchanges", ()), exchange)

    own_s = max((timing.own_s for timing in timings), default=0)
    updated["own"] = _appended(memory.get("own", ()), own_s)

    cosines = [timing.agreement for timing in timings if timing.agreement]
    agreement = median_low(cosines) if cosines else None
    updated["agreement"] = _appended(memory.get("agreement", ()), agreement)
    return updated


def _appended(recent: Sequence[Any], value: object) -> list[Any]:
    """Returns the last `HISTORY` values. A value of 0 or None was not measured, and is left out."""
    if not value:
        return list(recent)
    return [*recent, value][-HISTORY:]


def _fair_step_s(timing: Timing) -> float:
    """Returns how long the island's step would take with an equal part of a divided batch."""
    return round(timing.step_s / timing.load, 6) if timing.load else 0.0


def _other_costs(memory: Mapping[str, Any], reports: Sequence[RoundReport]) -> dict[str, float]:
    """Returns the memory's "served" and "skipped", with a round's reports added."""
    served = max((report.timing.served_bytes for report in reports if report.timing), default=0)
    steps = [report.work.steps for report in reports if report.work.steps]
    if not steps:
        steps = [0]
    mean_steps = sum(steps) / len(steps)
    return {
        "served": memory.get("served", 0) + served,
        "skipped": memory.get("skipped", 0) + max(steps) - mean_steps,
    }


def _replay_s(timings: Sequence[Timing]) -> float:
    """Returns the time in which all members together send a round's results to a joiner, or 0.

    Their rates add up. A member that serves the joiner, but has not yet measured its rate, counts
    with the mean rate of the others.
    """
    rates = [1 / timing.replay_s for timing in timings if timing.replay_s]
    if not rates:
        return 0.0
    serving = [
        timing for timing in timings if timing.replay_s or timing.served_bytes >= SMALLEST_PART
    ]
    return len(rates) / (len(serving) * math.fsum(rates))  # 1 / (servers * mean rate)


def _with_joiner(
    memory: Mapping[str, Any], replay_s: float, bits: float, islands: int
) -> dict[str, Any]:
    """Returns a copy of the memory that knows of a joiner's link for as long as it catches up.

    Once the joiner is a member, the exchanges cross its link. If that is slow, its time replaces
    those of the earlier exchanges, since their median would take four rounds to notice.
    """
    updated = dict(memory)
    joiner_s, joiner_bits, islands_before = updated.pop("joiner", (0.0, bits, islands))
    has_joined = islands > islands_before
    if has_joined:
        expected_s = recipe.exchange_with_joiner(joiner_s, islands)
        earlier_s = [seconds for seconds, _ in memory["exchanges"]]
        usual_s = median_low(earlier_s) if earlier_s else 0.0
        if expected_s > recipe.SLOWER_LINK * usual_s:
            updated["exchanges"] = [[expected_s, joiner_bits]] * (HISTORY // 2)
    elif replay_s:
        updated["joiner"] = [replay_s, bits, islands]
    return updated


# --- reading the memory ---------------------------------------------------------------------------


def _divides_batch(memory: Mapping[str, Any]) -> bool:
    """Returns whether the islands divide the job's batch, or take turns with its batches."""
    return "fair steps" in memory


def _fastest_step_s(memory: Mapping[str, Any]) -> float:
    """Returns the fastest island's typical step time, or 0 if no step has been timed."""
    steps_s = (median_low(recent) for recent in memory.get("steps", {}).values() if recent)
    return float(min(steps_s, default=0.0))


def exchange_steps(memory: Mapping[str, Any], codec: str | None, *, at_best: bool = False) -> float:
    """Returns the duration of an exchange in the fastest island's steps, or 0 if it is unknown.

    A codec with more bits than the timed one is assumed to take longer in proportion, and one with
    fewer bits just as long. The median exchange counts, or with `at_best` the fastest.
    """
    step_s = _fastest_step_s(memory)
    exchanges_s = [
        seconds * max(1.0, _bits(codec) / timed_bits)
        for seconds, timed_bits in memory.get("exchanges", ())
    ]
    if not exchanges_s or not step_s:
        return 0.0
    exchange_s = min(exchanges_s) if at_best else median_low(exchanges_s)
    return float(exchange_s / step_s)


def own_steps(memory: Mapping[str, Any]) -> float:
    """Returns the most that a round costs an island apart from its waits, in the fastest island's
    steps."""
    step_s = _fastest_step_s(memory)
    if not memory.get("own") or not step_s:
        return 0.0
    return float(median_low(memory["own"]) / step_s)


def _replay_steps(memory: Mapping[str, Any]) -> float:
    """Returns `_replay_s` in the fastest island's steps, or 0 if no joiner is catching up."""
    step_s = _fastest_step_s(memory)
    if "joiner" not in memory or not step_s:
        return 0.0
    replay_s, _bits_then, _islands_then = memory["joiner"]
    return float(replay_s / step_s)


def _slow_steps(memory: Mapping[str, Any], steps: int) -> dict[str, int]:
    """Returns the steps that each slow island takes while the fastest takes `steps`."""
    slow = speeds.slow_islands(memory["steps"], speeds.SLOWER)
    return {name: max(1, round(steps * speed)) for name, speed in slow.items()}


def _overlaps(settings: Settings) -> bool:
    """Returns whether a round with these settings trains while an exchange travels."""
    return bool(settings.get("delay_steps") and settings.get("sync_every", 1) > 1)


def _bits(codec: str | None) -> float:
    """Returns the bits that a codec sends for each number."""
    return codec_bits(codec_name(codec))
