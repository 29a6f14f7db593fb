"""Predicts what `atoll.Auto` will choose on a network, by its own rules."""

from __future__ import annotations

from dataclasses import dataclass, replace

from atoll.control.progress.settings import Settings
from atoll.methods.auto import forecast, recipe
from atoll.methods.planning.job import Job, MethodChoice
from atoll.methods.planning.node import Fit, Node, Step, auto_choice, fit
from atoll.methods.planning.shape import Shape
from atoll.methods.planning.traffic import Wires


@dataclass(frozen=True, slots=True, kw_only=True)
class AutoPrediction:
    """`settings` are those in the middle of the run, and `sent_bytes` an island's in all of it."""

    settings: Settings
    fragments: int
    rounds: int
    compute_utilization: float
    hours: float
    sent_bytes: float


def predict_auto(job: Job, wires: Wires, bus_s: float = 0.0) -> AutoPrediction:
    """Predicts the whole run. Slow islands take fewer steps, and the others make up for them.
    `bus_s` is that of a `Fit`. It lengthens an exchange, and the steps beside it."""
    network = wires.network
    step_s = float(network.step_s.min())
    steps = job.steps / float((step_s / network.step_s).mean())
    fragments = recipe.fragments_for(job.params)
    for codec in (recipe.FINE, recipe.COARSE):
        choice = MethodChoice(method="diloco", every=1, codec=codec, plan="direct")
        traffic = wires.traffic(choice, job.params)
        cost = float(traffic.busy_s + fragments * traffic.latency_s + bus_s) / step_s
        run = recipe.Situation(
            islands=network.islands,
            step=0,
            total_steps=steps,
            exchange_steps=cost,
            largest=1 / fragments,
        )
        if recipe.affords_every_step(run):
            break
    stretches = [*forecast.stretches(run, {"codec": codec})]
    rounds = sum(count for _, count in stretches)
    working = max(forecast.working_s(stretches, fragments), rounds * bus_s) / step_s
    waiting = (forecast.waited_steps(stretches, cost, fragments) + working) / steps
    return AutoPrediction(
        settings=recipe.choose(replace(run, step=int(steps / 2)), {"codec": codec}),
        fragments=fragments,
        rounds=rounds,
        compute_utilization=1 / (1 + waiting),
        hours=steps * step_s * (1 + waiting) / 3600,
        sent_bytes=rounds * traffic.sent_bytes,
    )


def exchange_steps(job: Job, wires: Wires) -> float:
    """Returns the fastest island's steps during an exchange of the whole model in two bits."""
    choice = MethodChoice(method="diloco", every=1, codec=recipe.COARSE, plan="direct")
    return float(wires.traffic(choice, job.params).seconds / wires.network.step_s.min())


def auto_fit(shape: Shape, node: Node, step: Step) -> Fit:
    """Predicts the memory of an island that trains with `Auto`."""
    job = Job(params=shape.params, layers=shape.layers, outside_params=shape.outside_params)
    fragments = recipe.fragments_for(round(step.trained_share * shape.params))
    return fit(job, auto_choice(fragments), node, step)
