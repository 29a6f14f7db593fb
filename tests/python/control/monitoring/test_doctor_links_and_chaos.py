"""atoll doctor, atoll bench links and atoll chaos against real processes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import select
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from monitored_job import MonitoredJob, until

from atoll_launcher.faults.cut_off import POLL_S, NetworkCut, unsupported_reason
from atoll_launcher.faults.plan import MAX_HOLD_S, Fault, steps
from atoll_launcher.main import main
from atoll_launcher.trust.certs import issue_island, make_authority
from atoll_launcher.watch.observer import fetch_status
from testbed.network.ports import free_port
from testbed.processes import forked

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240), pytest.mark.timed]


@pytest.fixture(scope="module")
def coordinator(tmp_path_factory):
    running = MonitoredJob(tmp_path_factory.mktemp("alone"))
    yield running
    running.close()


@pytest.fixture(autouse=True)
def short_measurements(monkeypatch):
    monkeypatch.setattr("atoll_launcher.diagnosis.probes.RATE_DURATION_S", 0.2)


def doctor(
    capsys: pytest.CaptureFixture[str], *arguments: str
) -> tuple[int, dict[str, dict[str, str]]]:
    """Runs `atoll doctor` and returns the exit code and the findings by subject."""
    capsys.readouterr()
    code = main(["doctor", "--json", *arguments])
    return code, {finding["about"]: finding for finding in json.loads(capsys.readouterr().out)}


def test_the_doctor_finds_a_healthy_job(coordinator, capsys):
    code, findings = doctor(capsys, coordinator.address)
    assert code == 0
    assert {finding["level"] for finding in findings.values()} <= {"ok", "warn"}
    for about in ("name", "port", "coordinator", "mtu", "round trip", "large packets"):
        assert findings[about]["level"] == "ok"
    assert findings["version"]["level"] == "ok"
    assert re.search(r"bit/s up and .*bit/s down with 1 .* with 8", findings["rate"]["text"])
    assert findings["reached from outside"]["text"] == "yes, as 127.0.0.1"
    assert findings["clock"]["level"] == "ok"
    assert {"congestion", "buffers", "islands", "open files", "certificate"} <= set(findings)


def test_the_doctor_reports_a_closed_port_and_an_unknown_name(capsys):
    code, findings = doctor(capsys, f"127.0.0.1:{free_port()}")
    assert code == 3
    assert "nothing listens there" in findings["port"]["advice"]
    code, findings = doctor(capsys, "no-such-host.invalid:7000")
    assert code == 3
    assert findings["name"]["level"] == "fail"


def test_the_doctor_knows_a_job_that_asks_for_certificates(tmp_path, capsys):
    make_authority("reef", tmp_path / "certs", days=1)
    issue_island(tmp_path / "certs", "a", tmp_path / "a", days=3)
    make_authority("reef", tmp_path / "other", days=1)
    job = MonitoredJob(tmp_path, options=("--tls", str(tmp_path / "certs" / "coordinator")))
    try:
        code, findings = doctor(capsys, job.address)
        assert (code, findings["coordinator"]["level"]) == (3, "fail")
        assert "asks for certificates, and none was shown" in findings["coordinator"]["text"]
        code, findings = doctor(capsys, job.address, "--tls", str(tmp_path / "other" / "operator"))
        assert (code, findings["coordinator"]["level"]) == (3, "fail")
        assert "is not the coordinator of your certificate" in findings["coordinator"]["text"]
        code, findings = doctor(capsys, job.address, "--tls", str(tmp_path / "a"))
        assert code == 0
        assert findings["certificate"]["level"] == "warn"  # three days
        assert findings["reached from outside"]["text"] == "yes, as 127.0.0.1"
    finally:
        job.close()


# --- links, and chaos -----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    running = MonitoredJob(tmp_path_factory.mktemp("job"), min_islands=3)
    for name in "abcd":
        running.join(name, light=True)
    yield running
    running.close()


def members(job: MonitoredJob) -> set[str]:
    views = job.views()
    return set(views[-1].partition(": ")[2].split(", ")) if views else set()


def bench_links(capsys: pytest.CaptureFixture[str], job: MonitoredJob) -> Any:
    capsys.readouterr()
    assert main(["bench", "links", "--json", job.address]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.full
def test_rates_and_round_trips_of_all_links(job, capsys):
    until(lambda: members(job) == set("abcd"), "four members")
    until(lambda: len(bench_links(capsys, job)["links"]) == 12, "all links to be measured")
    for link in bench_links(capsys, job)["links"]:
        assert link["rate_bytes_per_s"] > 1e6
        assert 0 < link["rtt_s"] < 1
    assert main(["bench", "links", job.address]) == 0
    title, heading, *rows = capsys.readouterr().out.split("\n\n")[1].splitlines()
    assert (title, sorted(heading.split())) == ("available bandwidth", list("abcd"))
    assert [row.count("bit/s") for row in rows] == [3] * 4


@pytest.mark.skipif(
    bool(unsupported_reason()),
    reason=f"NOT TESTED: islands cannot be cut off: {unsupported_reason()}",
)
def test_an_island_that_is_cut_off_is_silent_and_not_reset(job):
    """The others wait out `silence_s`, since no connection closes. The younger of two islands that
    cannot reach each other is expelled first, so another island may be lost too."""
    until(lambda: members(job) == set("abcd"), "four members")
    cut = NetworkCut(job.islands["d"].process.pid)

    def gone():
        for _ in range(10):
            cut.refresh()
            time.sleep(POLL_S)
        return "d" not in members(job)

    try:
        until(gone, "the view without it")
        assert cut.sockets >= 4  # three links, the coordinator and the listener
    finally:
        cut.restore()
    assert re.search(r"d left \((silent|unreachable)\)", job.coordinator.log())
    job.kill("d")


class Chaos:
    """Runs `atoll chaos` in a subprocess. `reports` collects its JSON lines."""

    def __init__(self, job: MonitoredJob, *options: str) -> None:
        command = [sys.executable, "-m", "atoll_launcher", "chaos", job.address, "--json"]
        self._process = forked.Popen([*command, *options], stdout=subprocess.PIPE, text=True)
        self.reports: list[dict[str, Any]] = []
        assert self._process.stdout is not None
        assert "seed" in self._process.stdout.readline()

    def read(self) -> str:
        """The next line's message."""
        assert self._process.stdout is not None
        self.reports.append(json.loads(self._process.stdout.readline()))
        return str(self.reports[-1]["message"])

    def end(self) -> None:
        self._process.terminate()
        assert self._process.wait(30) == 143


def is_stopped(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"


@pytest.mark.full
def test_chaos_undoes_a_freeze_when_terminated(job):
    """The seed gives a long first freeze, during which chaos is terminated."""
    seed = next(
        seed
        for seed in range(100)
        if next(steps(seed, 1.0, (Fault.FREEZE,))).hold_s > 0.9 * MAX_HOLD_S
    )
    chaos = Chaos(job, "--seed", str(seed), "--faults", "freeze", "--mtbf", "1s")
    assert chaos.read().startswith("froze")
    frozen = job.islands[chaos.reports[0]["island"]].process
    until(lambda: is_stopped(frozen.pid), "it to be stopped")
    chaos.end()
    assert not is_stopped(frozen.pid)


def test_chaos_kills_until_one_is_left(job):
    """Its kills follow each other sooner than the coordinator notices them."""
    until(lambda: len(members(job)) >= 2, "members")
    initial = members(job)
    chaos = Chaos(job, "--seed", "3", "--faults", "kill", "--mtbf", "0.001s")
    while not chaos.read().startswith("nobody: 1"):
        pass
    chaos.end()
    killed = [one["island"] for one in chaos.reports if one["island"]]
    assert len(killed) == len(set(killed)) == len(initial) - 1
    assert set(killed) < initial
    for name in killed:
        assert job.islands[name].wait(30) == -9


@pytest.mark.full
@pytest.mark.skipif(bool(unsupported_reason()), reason=f"NOT TESTED: {unsupported_reason()}")
def test_chaos_takes_down_the_coordinators_line_and_an_islands_and_heals_them(tmp_path):
    def answers(port):
        with socket.socket() as caller:
            caller.settimeout(0.5)
            return caller.connect_ex(("127.0.0.1", port)) == 0

    job = MonitoredJob(tmp_path)
    try:
        for name in "ab":
            job.join(name, light=True)
        until(lambda: members(job) == {"a", "b"}, "both")
        peers = asyncio.run(fetch_status(job.address)).peers
        ports = {peer.info.island: peer.info.endpoints[0].port for peer in peers}
        ports["coordinator"] = job.port
        for kind in ("coordinator", "outage"):
            chaos = Chaos(job, "--faults", kind, "--mtbf", "0.2s", "--hold", "2s")
            assert chaos.read() == "its link is down for 2 s"
            port = ports[chaos.reports[0]["island"]]
            assert (port == job.port) == (kind == "coordinator")
            until(lambda port=port: not answers(port), "its port to fall silent")
            while chaos.read() != "its link is back":
                pass
            chaos.end()
            assert answers(port)
    finally:
        job.close()


@pytest.mark.skipif(bool(unsupported_reason()), reason=f"NOT TESTED: {unsupported_reason()}")
def test_processes_that_are_cut_off_together_still_reach_each_other():
    passes_on = "import os\nwhile True: os.write(1, os.read(0, 9))"

    def connection():
        with socket.create_server(("127.0.0.1", 0)) as server:
            return socket.create_connection(server.getsockname()), server.accept()[0]

    (left, right), (outside, inside) = connection(), connection()
    pipe, command = subprocess.PIPE, [sys.executable, "-c", passes_on]
    with left, right, outside, inside, contextlib.ExitStack() as stack:
        first, second, third = site = [
            stack.enter_context(subprocess.Popen(command, stdin=one, stdout=other, bufsize=0))
            for one, other in ((pipe, left), (right, pipe), (inside, pipe))
        ]
        for process in site:
            stack.callback(process.kill)
        cut = NetworkCut(*(process.pid for process in site))
        cut.refresh()
        outside.sendall(b"o")
        first.stdin.write(b"i")
        assert second.stdout.read(1) == b"i"
        assert not select.select([third.stdout], [], [], 0.5)[0]
        cut.restore()
        assert third.stdout.read(1) == b"o"


def test_chaos_refuses_another_users_job(job, capsys, monkeypatch):
    until(lambda: members(job), "members")
    monkeypatch.setattr(os, "getuid", lambda: 12345)
    assert main(["chaos", job.address, "--faults", "kill", "--mtbf", "1s"]) == 2
    assert "not among your processes" in capsys.readouterr().err
    if not unsupported_reason():
        assert main(["chaos", job.address, "--faults", "coordinator"]) == 2
        assert "is not a process of yours" in capsys.readouterr().err


@pytest.mark.full
def test_chaos_here_targets_only_local_islands(tmp_path, capsys):
    """Island `far` advertises an address of another machine."""
    job = MonitoredJob(tmp_path)
    try:
        elsewhere = {"ADVERTISE_HOST": "192.0.2.1", "INSECURE": "1", "DIAL_TIMEOUT_S": "1"}
        job.join("far", light=True, more=elsewhere)
        assert main(["chaos", job.address, "--here", "--faults", "kill"]) == 2
        assert "run chaos --here where one runs" in capsys.readouterr().err
        job.join("near", light=True)
        until(lambda: members(job) == {"far", "near"}, "both")
        assert main(["chaos", job.address, "--faults", "kill"]) == 2
        assert "far is not among your processes on this machine" in capsys.readouterr().err
        chaos = Chaos(job, "--here", "--faults", "kill", "--mtbf", "1s", "--spare", "0")
        assert chaos.read().startswith("killed")
        assert chaos.reports[0]["island"] == "near"
        until(lambda: members(job) == {"far"}, "the view of the other")
        while not chaos.read().startswith("nobody: 1 members, none to strike here"):
            pass
        chaos.end()
        assert job.islands["far"].process.poll() is None
    finally:
        job.close()


def test_the_doctor_warns_if_this_machine_cannot_be_dialled(coordinator, capsys, monkeypatch):
    """The doctor listens on one loopback address, but its calls come from another."""
    monkeypatch.setenv("ATOLL_BIND_HOST", "127.0.0.2")
    code, findings = doctor(capsys, coordinator.address)
    assert code == 0
    assert findings["reached from outside"]["level"] == "warn"
    assert findings["reached from outside"]["text"].endswith("connection refused")
    assert "made from either side" in findings["reached from outside"]["advice"]
