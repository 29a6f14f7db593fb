"""Runs `Auto`'s policy through a job whose steps and exchanges take known times. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import count

from atoll.control.progress import state
from atoll.control.progress.report import RoundReport, Timing
from atoll.control.progress.settings import SLOW, Settings
from atoll.control.progress.work import Work
from atoll.methods.auto import recipe
from atoll.methods.auto.policy import AutoPolicy


def rehearse(
    policy: AutoPolicy,
    steps: int,
    steps_s: Sequence[float],
    exchange_s: Callable[[str], float],
    served: Callable[[int], int] = lambda round_: 0,
    goal: Callable[[int], int] | None = None,
    own_s: float = 0.0,
) -> Iterator[Settings]:
    """Yields each round's settings. `steps_s` is by island, `exchange_s` by codec, and the bytes
    `served` to joiners by round. `goal` returns the length that the loop has announced after so
    many steps. A step has one sample on each island. A round costs the first one `own_s`."""
    progress_state, last_s = state.ProgressState(plans=policy.first_plans), 0.0
    for round_ in count():
        if progress_state.done.steps >= steps:
            return
        yield (now := progress_state.plan_of(round_).changed)
        if round_ == 1 and now["delay_steps"] and policy.largest < 1:
            last_s = 0.0  # The last fragments have yet to arrive for the first time.
        timing = Timing("", 0.0, last_s, len(steps_s) ** -0.5, served_bytes=served(round_))
        taken = [
            now.get(SLOW, {}).get(f"island-{n}", now["sync_every"]) for n in range(len(steps_s))
        ]
        reports = [
            RoundReport(
                work=Work(taken[n], taken[n]),
                goal=Work(goal(progress_state.done.steps + now["sync_every"]) if goal else steps),
                timing=replace(timing, island=f"island-{n}", step_s=step_s, own_s=own_s * (n == 0)),
            )
            for n, step_s in enumerate(steps_s)
        ]
        progress_state, last_s = state.counted(progress_state, reports), exchange_s(now["codec"])
        chosen, memory = policy.choose(
            progress_state, reports, round_=round_ + 2, islands=len(steps_s)
        )
        rounds = range(round_ + 1, round_ + 3)
        progress_state = state.planned(
            replace(progress_state, memory=memory), rounds, chosen, default_steps=1
        )


def outer_gain(plan):
    return plan["outer_lr"] / (1 - plan["outer_momentum"])


def in_mid_run(cost, steps=2400, given=None, **facts):
    now = {"islands": 4, "largest": 1 / 16, "exchange_steps": cost, **facts}
    return recipe.choose(recipe.Situation(step=steps // 2, total_steps=steps, **now), given or {})
