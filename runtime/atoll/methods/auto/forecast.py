"""Follows `recipe` through a whole run on a steady link, and counts the waiting. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from atoll.control.progress.settings import Settings
from atoll.methods.auto import recipe
from atoll.methods.auto import token_factor as law

_BLIND_ROUNDS = 3
"""These rounds of one step are planned before an exchange has been timed."""
_MOMENTS = 200
"""Later the rules are evaluated about this many times in a run."""
_OP_S = 0.007
"""The loop's own work for the exchange of one fragment, by `make bench-waiting`."""
_COSTLY = 1.5
"""A run is short of rounds if it takes this many times the GPU hours of one site."""
_FEWEST_STEPS = 4
"""With shorter rounds, the link is not what a run lacks."""

Stretch = tuple[Settings, int]
"""The settings of some rounds in a row, and their number."""


def stretches(run: recipe.Situation, given: Settings) -> Iterator[Stretch]:
    """Yields the rounds of a run, whatever its `step`."""
    step, round_ = 0, 0
    while step < run.length:
        exchange = run.exchange_steps * (round_ >= _BLIND_ROUNDS)
        chosen = recipe.choose(replace(run, step=step, exchange_steps=exchange), given)
        steps = chosen["sync_every"]
        stride = min(step / 8, run.length / _MOMENTS, run.length - step)
        yield chosen, (rounds := max(1, math.floor(stride / steps)))
        step, round_ = step + rounds * steps, round_ + rounds


def waited_steps(rounds: Sequence[Stretch], exchange_steps: float, fragments: int) -> float:
    """Returns for how many steps a link makes the loop wait in these rounds, which are a run's."""

    def waited(chosen: Settings) -> float:
        steps = int(chosen["sync_every"])
        hidden = min(steps, fragments * min(int(chosen["delay_steps"]), steps - 1))
        return max(0.0, exchange_steps - hidden)

    # The first round exchanges one fragment, and nothing hides the last round's exchange.
    ends = (
        exchange_steps / fragments - waited(rounds[0][0]) + exchange_steps - waited(rounds[-1][0])
    )
    return ends + math.fsum(count * waited(chosen) for chosen, count in rounds)


def working_s(rounds: Sequence[Stretch], fragments: int) -> float:
    """Returns the seconds in which the loop starts these rounds' exchanges and applies them."""
    return _OP_S * fragments * sum(count for _, count in rounds)


@dataclass(frozen=True, slots=True, kw_only=True)
class Shortfall:
    """A run whose link allows too few rounds.

    Attributes:
        sooner: How many times sooner the islands reach a loss than one of them.
        faster: How many times faster a link must be to halve the extra tokens, if any can.
    """

    rounds: int
    token_factor: float
    sooner: float
    faster: float | None = None


def shortfall(run: recipe.Situation) -> Shortfall | None:
    """Returns what a run lacks, or None if it has enough rounds or a link can hardly add any."""
    planned = [*stretches(run, {})]
    rounds = sum(count for _, count in planned)
    factor = law.token_factor(rounds, run.islands)
    hours = factor * (1 + waited_steps(planned, run.exchange_steps, run.fragments) / run.length)
    if hours < _COSTLY or run.length < _FEWEST_STEPS * rounds:
        return None
    found = Shortfall(rounds=rounds, token_factor=factor, sooner=run.islands / hours)
    if (wanted_steps := run.length / rounds / math.pow(2, 1 / law.DECAY)) < 1:
        return found
    middle, faster = replace(run, step=math.ceil(run.length / 2)), 1.0
    while (
        recipe.round_steps(replace(middle, exchange_steps=run.exchange_steps / faster))
        > wanted_steps
    ):
        faster *= 1.1
    return replace(found, faster=faster)
