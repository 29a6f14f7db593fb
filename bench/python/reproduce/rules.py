"""The methods as rules that run after each inner step, using the runtime's own arithmetic.

Each rule also counts the payload bytes that one island would send (`atoll.methods.traffic`).
"""

from __future__ import annotations

import kernels
import numpy as np
import torch
from islands import Islands
from kernels import nesterov
from settings import Run
from torch import Tensor

from atoll.methods import gossip, outer, schedule, sparse, traffic
from atoll.methods.outer import outer_gradient


class Rule:
    """Synchronous data parallelism, and the base class of the other rules."""

    averaged = True

    def __init__(self, islands: Islands, run: Run, seed: int) -> None:
        self.islands = islands
        self.members = islands.size.islands
        self.bytes = 0.0
        self.rounds = 0
        self.spread: list[dict[str, float]] = []
        self.random = np.random.default_rng([seed, 2])

    def after(self, step: int, progress: float) -> None:
        """Runs after inner step `step` (from 1). `progress` is the fraction of tokens used."""
        self.rounds += 1
        self.bytes += traffic.data_parallel_bytes(self.islands.numel, self.members)

    def models(self) -> Tensor:
        """Returns the models to evaluate, fp32 [K, numel]; their mean loss is the result."""
        return self.islands.gather()[:1]


def total_of(deltas: list[Tensor]) -> Tensor:
    """Returns the sum, added in member order."""
    total = torch.zeros_like(deltas[0])
    for delta in deltas:
        total = total + delta
    return total


class DiLoCo(Rule):
    """Blocking DiLoCo, optionally with dropped contributions or changing members."""

    averaged = False

    def __init__(self, islands: Islands, run: Run, seed: int) -> None:
        super().__init__(islands, run, seed)
        options = run.options
        self.every: int = options["sync_every"]
        self.lr: float = options["outer_lr"]
        self.mu: float = options["mu"]
        self.drop: float = options.get("drop", 0.0)
        self.dropped: str = options.get("dropped", "lost")
        self.churn: bool = options.get("churn", False)
        self.theta = islands.first.clone()
        self.momentum = torch.zeros_like(self.theta)
        self.anchors = [self.theta] * self.members

    def after(self, step: int, progress: float) -> None:
        if step % self.every:
            return
        local = self.islands.gather()
        active = self.islands.active
        present = [island for island in active if self.random.random() >= self.drop]
        if present:
            deltas = [outer_gradient(self.anchors[m], local[m]) for m in present]
            self.theta, self.momentum = nesterov(
                self.theta,
                self.momentum,
                total_of(deltas),
                members=len(present),
                lr=self.lr,
                mu=self.mu,
            )
        if self.churn:
            self.apply_churn(progress)
        for island in self.islands.active:
            # A late island keeps its parameters, and its work counts in the next round.
            if self.dropped == "lost" or island in present or island not in active:
                self.islands.scatter(island, self.theta)
                self.anchors[island] = self.theta
        self.rounds += 1
        self.bytes += traffic.diloco_bytes(4 * self.islands.numel, len(active))

    def apply_churn(self, progress: float) -> None:
        """Keeps only two islands active during the middle third of the tokens."""
        before = self.islands.active
        self.islands.active = [0, 1] if 1 / 3 <= progress < 2 / 3 else list(range(self.members))
        for island in self.islands.active:
            if island not in before:
                self.islands.reset_optimizer(island)

    def models(self) -> Tensor:
        return self.theta[None]


class Eager(DiLoCo):
    """Combines an island's fresh outer gradient with the others' from the previous round."""

    def __init__(self, islands: Islands, run: Run, seed: int) -> None:
        super().__init__(islands, run, seed)
        self.states = [(self.theta, self.momentum)] * self.members
        self.before: list[Tensor] = []

    def after(self, step: int, progress: float) -> None:
        if step % self.every:
            return
        local = self.islands.gather()
        share = 1 / self.members
        deltas = [outer_gradient(self.states[m][0], local[m]) for m in range(self.members)]
        arrived = self.before or deltas  # the first round blocks
        mean = total_of(arrived) * share
        for m in range(self.members):
            gradient = outer.eager_update(mean, deltas[m], arrived[m], share=share)
            self.states[m] = nesterov(*self.states[m], gradient, members=1, lr=self.lr, mu=self.mu)
            self.islands.scatter(m, self.states[m][0])
        self.before = deltas
        self.rounds += 1
        self.bytes += traffic.diloco_bytes(4 * self.islands.numel, self.members)

    def models(self) -> Tensor:
        return torch.stack([theta for theta, _ in self.states])


class Delayed(DiLoCo):
    """The whole outer gradient is a round old."""

    previous_mean: Tensor | None = None

    def after(self, step: int, progress: float) -> None:
        if step % self.every:
            return
        deltas = [outer_gradient(self.theta, parameters) for parameters in self.islands.gather()]
        self.theta, self.momentum = outer.delayed_update(
            self.theta, self.momentum, self.previous_mean, lr=self.lr, mu=self.mu
        )
        self.previous_mean = total_of(deltas) / self.members
        for island in range(self.members):
            self.islands.scatter(island, self.theta)
        self.rounds += 1
        self.bytes += traffic.diloco_bytes(4 * self.islands.numel, self.members)


class Streaming(Rule):
    averaged = False

    def __init__(self, islands: Islands, run: Run, seed: int) -> None:
        super().__init__(islands, run, seed)
        options = run.options
        self.every, self.overlap = options["sync_every"], options["overlap"]
        self.lr, self.mu, self.alpha, self.codec = (
            options["outer_lr"],
            options["mu"],
            options["alpha"],
            options["codec"],
        )
        self.exchange: str = options["exchange"]
        slices = islands.slices()
        indices = torch.arange(islands.numel)
        self.parts = [
            torch.cat([indices[slices[name]] for name in part])
            for part in schedule.fragments(islands.names, options["fragments"])
        ]
        schedule.check_schedule(len(self.parts), period=self.every, delay_steps=self.overlap)
        self.offsets = schedule.offsets(len(self.parts), self.every)
        self.theta = islands.first.clone()
        self.momentum = torch.zeros_like(self.theta)
        self.in_flight: dict[int, Tensor] = {}

    def after(self, step: int, progress: float) -> None:
        starting, applied = schedule.due(
            step, self.offsets, period=self.every, delay_steps=self.overlap
        )
        if not starting and not applied:
            return
        local = self.islands.gather()
        for p in starting:
            part = self.parts[p]
            deltas = [outer_gradient(self.theta[part], parameters[part]) for parameters in local]
            encoded = kernels.encoded_bytes(self.codec, len(part))
            if self.exchange == "gather":  # as in the paper: quantize once, add in fp32
                sent = [kernels.round_trip(self.codec, delta) for delta in deltas]
                self.in_flight[p] = total_of(sent) / self.members
                self.bytes += traffic.all_gather_bytes(encoded, self.members)
            else:  # an all-reduce: the mean is quantized again on its way back
                self.in_flight[p] = kernels.direct_all_reduce(self.codec, deltas)
                self.bytes += traffic.all_reduce_bytes(encoded, self.members)
        for p in applied:
            part = self.parts[p]
            new, self.momentum[part] = nesterov(
                self.theta[part],
                self.momentum[part],
                self.in_flight.pop(p),
                members=1,
                lr=self.lr,
                mu=self.mu,
            )
            self.theta[part] = new
            for parameters in local:
                parameters[part] = schedule.mixed(parameters[part], new, alpha=self.alpha)
            self.rounds += 1
        if applied:
            for island, parameters in enumerate(local):
                self.islands.scatter(island, parameters)

    def models(self) -> Tensor:
        return self.theta[None]


class NoLoCo(Rule):
    averaged = False

    def __init__(self, islands: Islands, run: Run, seed: int) -> None:
        super().__init__(islands, run, seed)
        options = run.options
        self.every = options["sync_every"]
        self.alpha, self.beta, self.gamma = options["alpha"], options["beta"], options["gamma"]
        gossip.check_stable(self.alpha, self.gamma)
        self.seed = seed
        self.phi = torch.stack([islands.first] * self.members)
        self.delta = torch.zeros_like(self.phi)

    def after(self, step: int, progress: float) -> None:
        if step % self.every:
            return
        fast = self.islands.gather()
        phi, delta = self.phi.clone(), self.delta.clone()
        for group in gossip.groups(self.members, seed=self.seed, epoch=1, round_=self.rounds):
            ranks = list(group)
            dbar = (fast[ranks] - self.phi[ranks]).mean(dim=0)
            pbar = self.phi[ranks].mean(dim=0)
            for m in ranks:
                phi[m], delta[m] = gossip.noloco_step(
                    self.phi[m],
                    self.delta[m],
                    dbar,
                    pbar,
                    alpha=self.alpha,
                    beta=self.beta,
                    gamma=self.gamma,
                )
        self.phi, self.delta = phi, delta
        for island in range(self.members):
            self.islands.scatter(island, phi[island])
        self.rounds += 1
        self.bytes += traffic.noloco_bytes(self.islands.numel)
        deviation = phi - phi.mean(dim=0)
        self.spread.append({"progress": progress, "rms": float(deviation.square().mean().sqrt())})

    def models(self) -> Tensor:
        return self.phi


class SparseLoCo(Rule):
    averaged = False

    def __init__(self, islands: Islands, run: Run, seed: int) -> None:
        super().__init__(islands, run, seed)
        options = run.options
        self.every, self.beta, self.alpha = options["sync_every"], options["beta"], options["alpha"]
        self.median_norm = options.get("median_norm", False)
        self.layout = sparse.SparseLayout(islands.shapes, k=options["k"])
        self.theta = islands.first.clone()
        self.residuals = [torch.zeros_like(self.theta)] * self.members

    def after(self, step: int, progress: float) -> None:
        if step % self.every:
            return
        decoded = []
        for m, parameters in enumerate(self.islands.gather()):
            delta = outer_gradient(self.theta, parameters)
            e = sparse.accumulated(self.residuals[m], delta, beta=self.beta)
            decoded.append(sparse.decode(sparse.encode(e, self.layout), self.layout))
            self.residuals[m] = sparse.residual(e, decoded[m])
        norms = [one.norm for one in decoded]
        factors = sparse.median_norm_factors(norms) if self.median_norm else None
        total = sparse.decoded_sum(decoded, self.islands.numel, factors=factors)
        self.theta = sparse.sparseloco_step(
            self.theta, total, alpha=self.alpha, members=self.members
        )
        for island in range(self.members):
            self.islands.scatter(island, self.theta)
        self.rounds += 1
        self.bytes += traffic.sparseloco_bytes(self.layout.payload_bytes, self.members)

    def models(self) -> Tensor:
        return self.theta[None]


def rule_of(islands: Islands, run: Run, seed: int) -> Rule:
    kinds: dict[str, type[Rule]] = {
        "dp": Rule,
        "lgreco": Rule,
        "diloco": {"eager": Eager, "delayed": Delayed}.get(run.options.get("overlap", ""), DiLoCo),
        "streaming": Streaming,
        "noloco": NoLoCo,
        "sparseloco": SparseLoCo,
    }
    return kinds[run.method](islands, run, seed)
