"""The task of recipe_gain.py: a pretrained model learns to describe a Debian package.

It writes the description from the package's section, and with DPO it learns to prefer that to its
shuffled tokens. Debian's maintainers have written the texts, which come from apt's package lists.
The model is Pythia-14M with all its layers, and with the task's most frequent tokens.
"""

from __future__ import annotations

import json
import random
import re
import subprocess
from collections import Counter, defaultdict
from pathlib import Path

BATCH, HELD_OUT = 16, 1000
_MODEL, _SECTIONS, _VOCABULARY, _TOKENS, _MOST_STEPS = "EleutherAI/pythia-14m", 24, 1024, 10, 800


def descriptions() -> list[tuple[str, str]]:
    """Returns prompts with their completions, in a fixed random order."""
    texts = defaultdict(set)
    for entry in subprocess.check_output(["apt-cache", "dumpavail"], text=True).split("\n\n"):
        if len(fields := dict(re.findall(r"^(Section|Description): (.*)", entry, re.M))) == 2:
            texts[fields["Section"]].add(fields["Description"])
    if len(texts) < _SECTIONS:
        raise SystemExit("this needs Debian's package lists; run apt-get update")
    draw = random.Random(0)
    pairs = [
        (f"{section}:", f" {text}")
        for section in sorted(texts, key=lambda name: (-len(texts[name]), name))[:_SECTIONS]
        for text in draw.sample(sorted(texts[section]), min(900, len(texts[section])))
    ]
    return draw.sample(pairs, len(pairs))


def prepare(folder: Path) -> None:
    """Writes the model, and rows with a prompt, a chosen and a rejected completion."""
    import tokenizers
    import torch
    import transformers as hf

    encode = hf.AutoTokenizer.from_pretrained(_MODEL).encode
    rows = [(encode(prompt), encode(text)) for prompt, text in descriptions()]
    counts = Counter(token for prompt, text in rows for token in prompt + text)
    kept = [0, *(token for token, _ in counts.most_common(_VOCABULARY - 1))]
    numbers = {token: at for at, token in enumerate(kept)}
    rows = [[[numbers[t] for t in part if t in numbers][:_TOKENS] for part in row] for row in rows]
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"t{n}": n for n in range(len(kept))}))
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    hf.TokenizersBackend(tokenizer_object=core, eos_token="t0").save_pretrained(folder / "base")
    model = hf.AutoModelForCausalLM.from_pretrained(_MODEL, dtype=torch.float32)
    for table in (model.get_input_embeddings(), model.get_output_embeddings()):
        table.weight.data = table.weight.data[kept].clone()
    model.config.vocab_size = _VOCABULARY
    model.save_pretrained(folder / "base")

    def text(tokens: list[int]) -> str:
        return "".join(f"t{token} " for token in tokens)

    with (folder / "rows.jsonl").open("w") as file:
        for prompt, chosen in [row for row in rows if row[1]][: _MOST_STEPS * BATCH + HELD_OUT]:
            rejected = random.Random(text(chosen)).sample(chosen, len(chosen))
            row = {"prompt": text(prompt), "chosen": text(chosen), "rejected": text(rejected)}
            print(json.dumps(row), file=file)
