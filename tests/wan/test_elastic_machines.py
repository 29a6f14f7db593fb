"""An elastic island outlives machines that are killed, frozen or cut off, and takes them back."""

from __future__ import annotations

import copy
import shutil

import pytest
from elastic_machines import NAMES, WORKERS, Cluster, cluster
from wan_lab import why_not

import atoll
from testbed.elastic.machine_histories import tiny_task
from testbed.elastic.models import Reference
from testbed.processes.launched import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.skipif(why_not() is not None, reason=f"the laboratory {why_not()}"),
    pytest.mark.timed("time-outs"),
]

FAULTS = {
    "killed": (Cluster.kill, Cluster.reboot),
    "frozen": (Cluster.freeze, Cluster.thaw),
    "cut off": (Cluster.cut_off, Cluster.connect),
}


def start_all(machines):
    for count, name in enumerate(NAMES, 1):
        machines.start(name)
        machines.until_protected(*NAMES[:count])


def until_said(machines, line):
    until(lambda: line in machines.log("cay"), f"cay to say {line!r}")


def assert_undisturbed(machines, survivor=""):
    """All steps have the reference run's losses. A survivor's workers have taken each step once."""
    steps = [step for name in NAMES for step in machines.steps(name)]
    losses = Reference(tiny_task(), max(step.number for step in steps)).losses
    assert {(step.number, step.loss) for step in steps} == set(enumerate(losses, 1))
    if survivor:
        pids = {step.pid for step in machines.steps(survivor)}
        assert len(pids) == WORKERS, machines.logs()
        for pid in pids:
            numbers = [step.number for step in machines.steps(survivor) if step.pid == pid]
            assert numbers == list(range(numbers[0], numbers[-1] + 1))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("cut off", "killed"),
        pytest.param("killed", "frozen", marks=pytest.mark.full),
        pytest.param("frozen", "cut off", marks=pytest.mark.full),
    ],
)
def test_three_machines_lose_two_in_turn_and_get_one_back(tmp_path, first, second):
    with cluster(tmp_path, leaders=["cay"]) as machines:
        start_all(machines)
        # A worker of palm says this after its step, so a fault could overtake it.
        until_said(machines, "protection: any one of 3 machines can be lost")
        FAULTS[first][0](machines, "palm")
        machines.until_protected("reef", "cay")
        FAULTS[second][0](machines, "reef")
        machines.until_protected("cay")
        until_said(machines, "protection: no machine can be spared, because all workers are on cay")
        FAULTS[second][1](machines, "reef")
        machines.until_protected("reef", "cay")
        machines.launchers.pop("palm", None)
        assert machines.finish() == {"reef": 143, "cay": 143}, machines.logs()
    assert_undisturbed(machines, survivor="cay")
    log = machines.log("cay")
    assert "6 workers train together" in log
    assert " islands" not in log


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("etcd"), reason="NOT TESTED: apt-get install etcd-server")
def test_a_standby_takes_over_when_the_coordinators_machine_is_lost(tmp_path):
    with cluster(tmp_path, leaders=["palm", "reef"]) as machines:
        start_all(machines)
        machines.kill("palm")
        machines.until_protected("reef", "cay")
        machines.reboot("palm")
        machines.until_protected(*NAMES)
        assert set(machines.finish().values()) == {143}, machines.logs()
    assert "leads" in machines.log("reef", "coordinator")
    assert_undisturbed(machines, survivor="cay")


@pytest.mark.full
def test_after_a_power_cut_two_disks_of_three_are_enough(tmp_path):
    with cluster(tmp_path, leaders=["cay"]) as machines:
        start_all(machines)
        step = machines.until_protected(*NAMES)

        def has_stored(name):
            lines = machines.log("cay").splitlines()
            own = [line for line in lines if f" {name}-" in line and " of step " in line]
            return {int(line.split(" of step ")[1].split(":")[0]) for line in own}

        def common():
            return [one for one in set.intersection(*map(has_stored, NAMES)) if one > step]

        stored = max(until(common, "a checkpoint of three machines"))
        for name in NAMES:
            machines.kill(name)
        (tmp_path / "cay/coordinator.log").unlink()
        shutil.rmtree(tmp_path / "palm/.atoll")
        for name in NAMES:
            machines.connect(name)
        machines.start_coordinator("cay")
        before = len(machines.steps("cay"))
        machines.start("cay")
        until(lambda: "for another machine to join" in machines.log("cay"), "cay to wait")
        machines.start("reef")
        machines.until_protected("reef", "cay")
        assert machines.steps("cay")[before].number > stored
        assert set(machines.finish().values()) == {143}, machines.logs()
    assert_undisturbed(machines)
    # Steps before the cut may have gone further than those after it.
    last = {name: machines.steps(name)[-1].number for name in ("reef", "cay")}
    name = max(last, key=last.__getitem__)
    (folder,) = (tmp_path / name).glob(".atoll/*/checkpoints")
    assert atoll.load_layers(str(folder), copy.deepcopy(tiny_task().layers)) == last[name]
