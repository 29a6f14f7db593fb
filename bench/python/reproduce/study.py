"""Compares methods in real jobs: a coordinator and one process for each island, on this machine.

    study.py width-128       a rung of the ladder: also 64 to 768, kinds, sections, sections-lora
    study.py lines           0.13 M parameters on slow lines, three minutes of one core a job
    study.py small           0.13 M parameters, every method, a minute a job on two cores
    study.py deeper          2 M parameters and 6 M tokens, half an hour of one core a job
    study.py medium          28 M parameters and 98 M tokens, for an accelerator
    study.py large           101 M parameters and 203 M tokens
    study.py full, lora      fine-tuning distilgpt2, which they download
    study.py smoke           two tiny jobs

Islands take the visible accelerators in turn. Jobs that have a result in --out are skipped, so an
interrupted command can be repeated. With --out docs/results it updates docs/results.md.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import os
import signal
import sys
import tempfile
import time
from dataclasses import asdict, replace
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path += [str(ROOT / one) for one in ("examples", "bench/python")]
os.environ.setdefault("OMP_NUM_THREADS", "1")
# ruff: noqa: E402
import kinds
import ladder
import sections
import summary
import text
import trial as island
from coordinating import coordinating
from studies import ARMS, STUDIES, Scale, Trial, trials_of


async def train(trial: Trial, tokens: Path, *, compiles: bool) -> summary.Result | None:
    """Runs one job. If an island fails unasked, there is no result."""
    async with coordinating("study", trial.arm.islands) as coordinator:
        with tempfile.NamedTemporaryFile() as file:

            def start(number: int) -> multiprocessing.Process:
                arguments = (trial, tokens, Path(file.name), coordinator.address, number)
                process = multiprocessing.Process(
                    target=island.main, args=arguments, kwargs={"compiles": compiles}
                )
                process.start()
                return process

            processes, kills = [*map(start, range(trial.arm.islands))], 0
            try:
                while processes[0].exitcode != 0:
                    for number, code in enumerate([one.exitcode for one in processes]):
                        if (trial.arm.churn or trial.arm.kills) and code == -signal.SIGKILL:
                            processes[number], kills = start(number), kills + 1
                        elif code:
                            return None
                    await asyncio.sleep(0.1)
            finally:
                for process in processes:
                    process.kill()
            return json.load(file) | {"kills": kills}


async def run_all(
    trials: list[Trial], tokens: Path, results: Path, *, jobs: int, compiles: bool
) -> bool:
    """Appends the missing results to their file. Returns whether all trials have one."""
    limiter = asyncio.Semaphore(jobs)
    known = [one["trial"] for one in summary.read(results) if one["tokens"] == tokens.name]

    async def run(trial: Trial) -> bool:
        async with limiter:
            began_s = time.monotonic()
            result = await train(trial, tokens, compiles=compiles)
        outcome = "FAILED" if result is None else f"{summary.loss_of(result):.4f}"
        print(f"{trial.name}: {outcome} after {time.monotonic() - began_s:.0f} s", flush=True)
        if result is not None:
            with results.open("a") as file:
                file.write(json.dumps(result) + "\n")
        return result is not None

    return all(await asyncio.gather(*(run(one) for one in trials if asdict(one) not in known)))


def time_steps(scale: Scale, path: Path) -> None:
    """Stores a step's seconds by the number of islands. In a job the islands share the device."""
    with multiprocessing.Pool(1, maxtasksperchild=1) as pool:
        seconds = {islands: pool.apply(island.time_step, (scale, islands)) for islands in (1, 4)}
    path.write_text(json.dumps(seconds) + "\n")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("study", choices=STUDIES, nargs="?", default="small")
    parser.add_argument("--text", type=Path, nargs="+", default=[], help="folders of source code")
    parser.add_argument("--arms", nargs="*", choices=ARMS)
    parser.add_argument("--rates", type=float, nargs="+")
    parser.add_argument("--seeds", type=int, nargs="+")
    parser.add_argument("--jobs", type=int, default=1, help="jobs at a time")
    parser.add_argument("--compile", action="store_true", help="saves a third of a CPU's time")
    parser.add_argument("--out", type=Path, default=ROOT / "build-study", help="for the results")
    parser.add_argument("--cache", type=Path, default=ROOT / "build-study", help="for the tokens")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    given = {name: getattr(arguments, name) for name in ("arms", "rates", "seeds")}
    study = replace(STUDIES[arguments.study], **{k: v for k, v in given.items() if v is not None})
    arguments.out.mkdir(parents=True, exist_ok=True)
    multiprocessing.set_start_method("forkserver")
    modules = ["atoll.session.session", "torch._dynamo", "torch.distributed.fsdp"]
    modules += ["transformers.modeling_utils"] * bool(study.scale.pretrained)
    multiprocessing.set_forkserver_preload(modules)
    path, is_complete = arguments.out / f"{arguments.study}.jsonl", True
    if trials := trials_of(study):
        if study.scale.classifies:
            tokens = sections.prepare(study.scale, arguments.cache)
        elif study.scale.has_kinds:
            tokens = kinds.prepare(study.scale, arguments.cache)
        else:
            tokens = text.prepare(arguments.text, study.scale, arguments.cache)
        how = {"jobs": max(1, arguments.jobs), "compiles": arguments.compile}
        is_complete = asyncio.run(run_all(trials, tokens, path, **how))
    timed = path.with_suffix(".steps.json")
    if any(one.arm.longer > 1 for one in trials) and not timed.exists():
        time_steps(study.scale, timed)
    if study.is_rung:
        print(table := ladder.table(arguments.out))
        summary.put_into(arguments.out.with_suffix(".md"), "ladder", table)
    elif results := summary.read(path):
        table = summary.table(results) + summary.on_lines(results)
        if timed.exists():
            table += summary.times(results, json.loads(timed.read_text()))
        print(table)
        summary.put_into(arguments.out.with_suffix(".md"), arguments.study, table)
        if not study.scale.pretrained and "auto" in {one["trial"]["label"] for one in results}:
            summary.plot(results, path.with_suffix(".png"))
    return int(not is_complete)


if __name__ == "__main__":
    sys.exit(main())
