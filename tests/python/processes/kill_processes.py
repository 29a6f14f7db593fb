"""Kills single processes of islands near an exchange: nobody may decide otherwise than the others.

    make kill-processes KILLS_ARGS="--how fsdp --kills 100"

Each kill is within 10 ms of the victim's exchange. After every round all processes of a shard group
must hold the same parameters, with DDP all processes of all islands; with NoLoCo all of one island.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

import forked
from launched import until

HERE = Path(__file__).parent
PATIENCE_S = 300.0
ROUNDS_AFTER = 6
"""The job goes on for so many rounds after the last restart."""
LAUNCHER = """
from atoll_launcher.islands import supervisor
from atoll_launcher.main import main
supervisor.BACKOFF_MAX_S = 1.0
main()
"""
"""Starts islands again at once, however often they die."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    how: str = "ddp"
    islands: int = 3
    processes: int = 2
    kills: int = 3
    seed: int = 0


@dataclass(slots=True)
class Outcome:
    kills: int = 0
    rounds: int = 0
    compared: int = 0
    problems: list[str] = field(default_factory=list)


def run(options: Options, folder: Path) -> Outcome:
    """Runs one job until so many processes were killed, and compares what they wrote."""
    command = [
        *("-c", LAUNCHER, "run", "--standalone", "--plain"),
        *("--islands", str(options.islands), "--nproc-per-node", str(options.processes)),
        *("--max-restarts", "100000", "--threads", "1", "--log-dir", str(folder / "logs")),
        *(str(HERE / "doomed_processes.py"), options.how, str(folder)),
    ]
    outcome = Outcome()
    launcher = forked.start(command, log=folder / "launcher.log")
    try:
        _kill(options, folder, launcher, outcome)
    except TimeoutError as error:
        outcome.problems.append(str(error))
    finally:
        if launcher.poll() is None:
            launcher.terminate()
            launcher.wait(30)
    _compare(options, folder, outcome)
    return outcome


def _written(folder: Path) -> dict[str, tuple[int, int]]:
    """By process, its newest incarnation and the last round that this has written; 0: none."""
    newest: dict[str, tuple[int, int]] = {}
    for path in folder.glob("island-*.*.*"):
        name, _, incarnation = path.name.rpartition(".")
        if int(incarnation) < newest.get(name, (0, 0))[0]:
            continue
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - 200))
            lines = file.read().split(b"\n")[-3:-1]
        newest[name] = (int(incarnation), int(lines[-1].split()[0]) if lines else 0)
    return newest


def _kill(
    options: Options, folder: Path, launcher: subprocess.Popen[bytes], outcome: Outcome
) -> None:
    """Waits before each kill until all processes write the same rounds again, so that somebody
    always holds the state."""
    chance = random.Random(options.seed)
    everybody = options.islands * options.processes
    victim = folder / "victim"
    while outcome.kills < options.kills:
        end_s = time.monotonic() + PATIENCE_S
        while True:
            written = _written(folder)
            rounds = [last for _, last in written.values()]
            if len(written) == everybody and min(rounds) and max(rounds) - min(rounds) < 5:
                break
            if time.monotonic() > end_s or launcher.poll() is not None:
                raise TimeoutError(
                    f"after {outcome.kills} kills somebody writes no more: {written}"
                )
            time.sleep(0.05)
        name = chance.choice(sorted(written))
        (folder / "next").write_text(name)
        os.replace(folder / "next", victim)
        while victim.exists():
            if time.monotonic() > end_s:
                raise TimeoutError(f"{name} does not come to its next round")
            time.sleep(0.01)
        outcome.kills += 1
        # Its island writes again under a new incarnation.
        before = written[name][0]
        while _written(folder).get(name, (0, 0))[0] <= before:
            if time.monotonic() > end_s:
                raise TimeoutError(f"{name} was not started again")
            time.sleep(0.05)
    end = max(last for _, last in _written(folder).values()) + ROUNDS_AFTER
    until(lambda: min(last for _, last in _written(folder).values()) >= end, "rounds", PATIENCE_S)


def _compare(options: Options, folder: Path, outcome: Outcome) -> None:
    found: dict[tuple[int, str], dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for path in sorted(folder.glob("island-*.*.*")):
        island, shard, start = path.name.split(".")
        alike = {"ddp": "", "fsdp": shard, "noloco": f"{island}.{start}"}[options.how]
        for line in path.read_text().split("\n")[:-1]:
            number, _, digest = line.split()
            found[int(number), alike][digest].append(path.name)
            outcome.compared += 1
    outcome.rounds = max((number for number, _ in found), default=0)
    if "STATE LOST" in (folder / "launcher.log").read_text():
        outcome.problems.append("the state was lost, though an island was always there")
    for (number, _), digests in sorted(found.items()):
        if len(digests) > 1:
            outcome.problems.append(f"round {number}: {dict(digests)}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    default = Options()
    for name in Options.__annotations__:
        value = getattr(default, name)
        parser.add_argument(f"--{name}", type=type(value), default=value)
    options = Options(**vars(parser.parse_args()))
    folder = Path(tempfile.mkdtemp(prefix="atoll-kill-"))
    outcome = run(options, folder)
    if outcome.problems:
        print(f"its files are in {folder}")
    else:
        shutil.rmtree(folder)
    print(f"{outcome.kills} kills, {outcome.rounds} rounds, {outcome.compared} states compared")
    for problem in outcome.problems[:10]:
        print(f"BROKEN: {problem}")
    return 1 if outcome.problems else 0


if __name__ == "__main__":
    sys.exit(main())
