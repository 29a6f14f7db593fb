"""Compares methods in real jobs: a coordinator and one process for each island, on this machine.

    study.py factor          the token factor from 20 to 4,000 rounds, many hours of one core
    study.py larger          the token factor at 12.6 M parameters, for an accelerator
    study.py lines           0.13 M parameters on slow lines, three minutes of one core a job
    study.py small           0.13 M parameters, every method, a minute a job on two cores
    study.py deeper          2 M parameters and 6 M tokens, half an hour of one core a job
    study.py medium          28 M parameters and 98 M tokens, for an accelerator
    study.py large           101 M parameters and 203 M tokens
    study.py full, lora      fine-tuning distilgpt2, which they download
    study.py smoke           two tiny jobs

Islands take the visible accelerators in turn. Jobs that have a result in --out are skipped, so an
interrupted command can be repeated. With --out bench/results/studies it updates the tables of
bench/results/studies.md.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import multiprocessing
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import cache, partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path += [str(ROOT / one) for one in ("examples", "bench/python/harness")]
os.environ.setdefault("OMP_NUM_THREADS", "1")
# ruff: noqa: E402
import cells
import factor_tables
import kinds
import larger
import sections
import summary
import text
import trial as island
from backlog import work_off
from coordinating import coordinating
from studies import ARMS, STUDIES, Scale, Trial, trials_of

CELLS = (*cells.OPTIMIZERS, *cells.CELLS, *cells.UNSEEN)
SIDES = ("site", "islands")
PATIENCE_S = 3600
PATIENT = {
    f"ATOLL_{one}_S": str(PATIENCE_S) for one in ("SILENCE", "BUSY", "FORM_TIMEOUT", "OP_TIMEOUT")
}
"""With these, a job of `factor` outlasts other work that takes its processor."""
ATTEMPTS = 3
"""No setting extends the coordinator's pings, so a starved job can still lose an island."""


async def train(trial: Trial, tokens: Path, *, compiles: bool) -> summary.Result | None:
    """Runs one job. If an island fails unasked, there is no result."""
    async with coordinating("study", trial.arm.islands, PATIENCE_S) as coordinator:
        with tempfile.NamedTemporaryFile() as file:
            options = {"compiles": compiles, "has_begun": multiprocessing.Event()}

            def start(number: int) -> multiprocessing.Process:
                arguments = (trial, tokens, Path(file.name), coordinator.address, number)
                process = multiprocessing.Process(
                    target=island.main, args=arguments, kwargs=options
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


async def record(trial: Trial, tokens: Path, results: Path, *, compiles: bool) -> None:
    """Runs one job, and appends its result to the file."""
    began_s = time.monotonic()
    result = await train(trial, tokens, compiles=compiles)
    outcome = "FAILED" if result is None else f"{summary.loss_of(result):.4f}"
    took_s = time.monotonic() - began_s
    print(f"{trial.name}, {trial.scale.steps} steps: {outcome} after {took_s:.0f} s", flush=True)
    if result is not None:
        with results.open("a") as file:
            file.write(json.dumps(result | {"digest": digest_of(tokens)}) + "\n")


def digest_of(tokens: Path) -> str:
    """Identifies the data. A file's name says only how it was made, from whatever is installed."""
    with tokens.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()[:12]


def prepare(scale: Scale, arguments: argparse.Namespace) -> Path:
    """Returns the file of the scale's data, building it if needed."""
    if scale.classifies:
        return sections.prepare(scale, arguments.cache)
    if scale.has_kinds:
        return kinds.prepare(scale, arguments.cache)
    return text.prepare(arguments.text, scale, arguments.cache)


def time_steps(scale: Scale, path: Path) -> None:
    """Stores a step's seconds by the number of islands. In a job the islands share the device."""
    with multiprocessing.Pool(1, maxtasksperchild=1) as pool:
        seconds = {islands: pool.apply(island.time_step, (scale, islands)) for islands in (1, 4)}
    path.write_text(json.dumps(seconds) + "\n")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("study", choices=["factor", "larger", *STUDIES], nargs="?", default="small")
    parser.add_argument("--text", type=Path, nargs="+", default=[], help="folders of source code")
    parser.add_argument("--arms", nargs="*", choices=ARMS)
    parser.add_argument("--rates", type=float, nargs="+")
    parser.add_argument("--seeds", type=int, nargs="+")
    names = [one.name for one in CELLS]
    parser.add_argument("--cells", nargs="*", choices=names, metavar="CELL", help="of factor")
    parser.add_argument("--minutes", type=float, help="end then, and drop the running jobs")
    parser.add_argument("--jobs", type=int, default=1, help="jobs at a time")
    parser.add_argument("--compile", action="store_true", help="saves a third of a CPU's time")
    parser.add_argument("--out", type=Path, default=ROOT / "build-study", help="for the results")
    parser.add_argument("--cache", type=Path, default=ROOT / "build-study", help="for the tokens")
    arguments = parser.parse_args()
    own = ("arms", "rates", "seeds") if arguments.study in STUDIES else ()
    for name in ("arms", "rates", "seeds", "cells"):
        applies = name in own or (name, arguments.study) == ("cells", "factor")
        if getattr(arguments, name) is not None and not applies:
            parser.error(f"--{name} does not apply to the study {arguments.study}")
    if arguments.minutes is not None and not arguments.minutes > 0:
        parser.error(f"--minutes must be above 0, not {arguments.minutes:g}")
    arguments.jobs = max(1, arguments.jobs)
    arguments.limit_s = arguments.minutes and 60 * arguments.minutes
    return arguments


def preload(*, pretrained: bool) -> None:
    """Lets the islands start from a process that has imported the large modules."""
    multiprocessing.set_start_method("forkserver")
    modules = ["atoll.session.session", "torch._dynamo", "torch.distributed.fsdp"]
    modules.append("pytorch_optimizer")  # It is skipped if it is not installed.
    multiprocessing.set_forkserver_preload(modules + ["transformers.modeling_utils"] * pretrained)


def fill(
    arguments: argparse.Namespace, missing: Callable[[list[summary.Result]], list[Trial]]
) -> list[summary.Result]:
    """Runs the jobs that are `missing` from the study's two files, and returns all results."""
    alone, together = (arguments.out / f"{arguments.study}-{side}.jsonl" for side in SIDES)
    os.environ.update(PATIENT)
    preload(pretrained=False)

    def stored() -> list[summary.Result]:
        return [*summary.read_all(alone), *summary.read_all(together)]

    @cache
    def data_of(scale: Scale) -> Path:
        tokens = prepare(scale, arguments)
        alike = [one for one in stored() if one["trial"]["scale"] | {"steps": 0} == asdict(scale)]
        if others := {one["digest"] for one in alike} - {digest_of(tokens)}:
            raise SystemExit(
                f"{tokens} has the digest {digest_of(tokens)}, but the stored results have "
                f"{min(others)}; start anew with another --out"
            )
        return tokens

    async def run(trial: Trial) -> None:
        tokens = data_of(replace(trial.scale, steps=0))
        results = alone if trial.arm.islands == 1 else together
        await record(trial, tokens, results, compiles=arguments.compile)

    how = {"jobs": arguments.jobs, "attempts": ATTEMPTS, "limit_s": arguments.limit_s}
    asyncio.run(work_off(lambda: missing(stored()), run, **how))
    return stored()


def publish(arguments: argparse.Namespace, **tables: str) -> None:
    for name, table in tables.items():
        print(table)
        summary.put_into(arguments.out.resolve().with_suffix(".md"), name, table)


def measure_factor(arguments: argparse.Namespace) -> bool:
    """Runs what the chosen cells lack, and reports all cells. Returns whether nothing is left."""
    chosen = [one for one in CELLS if arguments.cells is None or one.name in arguments.cells]
    missing = partial(cells.missing, chosen)
    results = fill(arguments, missing)
    print(factor_tables.site_table(CELLS, results))
    eight = [one for one in CELLS if (one.islands, one.steps) == (8, 2400)]
    publish(
        arguments,
        factor=factor_tables.tables(cells.CELLS, results),
        unseen=factor_tables.tables(cells.UNSEEN, results),
        sooner=factor_tables.time_table(cells.CELLS, results),
        optimizers=factor_tables.rival_table(eight, results),
    )
    return not missing(results)


def measure_larger(arguments: argparse.Namespace) -> bool:
    """Runs what the study `larger` lacks, and reports it. Returns whether nothing is left."""
    results = fill(arguments, larger.missing)
    publish(arguments, larger=larger.table(results))
    return not larger.missing(results)


def compare(arguments: argparse.Namespace) -> bool:
    """Runs what one of `STUDIES` lacks, and reports it. Returns whether nothing is left."""
    given = {name: getattr(arguments, name) for name in ("arms", "rates", "seeds")}
    study = replace(STUDIES[arguments.study], **{k: v for k, v in given.items() if v is not None})
    preload(pretrained=bool(study.scale.pretrained))
    path, is_complete = arguments.out / f"{arguments.study}.jsonl", True
    if trials := trials_of(study):
        tokens = prepare(study.scale, arguments)

        def missing() -> list[Trial]:
            known = [one["trial"] for one in summary.read(path) if one["tokens"] == tokens.name]
            return [one for one in trials if asdict(one) not in known]

        run = partial(record, tokens=tokens, results=path, compiles=arguments.compile)
        how = {"jobs": arguments.jobs, "attempts": 1, "limit_s": arguments.limit_s}
        is_complete = asyncio.run(work_off(missing, run, **how))
    timed = path.with_suffix(".steps.json")
    if any(one.arm.longer > 1 for one in trials) and not timed.exists():
        time_steps(study.scale, timed)
    if results := summary.read(path):
        table = summary.table(results) + summary.on_lines(results)
        if timed.exists():
            table += summary.times(results, json.loads(timed.read_text()))
        publish(arguments, **{arguments.study: table})
        if not study.scale.pretrained and "auto" in {one["trial"]["label"] for one in results}:
            summary.plot(results, path.with_suffix(".png"))
    return is_complete


def main() -> int:
    arguments = parse_arguments()
    arguments.out.mkdir(parents=True, exist_ok=True)
    study = {"factor": measure_factor, "larger": measure_larger}.get(arguments.study, compare)
    return int(not study(arguments))


if __name__ == "__main__":
    sys.exit(main())
