"""A soak test: starts and kills islands for minutes and checks that nothing breaks.

    make soak                       ten minutes
    make soak SOAK_ARGS="--minutes 1 --seed 7"

Every 0.5 to 2 s an island is started (60 %) or killed with SIGKILL (40 %), while 2 to 10 islands
all-reduce continuously (see soak_island.py). Three more run on the machines that have the
coordinator and its deputies, which are killed and paused in turn (soak_machines.py). The test fails
if no op commits for 15 s, an island exits by itself, a sum is wrong, two islands' states differ
after the same op, or memory or descriptors grow. It then prints one line per problem and exits with
1.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from multiprocessing.process import BaseProcess
from pathlib import Path

from soak_island import main as island_main
from soak_machines import Machines

from testbed.processes.forked import forkserver
from testbed.servers.object_store import running_server

MIN_ISLANDS, MAX_ISLANDS = 2, 10
START_PERCENT = 60
PAUSE_S = (0.5, 2.0)
STALL_TIMEOUT_S = 15.0
START_S = 60.0
LEAST_KILLS = 3
# An island's usage is recorded after this much training, and may then grow by these amounts.
SETTLED_S = 15.0
SETTLED_OPS = 200
GROWTH_BYTES = 96 << 20
GROWTH_DESCRIPTORS = 8
LINK_DESCRIPTORS = 4  # allowed for each additional island


@dataclass(slots=True)
class Island:
    name: str
    process: BaseProcess | subprocess.Popen
    journal: Path
    log: Path
    read: int = 0
    ops: int = 0
    trained_s: float = 0.0  # when its first op was seen
    settled: tuple[int, int, int] | None = None  # baseline: memory, descriptors, islands
    born_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class Result:
    ops: int = 0
    started: int = 0
    killed: int = 0
    compared: int = 0
    longest_pause_s: float = 0.0
    struck: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    @property
    def has_seen_faults(self) -> bool:
        return self.killed >= LEAST_KILLS and bool(self.struck)


def usage(pid: int) -> tuple[int, int]:
    """Returns a process's anonymous memory in bytes and its number of open descriptors."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    memory = next(int(line.split()[1]) << 10 for line in lines if line.startswith("RssAnon"))
    return memory, len(os.listdir(f"/proc/{pid}/fd"))


class Soak:
    def __init__(self, machines: Machines, folder: Path, seed: int, speed: float) -> None:
        self._speed = speed
        self.result = Result()
        self.islands: list[Island] = []
        self._anchor = ""  # never killed, so that its growth can be checked
        self._machines = machines
        self.launched = [Island(m.name, m.process, m.journal, m.log) for m in machines.all]
        self._launchers: dict[int, int] = {}  # the memory of each, when its island began to train
        self._folder = folder
        self._random = random.Random(seed)
        # Forked from a process that has torch: a start costs milliseconds instead of seconds.
        self._context = forkserver()
        self._digests: dict[int, str] = {}
        self._newest = -1
        self._committed_s = time.monotonic()

    def start(self) -> None:
        self.result.started += 1
        name = f"guest-{self.result.started}"
        log, journal = self._folder / f"{name}.log", self._folder / f"{name}.journal"
        environment = {
            "ATOLL_COORDINATOR": ",".join(self._machines.addresses),
            "ATOLL_JOB": "soak",
            "ATOLL_ISLAND": name,
            "ATOLL_METRICS_PORT": "-1",
        }
        process = self._context.Process(target=island_main, args=(environment, log, journal))
        process.start()
        self.islands.append(Island(name, process, journal, log))
        if self.result.started == 2:
            self._anchor = name

    def kill(self) -> None:
        victims = [one for one in self.islands if one.name != self._anchor]
        victim = self._random.choice(victims)
        pid = victim.process.pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        victim.process.join()
        self._read(victim)
        self.islands.remove(victim)
        self.result.killed += 1

    def churn(self) -> None:
        """Starts or kills one island at random, within the limits on their number."""
        training = [one for one in self.islands if one.read]
        starts = self._random.random() * 100 < START_PERCENT
        if len(self.islands) >= MAX_ISLANDS:
            starts = False
        if len(training) <= MIN_ISLANDS or len(self.islands) <= MIN_ISLANDS:
            starts = len(self.islands) < MAX_ISLANDS
        if starts:
            self.start()
        elif len(self.islands) > MIN_ISLANDS:
            self.kill()

    def pause_s(self) -> float:
        return self._random.uniform(*PAUSE_S) / self._speed

    def poll(self) -> None:
        """Reads the islands' journals and records any problems."""
        now = time.monotonic()
        before = self._newest
        self._poll_machines()
        for island in list(self.islands):
            self._read(island)
            if not island.process.is_alive():
                self.islands.remove(island)
                tail = island.log.read_text(errors="replace").strip()[-1500:]
                code = island.process.exitcode
                self._report(f"{island.name} ended by itself ({code}):\n{tail}")
            elif not island.read and now - island.born_s > START_S:
                self._report(f"{island.name} has not committed an op after {START_S:.0f} s")
                island.born_s = now
            elif (
                island.settled is None
                and island.ops >= SETTLED_OPS
                and now - island.trained_s > SETTLED_S / self._speed
            ):
                island.settled = (*usage(island.process.pid or 0), len(self.islands))
        if self._newest > before >= 0:
            self.result.longest_pause_s = max(self.result.longest_pause_s, now - self._committed_s)
        if self._newest > before:
            self._committed_s = now
        elif now - self._committed_s > STALL_TIMEOUT_S and self.result.ops:
            self._report(f"no op was committed for {STALL_TIMEOUT_S:.0f} s")
            self._committed_s = now

    def _poll_machines(self) -> None:
        self._machines.advance()
        self.result.struck = self._machines.struck
        self.result.problems += self._machines.problems
        for machine, island in zip(self._machines.all, self.launched, strict=True):
            before, pid = island.read, machine.process.pid
            self._read(island)
            if island.read > before and machine.process.poll() is None:
                memory = usage(pid)[0]
                if (grown := memory - self._launchers.setdefault(pid, memory)) > GROWTH_BYTES:
                    self._report(f"the launcher of {island.name} has grown by {grown / 1e6:.0f} MB")

    def check_growth(self) -> None:
        for island in self.islands:
            if island.settled is None or not island.process.is_alive():
                continue
            memory, descriptors = usage(island.process.pid or 0)
            age_s = time.monotonic() - island.born_s
            if memory - island.settled[0] > GROWTH_BYTES / self._speed:
                grown = (memory - island.settled[0]) / 1e6
                self._report(f"{island.name} has grown by {grown:.0f} MB in {age_s:.0f} s")
            more = max(0, len(self.islands) - island.settled[2])
            if descriptors - island.settled[1] > GROWTH_DESCRIPTORS + LINK_DESCRIPTORS * more:
                text = f"{descriptors} descriptors, {island.settled[1]} before"
                self._report(f"{island.name} has {text}")

    def close(self) -> None:
        self._machines.close()
        for island in self.islands:
            island.process.kill()
            island.process.join()

    def _read(self, island: Island) -> None:
        try:
            with island.journal.open() as file:
                file.seek(island.read)
                text = file.read()
        except FileNotFoundError:
            return
        whole = text[: text.rfind("\n") + 1]  # a SIGKILL may cut a line
        if whole and not island.read:
            island.trained_s = time.monotonic()
        island.read += len(whole)
        island.ops += whole.count("\n")
        for line in whole.splitlines():
            number, digest = line.split()
            op = int(number)
            self._newest = max(self._newest, op)
            self.result.ops = self._newest + 1
            known = self._digests.setdefault(op, digest)
            self.result.compared += 1
            if known != digest:
                self._report(f"{island.name}: another state than others after op {op}")

    def _report(self, text: str) -> None:
        self.result.problems.append(text)


def run(
    minutes: float, seed: int, folder: Path, *, quiet: bool = False, speed: float = 1.0
) -> Result:
    """Runs the soak until the first problem, or for `minutes`. It goes on beyond those until
    `LEAST_KILLS` islands have been killed and a machine has been struck.

    `speed` packs the same churn into less time, and shrinks the allowed growth of memory to match.
    """
    with running_server("runs") as bucket:
        soak = Soak(Machines(folder, seed, bucket.environment), folder, seed, speed)
        try:
            while not (all(one.read for one in soak.launched) or soak.result.problems):
                soak.poll()
                time.sleep(0.1)
            deadline = time.monotonic() + minutes * 60
            for _ in range(3):
                soak.start()
            due = None  # the churn starts once all three train
            while not soak.result.problems:
                if time.monotonic() >= deadline and soak.result.has_seen_faults:
                    break
                soak.poll()
                trained = sum(1 for one in soak.islands if one.read)
                if due is None and trained == 3:
                    due = time.monotonic()
                if due is not None and time.monotonic() >= due:
                    soak.churn()
                    due = time.monotonic() + soak.pause_s()
                if not quiet and sys.stderr.isatty():
                    result = soak.result
                    print(
                        f"\r{result.ops} ops, {trained} of {len(soak.islands)} islands, "
                        f"{result.started} started, {result.killed} killed ",
                        end="",
                        file=sys.stderr,
                    )
                time.sleep(0.1)
            soak.poll()
            soak.check_growth()
        finally:
            soak.close()
        return soak.result


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="not set: another one each time")
    args = parser.parse_args()
    seed = random.SystemRandom().randrange(10_000) if args.seed is None else args.seed
    folder = Path(tempfile.mkdtemp(prefix="atoll-soak-"))
    print(f"seed {seed}; logs in {folder}", flush=True)
    result = run(args.minutes, seed, folder)
    print(
        f"\n{result.ops} ops committed, {result.started} islands started, {result.killed} killed, "
        f"{result.compared} states compared, longest pause {result.longest_pause_s:.1f} s\n"
        + ", ".join(result.struck)
    )
    for problem in result.problems:
        print(f"FAILED: {problem}")
    if not result.problems:
        shutil.rmtree(folder)
    sys.exit(1 if result.problems else 0)


if __name__ == "__main__":
    main()
