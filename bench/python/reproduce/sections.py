"""A task for fine-tuning: to tell a Debian package's section from its one-line description.

Debian's maintainers have written the descriptions and chosen the sections. Both come from this
machine's package lists, which `apt-get update` fetches.
"""

from __future__ import annotations

import hashlib
import io
import subprocess
from collections import Counter
from email.parser import HeaderParser
from pathlib import Path

import numpy as np
import torch
from studies import Scale
from torch.utils.data import TensorDataset

CLASSES, ROWS_OF_A_CLASS = 24, 1100


def prepare(scale: Scale, folder: Path) -> Path:
    """Returns a file of shuffled rows, each of `scale.length` tokens and a class."""
    from transformers import AutoTokenizer

    listing = subprocess.check_output(["apt-cache", "dumpavail"], text=True, errors="replace")
    entries = map(HeaderParser().parsestr, listing.strip().split("\n\n"))
    labelled = {one["Description"]: one["Section"] for one in entries if one["Description"]}
    names = [name for name, _ in Counter(sorted(labelled.values())).most_common(CLASSES)]
    if len(names) < CLASSES:
        raise SystemExit("this study needs Debian's package lists; run apt-get update")
    rows, taken = [], Counter()
    for text in sorted(labelled, key=lambda one: hashlib.sha256(one.encode()).digest()):
        taken[name := labelled[text]] += 1
        if name in names and taken[name] <= ROWS_OF_A_CLASS:
            rows.append((text, names.index(name)))
    texts, labels = zip(*rows, strict=True)
    padding = {"padding": "max_length", "truncation": True, "max_length": scale.length}
    tokens = AutoTokenizer.from_pretrained(scale.pretrained)(list(texts), **padding)["input_ids"]
    table = np.random.default_rng(0).permutation(np.column_stack([tokens, labels]))
    np.save(data := io.BytesIO(), table)
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"sections-{hashlib.sha256(data.getvalue()).hexdigest()[:12]}.npy"
    path.write_bytes(data.getvalue())
    return path


def load(
    path: Path, scale: Scale, *, site: int, sites: int, apart: float
) -> tuple[TensorDataset, list[torch.Tensor]]:
    """Returns the rows to train on, and the held-out inputs and targets.

    With `apart`, that part of each class lies at one site, and a site gets only its own rows.
    """
    held_out, rows = torch.from_numpy(np.load(path)).tensor_split([scale.held_out])
    if apart:
        is_apart = torch.rand(len(rows), generator=torch.Generator().manual_seed(0)) < apart
        rows = rows[torch.where(is_apart, rows[:, -1], torch.arange(len(rows))) % sites == site]

    def inputs_and_targets(part: torch.Tensor) -> list[torch.Tensor]:
        return [part[:, :-1], part[:, -1]] if scale.classifies else [part[:, :-2], part[:, 1:-1]]

    return TensorDataset(*inputs_and_targets(rows)), inputs_and_targets(held_out)


class Classifier(torch.nn.Module):
    """A pretrained encoder without dropout. It trains all but its embeddings, or a LoRA."""

    def __init__(self, scale: Scale) -> None:
        from transformers import AutoModelForSequenceClassification as Model

        super().__init__()
        self.model = Model.from_pretrained(scale.pretrained, num_labels=CLASSES)
        self.model.base_model.embeddings.requires_grad_(False)
        if scale.model == "lora":
            import peft

            config = peft.LoraConfig(
                task_type="SEQ_CLS", lora_alpha=16, target_modules="all-linear"
            )
            self.model = peft.get_peft_model(self.model, config).eval()

    def logits(self, x: torch.Tensor) -> torch.Tensor:
        return self.model(input_ids=x, attention_mask=x != 0).logits

    def forward(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(self.logits(x), y)

    @torch.no_grad()
    def accuracy(self, x: torch.Tensor, y: torch.Tensor) -> float:
        guesses = torch.cat([self.logits(part).argmax(1) for part in x.split(128)])
        return float((guesses == y).float().mean())
