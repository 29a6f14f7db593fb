"""Puts `atoll run` before an unedited `trl dpo` command, and kills one of its two sites.

    dpo_command.py                      # about ten minutes of one core

SmolLM2-135M-Instruct trains all its weights. It learns to prefer a Debian package's description to
its shuffled words. recipe_judge.py defines the improvement and the distance that this prints.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from recipe_judge import Judge
from recipe_task import descriptions

ROOT = Path(__file__).resolve().parents[3]
MODEL, BATCH, HELD_OUT, WORDS = "HuggingFaceTB/SmolLM2-135M-Instruct", 4, 64, 6
RECIPE = (
    f"trl dpo --model_name_or_path {MODEL} --learning_rate 1e-6 --lr_scheduler_type cosine "
    f"--warmup_steps 4 --num_train_epochs 1 --per_device_train_batch_size {BATCH} --use_cpu "
    "--bf16 false --dtype float32 --activation_checkpointing false --save_strategy no "
    "--report_to none"
)


def rows_of(count: int) -> list[dict[str, str]]:
    draw, rows = random.Random(0), []
    for prompt, text in descriptions()[:count]:
        words = [f" {word}" for word in text.split()[:WORDS]]
        rejected = "".join(draw.sample(words, len(words)))
        rows.append({"prompt": prompt, "chosen": "".join(words), "rejected": rejected})
    return rows


def start(folder: Path, rows: list[dict[str, str]], before: str = "") -> subprocess.Popen[bytes]:
    """Starts the recipe in a new folder, where it saves the model in `out`."""
    (folder / "rows").mkdir(parents=True)
    (folder / "rows" / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words = f"{before} {RECIPE} --dataset_name rows --output_dir out".split()
    with (folder / "log").open("w") as log:
        return subprocess.Popen(words, cwd=folder, stdout=log, stderr=subprocess.STDOUT)


def events_of(folder: Path, kind: str) -> list[dict[str, Any]]:
    path = folder / "events"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


def kill_a_site(job: subprocess.Popen[bytes], folder: Path, rounds: int) -> None:
    """Sends all processes of the second site SIGKILL after so many rounds."""
    while not any(event["round"] >= rounds for event in events_of(folder, "round")):
        if job.poll() is not None:
            raise SystemExit(f"the job has ended before the kill; see {folder / 'log'}")
        time.sleep(0.5)
    started = next(event for event in events_of(folder, "started") if event["island"] == "island-1")
    os.killpg(started["pid"], signal.SIGKILL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=36)
    parser.add_argument("--folder", type=Path, default=ROOT / "build-recipes" / "dpo")
    args = parser.parse_args()
    rows = rows_of(HELD_OUT + args.steps * BATCH)
    held_out, rows = rows[:HELD_OUT], rows[HELD_OUT:]
    runs = {
        "alone": (rows, ""),
        "reordered": (random.Random(1).sample(rows, len(rows)), ""),
        "job": (rows, "atoll run --standalone --islands 2 --events events"),
    }
    for name, (own, before) in runs.items():
        if (folder := args.folder / name).exists():  # Delete it to repeat the run.
            continue
        process = start(folder, own, before)
        if before:
            kill_a_site(process, folder, rounds=args.steps // 6)
        if process.wait():
            raise SystemExit(f"{name} has ended with {process.returncode}; see {folder / 'log'}")
    judge, saved = Judge(MODEL, held_out), {name: args.folder / name / "out" for name in runs}
    before, alone, job = (
        judge.base_loss["dpo"],
        *(judge.loss(saved[name], "dpo") for name in ("alone", "job")),
    )
    far, unit = (judge.divergence(saved[name], saved["alone"]) for name in ("job", "reordered"))
    print(f"the held-out loss: {before:.4f} before, {alone:.4f} alone, {job:.4f} in the job")
    print(f"improvement {(before - job) / (before - alone):.3f}, distance {far / unit:.2f}")


if __name__ == "__main__":
    main()
