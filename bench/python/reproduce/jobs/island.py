"""The process that trains one island of a trial. Island 0 writes the result."""

from __future__ import annotations

import json
import math
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import gpt
import torch
from aro import ARO
from studies import RECIPES, Trial
from torch.utils.data import DataLoader, Subset

import atoll
from atoll.data import ledger

EVALUATIONS = 8


class Learner:
    """Holds a model, its optimizer and its data."""

    def __init__(self, trial: Trial, tokens: Path, start: Path, number: int) -> None:
        scale = self.scale = trial.scale
        self.trial, self.steps = trial, 0
        self.recipe = RECIPES.get(trial.recipe, RECIPES["data-parallel"])
        self.device = torch.device("cpu")
        if torch.cuda.is_available():
            self.device = torch.device("cuda", number % torch.cuda.device_count())
            torch.cuda.set_device(self.device)
        torch.manual_seed(trial.seed)
        shape = {name: getattr(scale, name) for name in ("vocabulary", "layers", "heads", "width")}
        self.model = gpt.GPT(gpt.Config(block=scale.length, **shape)).to(self.device)
        self.first, last = 0, scale.common_steps
        if trial.recipe != "common":
            self.first, last = scale.common_steps, scale.steps
            self.model.load_state_dict(torch.load(start, map_location=self.device))
        self.inner = self._optimizer()
        data = atoll.TokenFiles(tokens, scale.length, targets=True, dtype="uint32")
        used = scale.steps * scale.batch
        order = torch.randperm(used, generator=torch.Generator().manual_seed(trial.seed)).tolist()
        self.data = Subset(data, order[self.first * scale.batch : last * scale.batch])
        stride = (len(data) - used) // scale.held_out
        self._held_out = Subset(data, range(used, len(data), stride)[: scale.held_out])
        self.curve: list[tuple[int, float]] = []

    def step(self, x: torch.Tensor, y: torch.Tensor, done: int) -> None:
        """Takes a step at the learning rate scheduled for `done` samples over all islands."""
        scale = self.scale
        self.steps += 1
        progress = min(1.0, (self.first + done / scale.batch) / scale.steps)
        share = min(1.0, self.steps / scale.warm_up) * (0.55 + 0.45 * math.cos(math.pi * progress))
        for group in self.inner.param_groups:
            group["lr"] = self.trial.lr * share
        for inputs, targets in zip(
            x.split(scale.micro_batch), y.split(scale.micro_batch), strict=True
        ):
            (self._loss(inputs, targets) * len(inputs) / len(x)).backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.inner.step()
        self.inner.zero_grad()

    def is_evaluation_due(self, done: int) -> bool:
        return len(self.curve) < done * EVALUATIONS // len(self.data) < EVALUATIONS

    @torch.no_grad()
    def evaluate(self, done: int) -> None:
        batches = DataLoader(self._held_out, batch_size=self.scale.micro_batch)
        loss = sum(float(self._loss(x, y)) * len(x) for x, y in batches) / len(self._held_out)
        self.curve.append(((self.first * self.scale.batch + done) * self.scale.length, loss))

    def _loss(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        with torch.autocast(self.device.type, torch.bfloat16, enabled=self.device.type == "cuda"):
            return self.model.loss(x.to(self.device), y.to(self.device))

    def _optimizer(self) -> torch.optim.Optimizer:
        if self.recipe.inner == "muon":
            return atoll.MuonAdamW(self.model)
        if self.recipe.inner == "aro":
            return ARO(self.model.parameters())
        return torch.optim.AdamW(self.model.parameters(), betas=(0.9, 0.95), weight_decay=0.1)


def train_alone(learner: Learner) -> dict[str, Any]:
    done = 0
    for x, y in DataLoader(learner.data, batch_size=learner.scale.batch):
        learner.step(x, y, done)
        done += len(x)
        if learner.is_evaluation_due(done):
            learner.evaluate(done)
    learner.evaluate(done)
    return {"samples": [done], "sent_bytes": None}


def train_in_job(learner: Learner, address: str, number: int) -> dict[str, Any]:
    trial, scale, recipe = learner.trial, learner.scale, learner.recipe
    settings = {"coordinator": address, "job": "study", "island": f"island-{number}"}
    with atoll.join({**settings, "metrics_port": -1, "probe": False}) as session:
        options = {"sync_every": scale.sync_every, **recipe.options}
        outer = getattr(atoll, recipe.method)(session, learner.model, learner.inner, **options)
        samples = committed = since = 0
        for x, y in session.batches(
            learner.data, batch_size=scale.batch // trial.islands, epochs=1
        ):
            if (latest := _committed(outer.ledger, len(learner.data))) != committed:
                committed, since = latest, 0
                if number == 0 and learner.is_evaluation_due(committed):
                    with outer.shared_weights():
                        learner.evaluate(committed)
            start_s = time.monotonic()
            learner.step(x, y, committed + since)
            samples, since = samples + len(x), since + scale.batch
            if recipe.slowest < 1 and learner.device.type == "cuda":
                torch.cuda.synchronize()
            if number == trial.islands - 1:
                time.sleep((time.monotonic() - start_s) * (1 / recipe.slowest - 1))
            outer.step()
        sent = sum(session.engine.stats().payload_bytes.values())
        counts = session.all_gather(torch.tensor([samples])).result().flatten().tolist()
        if number == 0:
            with outer.shared_weights():
                learner.evaluate(len(learner.data))
    return {"samples": counts, "sent_bytes": sent}


def _committed(book: ledger.Ledger, samples: int) -> int:
    """Returns the number of samples that committed rounds have used."""
    shares = (*book.shares, *book.ahead, *book.late)
    return samples - ledger.count(book.pool) - sum(ledger.count(one.spans) for one in shares)


def main(trial: Trial, tokens: Path, start: Path, result: Path, address: str, number: int) -> None:
    learner, start_s = Learner(trial, tokens, start, number), time.monotonic()
    record = train_in_job(learner, address, number) if address else train_alone(learner)
    if trial.recipe == "common":
        torch.save(learner.model.state_dict(), start)
    if number == 0:
        is_cuda = learner.device.type == "cuda"
        record |= {
            "trial": asdict(trial),
            "tokens": tokens.name,
            "parameters": sum(one.numel() for one in learner.model.parameters()),
            "device": torch.cuda.get_device_name() if is_cuda else "CPU",
            "curve": learner.curve,
            "seconds": time.monotonic() - start_s,
            "cpu_seconds": time.process_time(),
        }
        result.with_suffix(".tmp").write_text(json.dumps(record) + "\n")
        result.with_suffix(".tmp").rename(result)
