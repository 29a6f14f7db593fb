"""Compares a job's saved model with that of its recipe alone, on held-out rows and without atoll.

The *improvement* is the fall of the loss in the job, over that of the recipe alone. The *distance*
is the KL divergence of the job's predictions from those of the recipe alone. Its unit is that of a
second run alone, with the rows in another order.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import peft
import torch
import transformers as hf
from torch.nn import functional

_BETA, _AT_ONCE = 0.1, 50


class Judge:
    """Measures saved models, or adapters, that began as `base`."""

    def __init__(self, base: Path | str, rows: list[dict[str, str]]) -> None:
        tokenizer, self._base = hf.AutoTokenizer.from_pretrained(base), base
        encode, end = tokenizer.encode, tokenizer.eos_token_id
        self._rows = {
            side: [(encode(row["prompt"]), [*encode(row[side]), end]) for row in rows]
            for side in ("chosen", "rejected")
        }
        model = self._load(base)
        self._before = {side: self._log_probabilities(model, side) for side in self._rows}
        self.base_loss = {task: self._loss_of(model, task) for task in ("sft", "dpo")}

    def loss(self, saved: Path, task: str) -> float:
        return self._loss_of(self._load(saved), task)

    def divergence(self, saved: Path, alone: Path) -> float:
        """Returns the mean KL divergence at the tokens of the chosen completions."""
        predicted = (self._predictions(self._load(folder), "chosen") for folder in (saved, alone))
        total = sum(
            functional.kl_div(own[labels >= 0], other[labels >= 0], None, None, "sum", True).item()
            for (own, labels), (other, _) in zip(*predicted, strict=True)
        )
        return total / self._tokens

    @property
    def _tokens(self) -> int:
        return sum(len(text) for _, text in self._rows["chosen"])

    def _load(self, saved: Path | str) -> Any:
        is_adapter = Path(saved, "adapter_config.json").exists()
        whole = self._base if is_adapter else saved
        model = hf.AutoModelForCausalLM.from_pretrained(whole, dtype=torch.float32)
        return (peft.PeftModel.from_pretrained(model, saved) if is_adapter else model).eval()

    def _loss_of(self, model: Any, task: str) -> float:
        if task == "sft":
            return -float(self._log_probabilities(model, "chosen").sum()) / self._tokens
        chosen, rejected = (
            self._log_probabilities(model, side) - self._before[side] for side in self._rows
        )
        return -float(functional.logsigmoid(_BETA * (chosen - rejected)).mean())

    def _log_probabilities(self, model: Any, side: str) -> torch.Tensor:
        losses = [
            functional.nll_loss(predicted.transpose(1, 2), labels, reduction="none").sum(1)
            for predicted, labels in self._predictions(model, side)
        ]
        return -torch.cat(losses)

    def _predictions(self, model: Any, side: str) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yields logarithms of the next token's probabilities, and the tokens or -100."""
        pad = torch.nn.utils.rnn.pad_sequence
        for first in range(0, len(self._rows[side]), _AT_ONCE):
            rows = self._rows[side][first : first + _AT_ONCE]
            ids = pad([torch.tensor(prompt + text) for prompt, text in rows], True)
            labels = pad([torch.tensor([-100] * len(a) + b) for a, b in rows], True, -100)
            with torch.no_grad():
                logits = model(ids, use_cache=False).logits[:, :-1]
            yield logits.double().log_softmax(-1), labels[:, 1:]
