"""Compares methods in real jobs: a coordinator and one process for each island, on this machine.

    study.py large --text /usr/src/linux-source-*.tar.xz    124 M parameters, for accelerators
    study.py inner                                          inner optimizers, on a processor
    study.py smoke                                          the large study's jobs, tiny

All recipes make one pass over the same tokens. Islands are assigned to the visible accelerators
round-robin. Finished jobs are skipped, so an interrupted command can simply be repeated.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import os
import sys
from dataclasses import asdict, replace
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[4] / one) for one in ("examples", "bench/python")]
os.environ.setdefault("OMP_NUM_THREADS", "1")
import island
import summary
import text
from coordinating import coordinating
from studies import RECIPES, STUDIES, Trial, trials_of


def result_of(trial: Trial, tokens: Path) -> summary.Result | None:
    """Returns the trial's result if it has run with these settings and tokens."""
    path = tokens.with_name(f"{trial.name}.json")
    result = json.loads(path.read_text()) if path.exists() else {}
    is_current = (result.get("trial"), result.get("tokens")) == (asdict(trial), tokens.name)
    return result if is_current else None


async def run(trial: Trial, tokens: Path, limiter: asyncio.Semaphore) -> None:
    """Runs one job. If an island fails, stops the others, as the result would be invalid."""
    if result_of(trial, tokens) is not None:
        return
    files = [tokens.with_name(name) for name in (f"common-{trial.seed}.pt", f"{trial.name}.json")]
    async with limiter, contextlib.AsyncExitStack() as stack:
        address, processes = "", []
        if trial.recipe != "common" and RECIPES[trial.recipe].method:
            address = (
                await stack.enter_async_context(coordinating("study", trial.islands))
            ).address
        for number in range(trial.islands):
            process = multiprocessing.Process(
                target=island.main, args=(trial, tokens, *files, address, number)
            )
            process.start()
            stack.callback(process.kill)
            processes.append(process)
        while None in (codes := [one.exitcode for one in processes]) and not any(codes):
            await asyncio.sleep(0.1)
    result = result_of(trial, tokens)
    outcome = (
        "FAILED" if result is None else f"{result['curve'][-1][1]:.4f}, {result['seconds']:.0f} s"
    )
    print(f"{trial.name}: {outcome}", flush=True)


async def run_all(trials: list[Trial], tokens: Path, jobs: int) -> None:
    limiter = asyncio.Semaphore(jobs)
    common = {
        replace(trial, recipe="common", islands=1, lr=trial.scale.common_lr) for trial in trials
    }
    await asyncio.gather(*(run(trial, tokens, limiter) for trial in common))
    if all(result_of(trial, tokens) for trial in common):
        await asyncio.gather(*(run(trial, tokens, limiter) for trial in trials))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("study", choices=STUDIES)
    parser.add_argument("--text", type=Path, nargs="+", default=[], help="folders or tar archives")
    parser.add_argument("--tokens-only", action="store_true", help="prepare the corpus and stop")
    parser.add_argument("--recipes", nargs="+", choices=RECIPES)
    parser.add_argument("--repeated", nargs="*", choices=RECIPES, help="recipes with three seeds")
    parser.add_argument("--islands", type=int, nargs="+", choices=(2, 4, 8, 16))
    parser.add_argument("--rates", type=float, nargs="+")
    parser.add_argument("--jobs", type=int, default=1, help="jobs at a time")
    parser.add_argument("--out", type=Path, help="default: build-study-NAME")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    overrides = {
        name: getattr(arguments, name) for name in ("recipes", "repeated", "islands", "rates")
    }
    study = replace(
        STUDIES[arguments.study], **{k: v for k, v in overrides.items() if v is not None}
    )
    advice = "pass --text /usr/src/linux-source-*.tar.xz (Debian's package linux-source), or more"
    if arguments.study == "large" and not arguments.text:
        raise SystemExit(f"the large study needs a corpus; {advice}")
    out, scale = arguments.out or Path(f"build-study-{arguments.study}"), study.scale
    out.mkdir(parents=True, exist_ok=True)
    multiprocessing.set_start_method("forkserver")
    multiprocessing.set_forkserver_preload(["atoll.session.session", "torch._dynamo"])
    tokens = text.prepare(arguments.text, scale, out)
    available = tokens.stat().st_size // 4
    needed = (scale.steps * scale.batch + scale.held_out) * scale.length + 1
    if available < needed:
        raise SystemExit(
            f"the text has {available:,} tokens, and the study needs {needed:,}; {advice}"
        )
    if arguments.tokens_only:
        return 0
    trials = trials_of(study)
    asyncio.run(run_all(trials, tokens, max(1, arguments.jobs)))
    results = [result for trial in trials if (result := result_of(trial, tokens))]
    if results:
        print(table := summary.table(results))
        (out / "results.md").write_text(f"{table}\n![Validation loss](loss.png)\n")
        summary.plot(results, out / "loss.png")
    return int(len(results) < len(trials))


if __name__ == "__main__":
    sys.exit(main())
