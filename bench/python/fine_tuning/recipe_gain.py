"""Fine-tunes a pretrained model with an unedited TRL script, alone and on islands.

    recipe_gain.py                                  # see bench/results/fine_tuning.md
    recipe_gain.py --recipes sft-lora --steps 100 --seeds 0 --jobs 4:0.4 3:10:kill

A job is ISLANDS:LINK, where an exchange takes LINK of the job's steps, and `:kill` sends one island
SIGKILL after a third of the run. Its *gain* is the fall of the held-out loss, over that of the same
script and seed alone. This program measures it on the saved models, without atoll.

Pythia-14M is cut to the task's most frequent tokens, and distilled to one layer. It learns to
write a Debian package's description from its section, and with DPO to prefer that to its shuffled
tokens. Debian's maintainers have written the texts, which come from apt's package lists. The
learning rates are those of TRL's examples. Finished runs are kept in --out, and are not repeated.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import json
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT / "tests" / "python"))

RATES = {"sft-lora": 2e-4, "sft-full": 2e-5, "dpo-lora": 5e-6, "dpo-full": 5e-7}
BATCH, HELD_OUT, SECTIONS, VOCABULARY, TOKENS, BETA = 16, 1000, 24, 1024, 10, 0.1
DISTILLING = 600
SCRIPT = Path(__file__).with_name("recipe_script.py")


def prepare(folder: Path) -> None:
    """Writes the cut model, and rows with a prompt, a chosen and a rejected completion."""
    import tokenizers
    import torch
    import transformers as hf

    texts = defaultdict(set)
    for entry in subprocess.check_output(["apt-cache", "dumpavail"], text=True).split("\n\n"):
        if len(fields := dict(re.findall(r"^(Section|Description): (.*)", entry, re.M))) == 2:
            texts[fields["Section"]].add(fields["Description"])
    if len(texts) < SECTIONS:
        raise SystemExit("this needs Debian's package lists; run apt-get update")
    draw, name = random.Random(0), "EleutherAI/pythia-14m"
    largest = sorted(texts, key=lambda one: (-len(texts[one]), one))[:SECTIONS]
    some = {one: draw.sample(sorted(texts[one]), min(900, len(texts[one]))) for one in largest}
    pairs = [(f"{one}:", f" {text}") for one in largest for text in some[one]]
    encode = hf.AutoTokenizer.from_pretrained(name).encode
    rows = [(encode(a), encode(b)) for a, b in draw.sample(pairs, len(pairs))]
    counts = Counter(token for prompt, text in rows for token in prompt + text)
    kept = [0, *(token for token, _ in counts.most_common(VOCABULARY - 1))]
    numbers = {token: at for at, token in enumerate(kept)}
    rows = [[[numbers[t] for t in part if t in numbers][:TOKENS] for part in row] for row in rows]
    rows, count = [row for row in rows if row[1]], 800 * BATCH + HELD_OUT
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"t{n}": n for n in range(len(kept))}))
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    hf.TokenizersBackend(tokenizer_object=core, eos_token="t0").save_pretrained(folder / "base")
    whole = hf.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    for table in (whole.get_input_embeddings(), whole.get_output_embeddings()):
        table.weight.data = table.weight.data[kept].clone()
    whole.config.vocab_size = VOCABULARY
    cut(whole, [a + b for a, b in rows[count:]]).save_pretrained(folder / "base")
    rows = rows[:count]

    def text(tokens: list[int]) -> str:
        return "".join(f"t{token} " for token in tokens)

    with (folder / "rows.jsonl").open("w") as file:
        for prompt, chosen in rows:
            rejected = random.Random(text(chosen)).sample(chosen, len(chosen))
            row = {"prompt": text(prompt), "chosen": text(chosen), "rejected": text(rejected)}
            print(json.dumps(row), file=file)


def cut(whole: Any, texts: list[list[int]]) -> Any:
    """Returns the model's first layer, trained to predict as all its layers do. Without
    that it would be worse than a guess. The texts' own tokens are never a target."""
    import torch

    torch.manual_seed(0)
    small, tokens = copy.deepcopy(whole), torch.tensor([one for text in texts for one in text])
    del small.gpt_neox.layers[1:]
    small.config.num_hidden_layers, rows = 1, tokens[: len(tokens) // 16 * 16].view(-1, 16)
    with torch.no_grad():
        wanted = torch.cat([whole(some).logits.softmax(-1) for some in rows.split(64)])
    inner = torch.optim.AdamW(small.parameters(), 1e-3, weight_decay=0)
    for step in range(DISTILLING):
        inner.param_groups[0]["lr"] = 1e-3 * min(step / 20, 1 - step / DISTILLING)
        some = torch.randint(len(rows), (16,))
        logits = small(rows[some], use_cache=False).logits
        torch.nn.functional.cross_entropy(
            logits.flatten(0, 1), wanted[some].flatten(0, 1)
        ).backward()
        inner.step()
        inner.zero_grad()
    return small


class Judge:
    """Measures the held-out loss of saved models."""

    def __init__(self, folder: Path) -> None:
        import transformers as hf

        self._base, encode = (
            folder / "base",
            hf.AutoTokenizer.from_pretrained(folder / "base").encode,
        )
        rows = [*map(json.loads, (folder / "rows.jsonl").read_text().splitlines()[-HELD_OUT:])]
        self._rows = {
            name: [(encode(row["prompt"]), [*encode(row[name]), 0]) for row in rows]
            for name in ("chosen", "rejected")
        }
        base = hf.AutoModelForCausalLM.from_pretrained(self._base)
        self._before = {name: self._log_probabilities(base, name) for name in self._rows}
        self.base_loss = {task: self._loss_of(base, task) for task in ("sft", "dpo")}

    def loss(self, saved: Path, task: str) -> float:
        import peft
        import transformers as hf

        is_adapter = (saved / "adapter_config.json").exists()
        model = hf.AutoModelForCausalLM.from_pretrained(self._base if is_adapter else saved)
        return self._loss_of(
            peft.PeftModel.from_pretrained(model, saved) if is_adapter else model, task
        )

    def _loss_of(self, model: Any, task: str) -> float:
        import torch

        if task == "sft":
            tokens = sum(len(text) for _, text in self._rows["chosen"])
            return -float(self._log_probabilities(model, "chosen").sum()) / tokens
        chosen, rejected = (self._log_probabilities(model, n) - self._before[n] for n in self._rows)
        return -float(torch.nn.functional.logsigmoid(BETA * (chosen - rejected)).mean())

    def _log_probabilities(self, model: Any, name: str) -> Any:
        import torch

        rows, pad = self._rows[name], torch.nn.utils.rnn.pad_sequence
        ids = pad([torch.tensor(a + b) for a, b in rows], batch_first=True)
        labels = pad([torch.tensor([-100] * len(a) + b) for a, b in rows], True, -100)
        with torch.no_grad():
            logits = model.eval()(ids).logits[:, :-1].transpose(1, 2)
        return (
            -torch.nn.functional.cross_entropy(logits, labels[:, 1:], reduction="none")
            .double()
            .sum(1)
        )


def measure(judge: Judge, folder: Path, run: dict[str, Any], options: str) -> dict[str, Any]:
    """Trains, and returns the run with its loss."""
    import forked

    imported = ("torch._dynamo", "atoll.session.opening", "atoll.methods.auto.method", "peft")
    imported += (
        "trl.trainer.sft_trainer",
        "trl.trainer.dpo_trainer",
        "atoll.trainers.huggingface.callback",
    )
    imported += ("transformers.models.gpt_neox.modeling_gpt_neox", "torchao", "deepspeed")
    islands, link, *kill = [*run["job"].split(":"), ""] if run["job"] != "alone" else ("", "", "")
    task, began_s = run["recipe"].partition("-")[0], time.monotonic()
    words = [
        SCRIPT,
        folder,
        run["recipe"],
        RATES[run["recipe"]],
        run["steps"],
        run["seed"],
        kill[0],
    ]
    if islands:
        options = f"exchange_steps={link},fragments=1" + f",{options}" * bool(options)
        job = ["-m", "atoll_launcher", "run", "--standalone", "--plain", "--threads=1"]
        words = [*job, f"--islands={islands}", f"--method-options={options}", *words]
    with tempfile.TemporaryDirectory() as own:
        done = forked.run([*map(str, words)], imported=imported, timeout=3600, cwd=own)
        if done.returncode:
            raise SystemExit(f"{run} has ended with {done.returncode}:\n{done.stdout}{done.stderr}")
        saved = Path(own, "island-0" if islands else "alone")
        state = json.loads((saved / "trainer_state.json").read_text())
        loss = judge.loss(saved, task)
    curve = [[one["step"], round(one["loss"], 4)] for one in state["log_history"] if "loss" in one]
    figures = {"before": judge.base_loss[task], "loss": loss, "steps_taken": state["global_step"]}
    return run | figures | {"curve": curve, "seconds": round(time.monotonic() - began_s)}


def key_of(run: dict[str, Any]) -> tuple[Any, ...]:
    return run["recipe"], run["steps"], run["job"], run["seed"]


def gain_of(runs: dict[tuple[Any, ...], dict[str, Any]], key: tuple[Any, ...]) -> float:
    run, alone = runs[key], runs[(*key[:2], "alone", key[3])]
    return float((run["before"] - run["loss"]) / (run["before"] - alone["loss"]))


def draw(runs: list[dict[str, Any]], path: Path) -> None:
    """Draws the runs of one recipe and length. A job's line is the mean of its seeds."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 2.8), layout="tight")
    axes = figure.subplots()
    for at, job in enumerate(dict.fromkeys(run["job"] for run in runs)):
        own = [run for run in runs if run["job"] == job]
        sites, color = (1, "0.45") if job == "alone" else (int(job.split(":")[0]), f"C{at - 1}")
        samples = [step * BATCH / sites for step, _ in own[0]["curve"]]
        points = zip(*(run["curve"] for run in own), strict=True)
        losses = [statistics.fmean(loss for _, loss in point) for point in points]
        label = "the recipe alone" if sites == 1 else f"{sites} sites"
        label += f": held-out loss {statistics.fmean(run['loss'] for run in own):.2f}"
        axes.plot(
            samples, losses, color=color, linewidth=2, label=label, markevery=[-1], marker="o"
        )
    axes.set(xlabel="samples that each site has computed", ylabel="training loss", xlim=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    with rc_context({"svg.hashsalt": path.name}):  # The same runs then give the same file.
        figure.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--recipes", nargs="+", choices=RATES, default=[*RATES])
    parser.add_argument("--steps", nargs="+", type=int, default=[100, 800])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--jobs", nargs="*", default=["4:0.4", "4:10"])
    parser.add_argument("--options", default="", help="further --method-options; use another --out")
    parser.add_argument("--folder", type=Path, default=ROOT / "build-recipes")
    parser.add_argument("--out", type=Path, default=ROOT / "build-recipes" / "runs.jsonl")
    parser.add_argument("--picture", type=Path, help="draws the first of the recipes and steps")
    args = parser.parse_args()
    if not (args.folder / "rows.jsonl").exists():
        prepare(args.folder)
    args.out.touch()
    runs = {key_of(one): one for one in map(json.loads, args.out.read_text().splitlines())}
    judge, jobs = Judge(args.folder), ["alone", *args.jobs]
    for seed, steps, recipe, job in itertools.product(args.seeds, args.steps, args.recipes, jobs):
        run = {"recipe": recipe, "steps": steps, "job": job, "seed": seed}
        if (key := key_of(run)) not in runs:
            runs[key] = run = measure(judge, args.folder.resolve(), run, args.options)
            with args.out.open("a") as file:
                print(json.dumps(run), file=file)
            print(*key, f"gain {gain_of(runs, key):.3f} in {run['seconds']} s", flush=True)
    if args.picture:
        drawn = itertools.product(args.recipes[:1], args.steps[:1], jobs, args.seeds)
        draw([runs[key] for key in drawn], args.picture)
    print("| recipe | steps | job | loss before, alone, in the job | gain by seed | mean |")
    print("|---|---|---|---|---|---|")
    for cell in itertools.product(args.recipes, args.steps, args.jobs):
        gains = [gain_of(runs, (*cell, seed)) for seed in args.seeds]
        of_job, alone = (
            statistics.fmean(runs[(*cell[:2], job, seed)]["loss"] for seed in args.seeds)
            for job in (cell[2], "alone")
        )
        losses = f"{runs[(*cell, args.seeds[0])]['before']:.4f}, {alone:.4f}, {of_job:.4f}"
        each = ", ".join(f"{one:.3f}" for one in gains)
        print("", *cell, losses, each, f"{statistics.fmean(gains):.3f}", "", sep=" | ")


if __name__ == "__main__":
    main()
