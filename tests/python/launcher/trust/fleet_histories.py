"""Seeded histories of a pool and a few sites, from their first tokens to the end of their job.

    python tests/python/launcher/trust/fleet_histories.py 7        # replays seed 7, and prints it
    python tests/python/launcher/trust/fleet_histories.py 0 500

Machines are preempted, replaced, renamed, cut off and revoked, the coordinator restarts, weeks
pass, and disks fill. The invariants are:

    names     no two machines hold a valid certificate for one name, and one that is cut off
              keeps its name while the pool has others
    keys      no machine overwrites the key of another
    revoked   a revoked machine never trains again
    alive     every other machine with a valid certificate or token trains again, without a hand
    runs      the same command never begins anew beside its unfinished run
    finished  nothing starts a job again that has finished or was stopped
    outcome   after an unedited script, exit code 0 means that it has trained to its end

Machines that share a folder can read each other's keys, so one that is revoked there stays off.
"""

from __future__ import annotations

import random
import sys
import tempfile
from collections import Counter
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = [str(Path(__file__).parents[2])]

from fleet import ADDRESS, SPEED, Fleet, Machine

from atoll.control.membership.events import StopRequested, WaitGivenUp
from atoll.control.trust import pools, tokens
from atoll_launcher.trust.certs import make_token
from testbed.simulator.checks import Violation
from testbed.simulator.world import World

RECOVERY_S = 160 / SPEED
"""A name is free after 30 s, and a script is started again after 30 s at the latest."""
DAY_S = 86400.0


class FleetHistory:
    """One seed. `happened` counts the faults by kind."""

    def __init__(self, seed: int, top: Path, trace) -> None:
        self.world, self.draw = World(seed, trace=trace), random.Random(f"fleet {seed}")
        draw = self.draw
        self.keeps = draw.choice(["store", "record", "both", "both"])
        self.fleet = Fleet(self.world, top, keeps_record=self.keeps != "store")
        self.fleet.is_unedited = seed % 2 == 1
        self.size = draw.randint(1, 4)
        self.shares_folder = draw.random() < 0.3
        self.fleet.has_locks = draw.random() < 0.75
        self.machines: list[Machine] = []  # those that exist, and are meant to train
        self.voided_s = 0.0
        self.happened: Counter[str] = Counter()

    def run(self) -> None:
        draw, fleet = self.draw, self.fleet
        self.token = self._make_token("spot", "45d", machines=self.size)
        self.keeper = draw.choice(["scheduler", "scheduler", "person"])
        for _ in range(draw.randint(1, min(2, self.size))):
            self._add_machine()
        for name in ["palm", "reef"][: draw.choice([0, 1, 1, 2])]:
            keeper = draw.choice(["service", "person"])
            self._boot(Machine(fleet, name, fleet.top / name, self._make_token(name, "7d"), keeper))
        self._run_for(2.0)
        faults = [
            *(self.grow, self.preempt, self.reboot, self.cut_off, self.revoke),
            *(self.crash_coordinator, self.shut_coordinator_down, self.pass_weeks),
        ]
        faults = draw.sample(faults, draw.randint(2, len(faults)))
        for _ in range(draw.randint(2, 6)):
            self._inject(draw.choice(faults))
            self._run_for(draw.choice([0.0, 0.3, 2.0]))
        self._check_alive()
        self._inject(draw.choice([self.finish, self.finish, self.stop]))

    def _inject(self, fault) -> None:
        self.world.trace("fault", fault.__name__)
        self.happened[fault.__name__] += 1
        fault()

    def _make_token(self, island: str, ttl: str, machines: int = 0) -> str:
        return make_token(self.fleet.top / "certs", ADDRESS, island, ttl, machines=machines)

    def _add_machine(self, disk: Path | None = None) -> Machine:
        host = f"node{next(self.fleet.numbers)}"
        disk = disk or self.fleet.top / ("home" if self.shares_folder else host)
        return self._boot(Machine(self.fleet, host, disk, self.token, self.keeper))

    def _boot(self, machine: Machine) -> Machine:
        machine.loses_answer = self.draw.random() < 0.1
        self.machines.append(machine)
        machine.start()
        return machine

    def _in_pool(self) -> list[Machine]:
        return [one for one in self.machines if one.host.startswith("node")]

    def _run_for(self, length_s: float, until=lambda: False) -> bool:
        end_s = self.world.now_s + length_s
        while self.world.now_s < end_s and not until():
            self.world.run_until(self.world.now_s + 0.25)
            self._check_names()
        return until()

    # --- faults -----------------------------------------------------------------------------------

    def grow(self) -> None:
        """Adds a machine, which may be one more than the pool has names."""
        if len(self._in_pool()) <= self.size:
            self._add_machine()

    def grow_slowly(self) -> None:
        """Adds a machine, and another when the names that the first has wanted are free."""
        self.grow()
        self._run_for(pools.RESERVED_S / SPEED + 1)
        self.grow()

    def preempt(self) -> None:
        """Takes a machine away, with or without notice. Its disk may go to its replacement."""
        if not (machines := self._in_pool()):
            return
        machine = self.draw.choice(machines)
        if self.draw.random() < 0.6:
            machine.terminate()
            self._run_for(4.0, lambda: not machine.is_running)
        machine.lose_power()
        self.machines.remove(machine)
        self._run_for(self.draw.choice([0.0, 1.0, 5.0]))
        keeps_disk = self.draw.random() < 0.4
        successor = self._add_machine(machine.disk if keeps_disk else None)
        if successor.disk == machine.disk and not self.shares_folder:
            successor.unfinished = machine.unfinished

    def reboot(self, meanwhile=None) -> None:
        """The same command runs again after the boot, whoever starts it."""
        if not self.machines:
            return
        machine = self.draw.choice(self.machines)
        if self.draw.random() < 0.5:
            machine.terminate()
            self._run_for(4.0, lambda: not machine.is_running)
        machine.lose_power()
        (meanwhile or self.draw.choice([self.grow, lambda: None]))()
        self._run_for(self.draw.choice([0.0, 1.0, 5.0]))
        machine.start()

    def cut_off(self) -> None:
        """Takes a machine's link down, while something else may happen."""
        if not self.machines:
            return
        machine = self.draw.choice(self.machines)
        machine.is_cut_off = True
        if machine.process is not None:
            self.fleet.silence(machine.process)
        self._run_for(self.draw.choice([0.5, 25 / SPEED, 25 / SPEED]))
        meanwhile = [self.grow, self.grow_slowly, self.revoke, self.crash_coordinator]
        self._inject(self.draw.choice(meanwhile))
        self._run_for(self.draw.choice([0.5, 3.0, 10.0]))
        machine.is_cut_off = False

    def revoke(self) -> None:
        """Revokes a name, or seldom the pool. The scheduler may get a new token."""
        fleet, names = self.fleet, sorted(self.fleet.holders)
        if not names:
            return
        name = "spot" if self.draw.random() < 0.1 else self.draw.choice(names)
        self.world.trace("fault", f"{name} is revoked")
        for event in fleet.registrar.revoke(name, fleet.now.timestamp()):
            fleet.leader.drive(event)
        for held in (one for one in names if name in (one, one.rpartition("-")[0])):
            machine = fleet.holders[held]
            if machine in self.machines and machine.name in (held, ""):
                machine.was_revoked = True
                self.machines.remove(machine)
                self.world.after(self.draw.uniform(1.0, 4.0), lambda m=machine: self._try_again(m))
        if name.startswith("spot"):
            self.voided_s = fleet.now.timestamp()
            self._run_for(0.25)
            if self.draw.random() < 0.5:
                self.token = self._make_token("spot", "45d", machines=self.size)
        if self.draw.random() < 0.5:
            self._inject(self.reboot)

    def _try_again(self, machine: Machine) -> None:
        machine.lose_power()
        if machine.disk.name != "home":
            machine.start()

    def crash_coordinator(self) -> None:
        fleet = self.fleet
        loses_store = self.keeps == "record" or (self.keeps == "both" and self.draw.random() < 0.3)
        (fleet.lose_store if loses_store else fleet.kill_coordinator)()
        self._run_for(self.draw.choice([0.0, 1.0, 4.0]))
        fleet.start_coordinator()

    def shut_coordinator_down(self) -> None:
        """Without --keep-job this stops the job, and a person must start the launchers again that
        nothing else starts."""
        self.fleet.leader.drive(StopRequested(message="the coordinator got SIGTERM"))
        self._run_for(1.0)
        self.crash_coordinator()
        by_hand = [one for one in self.machines if one.keeper == "person"]
        self._run_for(4.0, lambda: not any(one.is_running for one in by_hand))
        for machine in by_hand:
            machine.start()

    def pass_weeks(self) -> None:
        """One machine is off meanwhile. The others renew their certificates."""

        def wait() -> None:
            self._run_for(1.0)
            for _ in range(self.draw.choice([1, 2, 3])):
                self.fleet.skipped_s += 17 * DAY_S
                for machine in self.machines:
                    machine.renew()

        self.reboot(wait)

    # --- the job's end ----------------------------------------------------------------------------

    def finish(self) -> None:
        """Lets the script end while some disks are full, and one machine may be off."""
        fleet, draw = self.fleet, self.draw
        training = [one for one in self.machines if one.process is not None]
        if not training:
            return
        late = draw.sample(training, len(training) > 1 and draw.random() < 0.4)
        for machine in late:
            machine.lose_power()
            self.machines.remove(machine)
        self._check_alive()
        self.machines += late
        for machine in training:
            machine.is_full = draw.random() < 0.3
        fleet.goal = max(fleet.rounds.values()) + 2
        if not self._run_for(RECOVERY_S, lambda: fleet.machine.status(0).complete):
            raise Violation("alive: the job does not reach its end")
        fleet.is_over = True
        self._run_for(1.0)
        if self.keeps != "record" and draw.random() < 0.3:
            fleet.kill_coordinator()
            fleet.start_coordinator()
        self._check_ended(late)
        short = [one for one in training if one.is_short and one.keeper != "service"]
        self.happened["not stored"] += len(short)
        if draw.random() < 0.5:  # The coordinator says that the job is complete.
            self._check_ended(short)
        fleet.lose_store()
        fleet.start_coordinator()
        fleet.goal, fleet.is_over = float("inf"), False
        for machine in short:  # Its user makes room, and types the same command.
            machine.is_full = False
            machine.start()
        self._run_for(2.0)

    def stop(self) -> None:
        for machine in self.machines:  # A launcher that is not in the job cannot hear of its end.
            if machine.run is None:
                machine.lose_power()
        self.fleet.leader.drive(StopRequested(message="stopped by the operator"))
        self.fleet.is_over = True
        self._run_for(1.0)
        self.crash_coordinator()
        self._check_ended([one for one in self.machines if one.keeper == "service" and one.code])

    # --- invariants -------------------------------------------------------------------------------

    def _check_names(self) -> None:
        fleet, holders = self.fleet, {}
        for machine in fleet.machines if fleet.machine else ():
            is_member = machine.process and machine.process.id in fleet.machine.holders
            if machine.was_revoked and is_member and machine.name in fleet.machine.islands:
                raise Violation(f"revoked: {machine.label} trains as {machine.name}")
            if machine.run is None or fleet.registrar.is_void(machine.identity.parsed):
                continue
            if (other := holders.setdefault(machine.name, machine)) is not machine:
                raise Violation(f"names: {other.label} and {machine.label} are one island")

    def _has_credential(self, machine: Machine) -> bool:
        now_s, token = self.fleet.now.timestamp(), tokens.read(machine.token)
        if self.fleet.holders.get(machine.name) is machine and now_s < machine.identity.ends_s:
            return True
        is_unused = token.made_s > self.voided_s if token.machines else machine.identity is None
        return is_unused and now_s < token.expires_s

    def _check_alive(self) -> None:
        fleet, before = self.fleet, {one: one.commits for one in self.machines}

        def idle() -> list[Machine]:
            running = {one.name for one in self.machines if one.process}
            if (wait := fleet.machine.wait) is not None and running.isdisjoint(wait.islands):
                fleet.leader.drive(WaitGivenUp(author="an operator"))  # Those never return.
            trains = [one for one in self.machines if one.process and one.commits > before[one] + 2]
            is_full = len(set(trains) & set(self._in_pool())) == self.size
            return [
                one
                for one in self.machines
                if one not in trains
                and self._has_credential(one)
                and not (is_full and one.is_running and one in self._in_pool())
            ]

        if not self._run_for(RECOVERY_S, lambda: not idle()):
            machine = idle()[0]
            how = "waits" if machine.is_running else f"has ended with {machine.code}"
            raise Violation(f"alive: {machine.label} has a valid credential, and {how}")

    def _check_ended(self, booting: list[Machine]) -> None:
        for machine in booting:
            machine.start()

        def is_quiet() -> bool:
            told = filter(self._has_credential, self.machines)
            return not any(one.run is not None or one.is_retried for one in told)

        self._run_for(3.0)
        if not self._run_for(RECOVERY_S, is_quiet):
            raise Violation("finished: a launcher runs, or is started again, after the job's end")


def simulate(seed: int, trace=None) -> Counter[str]:
    """Runs one seed, and returns what has happened. Raises Violation."""
    with tempfile.TemporaryDirectory() as top:
        history = FleetHistory(seed, Path(top), trace)
        try:
            with history.fleet.patched():
                history.run()
        except Violation as violation:
            replay = f"python tests/python/launcher/trust/fleet_histories.py {seed}"
            raise Violation(f"{violation}\n  at {history.world.now_s:.2f} s; {replay}") from None
    return history.happened


def main(first: int, count: int = 0) -> int:
    failures, happened = 0, Counter()
    for seed in range(first, first + (count or 1)):
        try:
            happened += simulate(seed, None if count else lambda line: "<-" in line or print(line))
        except Violation as violation:
            failures += 1
            print(f"seed {seed}: {str(violation).splitlines()[0]}", flush=True)
    print(f"{count or 1} seeds, {failures} bad; {dict(happened)}")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
