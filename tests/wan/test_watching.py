"""What users see of time and bandwidth agrees with the emulator and with the scripts."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import traceback
from dataclasses import replace
from pathlib import Path

import pytest
from month_network import Network, why_not
from wan_lab import ROOT, Lab
from wan_profile import Host, parse

from atoll_launcher.trust.certs import issue_island, make_authority
from atoll_launcher.units import parse_link
from testbed.processes import launched
from testbed.servers import chromium
from testbed.servers.prometheus import Prometheus

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(400),
    pytest.mark.skipif(why_not() is not None, reason=f"the laboratory {why_not()}"),
    pytest.mark.timed,
]

until = functools.partial(launched.until, patience_s=100.0)

ATOLL = (sys.executable, "-m", "atoll")
HOST = "island-0"
MBIT = {HOST: 20, "reef": 20, "nat-a": 20, "attic": 2}
DELAY_MS = 10
PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


@contextlib.contextmanager
def network_of(hosts: dict[str, tuple[float, float]], delay_ms: float = DELAY_MS):
    """Yields hosts with these Mbit/s up and down. `nat-a` is behind a router."""
    tables = (f'[[host]]\nname="{n}"\nup_mbit={u}\ndown_mbit={d}' for n, (u, d) in hosts.items())
    profile = parse("\n".join([f"[defaults]\ndelay_ms={delay_ms}", *tables]), "watched")
    with Lab.start(replace(profile, hosts=(*profile.hosts, Host(name="inside")))) as lab:
        network = Network(lab, profile)
        network._hide("nat-a")
        yield network


@contextlib.contextmanager
def on_first_host(lab: Lab):
    """Moves this thread, and so the programs that it starts, into that host's network."""
    setns = ctypes.CDLL(None).setns
    with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{lab.name}-0") as other:
        assert setns(other.fileno(), 0) == 0
        try:
            yield
        finally:
            assert setns(own.fileno(), 0) == 0


def start_sites(
    network: Network, folder: Path, stack: contextlib.ExitStack, **options_of: list[str]
) -> list[subprocess.Popen]:
    """Returns the launchers. The first hosts the job."""
    make_authority("reef", folder / "certs", days=30)
    launchers = []
    for name in MBIT:
        (folder / name).mkdir()
        issue_island(folder / "certs", name, None, days=20)
        words = ["run", *options_of.get(name, ["--plain"]), "--job=reef"]
        if name == HOST:
            words += ["--standalone", "--min-islands=4", f"--authority={folder / 'certs'}"]
            words += ["--listen=0.0.0.0:7000", "--metrics-port=9400"]
        else:
            words += [f"--join={network.address(HOST)}:7000", f"--tls={folder / 'certs' / name}"]
        words += [] if name == "nat-a" else [f"--advertise={network.address(name)}"]
        command = [*ATOLL, *words, str(Path(__file__).with_name("watched_island.py"))]
        log = stack.enter_context((folder / f"{name}.txt").open("w"))
        options = {"cwd": folder / name, "stdout": log, "stderr": log, "start_new_session": True}
        env = os.environ | {"ATOLL_SHARED_MEMORY": "0"}
        launchers.append(network.lab.spawn(network.machine(name), command, env, **options))
        stack.callback(end, launchers[-1])
        until(lambda: "job reef" in (folder / f"{HOST}.txt").read_text(), "the coordinator")
    return launchers


def end(launcher: subprocess.Popen) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(launcher.pid, signal.SIGKILL)
    launcher.wait()


def by_labels(prometheus: Prometheus, query: str, *labels: str) -> dict:
    rows = prometheus.query(query)
    return {tuple(one["metric"][x] for x in labels): float(one["value"][1]) for one in rows}


def soon(check) -> None:
    """Recent figures follow the machine's load, so a check may wait for other rounds."""

    def passes() -> bool:
        try:
            check()
        except (AssertionError, KeyError):
            traceback.print_exc()
            time.sleep(2)
            return False
        return True

    until(passes, "the check")


def the_status_names_the_slow_link(status: str) -> None:
    print(status)
    assert re.match(r".*attic's (slow )?link .*\n.*atoll drain attic", status)
    assert re.search(r"^attic +(\d+% +){3}[\d.]+ [kM]bit/s +\d+% ", status, re.M)
    assert "4 islands train" in status


def the_manuals_queries_show_the_slow_link(prometheus: Prometheus) -> None:
    page = (ROOT / "docs/operate/monitoring.md").read_text()
    blocks = re.findall(r"```promql\n(.*?)```", page, re.S)
    links, _, usage = (re.findall(r"^[^#\n].*", block, re.M) for block in blocks)
    slowest = by_labels(prometheus, links[0], "source", "target")
    assert "attic" in min(slowest, key=slowest.get)
    assert {source for source, _ in by_labels(prometheus, links[1], "source", "target")} == {*MBIT}
    shares, bandwidth, used, sent, speedup = usage
    shares = by_labels(prometheus, shares, "island", "cause")
    bandwidth, used = (by_labels(prometheus, x, "island", "direction") for x in (bandwidth, used))
    for name in MBIT:
        assert shares[name, "link"] > shares[name, "peers"]
        for way in ("sent", "received"):
            assert name == "attic" or bandwidth[name, way] > 2 * bandwidth["attic", way] > 0
            assert name == "attic" or used["attic", way] > 2 * used[name, way] > 0
    assert by_labels(prometheus, sent, "island").keys() == {(name,) for name in MBIT}
    (times,) = by_labels(prometheus, speedup).values()
    assert 0 < times < 4 * 0.8


def the_page_shows_the_slow_link(browser: chromium.Chromium) -> None:
    browser.show("http://127.0.0.1:9400/", width=1400, height=900)
    browser.until("document.querySelector('#verdict .head')?.innerText.includes('attic')")
    browser.until("document.querySelectorAll('#used .line').length === 8")
    first = browser.evaluate("document.querySelector('#sites tr').innerText")
    assert re.match(r"attic\s[\d.]+ [kM]bit/s\s\d+ %\s", first)
    assert browser.evaluate("document.querySelectorAll('#sites tr').length") == 4
    assert "4 islands train" in browser.evaluate("document.querySelector('#payoff').innerText")
    assert browser.evaluate("document.querySelectorAll('#round [data-cause=link]').length") == 5
    assert browser.evaluate("document.querySelectorAll('#ring .link').length") >= 2
    hottest = (
        "[...document.querySelectorAll('#heat td[title]')]"
        ".sort((a, b) => b.dataset.heat - a.dataset.heat)[0].title"
    )
    assert "attic" in browser.evaluate(hottest)
    assert browser.evaluate("document.querySelectorAll('#heat td[title]').length") == 12
    (ROOT / "build-page").mkdir(exist_ok=True)
    browser.screenshot(ROOT / "build-page/four-sites.png")
    assert browser.errors == []


def a_kill_is_on_the_timeline(browser: chromium.Chromium, folder: Path) -> None:
    os.kill(json.loads((folder / "reef/watch.json").read_text())["pid"], signal.SIGKILL)
    browser.until("document.querySelector('#timeline [data-reason=crashed]') !== null")
    assert "reef was lost" in browser.evaluate("document.querySelector('#changes').innerText")


def the_dashboard_has_only_finite_values(prometheus: Prometheus) -> None:
    for panel in json.loads((ROOT / "ops/grafana.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            query = target["expr"].replace("$job", "reef").replace("$__rate_interval", "4s")
            times = {"start": str(time.time() - 400), "end": str(time.time()), "step": "1"}
            series = prometheus.ask("query_range", query=query, **times)["result"]
            assert all(math.isfinite(float(x)) for one in series for _, x in one["values"]), query


def the_totals_are_those_of_scripts_and_emulator(prometheus, network, folder) -> None:
    """The job is paused, so that nothing grows meanwhile."""
    watches = {name: json.loads((folder / name / "watch.json").read_text()) for name in MBIT}
    tokens, stem = {(n,): one["tokens"] for n, one in watches.items()}, "atoll_coordinator_island_"
    until(lambda: by_labels(prometheus, f"{stem}tokens_total", "island") == tokens, "all tokens")
    seconds = by_labels(prometheus, f"{stem}seconds_total", "island", "cause")
    carried = by_labels(prometheus, f"{stem}bytes_total", "island", "direction")
    for (name, watch), host in zip(watches.items(), network.lab.report().hosts, strict=False):
        all_s = sum(value for (island, _), value in seconds.items() if island == name)
        ratios = (
            carried[name, "sent"] / host["sent_bytes"],
            carried[name, "received"] / host["delivered_bytes"],
        )
        print(f"{name}: {seconds[name, 'steps']:.2f} s of {all_s:.2f} s, {watch}, bytes {ratios}")
        assert abs(seconds[name, "steps"] - watch["steps_s"]) < 0.03 * all_s
        assert all_s > 0.97 * watch["clock_s"]
        # The emulator also counts headers, repeated packets, and the coordinator's traffic.
        assert all(0.6 < ratio <= 1 for ratio in ratios)


@pytest.mark.full
@pytest.mark.skipif(
    not (shutil.which("prometheus") and chromium.installed()), reason="NOT TESTED: make programs"
)
def test_four_sites_with_nat_and_a_slow_link(tmp_path):
    def atoll(*words: str) -> str:
        return subprocess.run([*ATOLL, *words], cwd=tmp_path / HOST, text=True, **PIPES).stdout

    def alerts() -> set:
        labels = (one["labels"] for one in prometheus.ask("alerts")["alerts"])
        return {(one["alertname"], one.get("island", "")) for one in labels}

    def has_measured_the_idle_links() -> bool:
        """A probe is short, so a busy machine may spoil it."""
        atoll("bench", "links", "--measure")
        usage = json.loads(atoll("status", "--json"))["usage"]
        ways = ("up_bytes_per_s", "down_bytes_per_s")
        ratios = [8e-6 * one[way] / MBIT[one["island"]] for one in usage for way in ways]
        print("bandwidths over the links' own:", [round(ratio, 2) for ratio in ratios])
        return len(ratios) == 8 and all(0.6 < ratio < 1.4 for ratio in ratios)

    with contextlib.ExitStack() as stack:
        network = stack.enter_context(network_of({name: (x, x) for name, x in MBIT.items()}))
        stack.enter_context(on_first_host(network.lab))
        host, *_ = start_sites(network, tmp_path, stack)
        prometheus = Prometheus(tmp_path, "127.0.0.1:9400")
        stack.callback(prometheus.close)
        until(prometheus.answers, "Prometheus")
        due = {("AtollLinkIsTheLimit", ""), ("AtollWaitsTooMuch", "")}
        naming = {("AtollSlowLink", "attic"), ("AtollOthersWaitForIsland", "attic")}
        until(lambda: due <= (now := alerts()) and naming & now, "the alerts", patience_s=200)
        assert {name for alert, name in alerts() if alert == "AtollSlowLink"} <= {"attic"}
        soon(lambda: the_status_names_the_slow_link(atoll("status")))
        soon(lambda: the_manuals_queries_show_the_slow_link(prometheus))
        with contextlib.closing(chromium.Chromium(tmp_path)) as browser:
            the_page_shows_the_slow_link(browser)
        atoll("pause")
        until(lambda: "aused until" in atoll("status"), "the pause")
        the_totals_are_those_of_scripts_and_emulator(prometheus, network, tmp_path)
        until(has_measured_the_idle_links, "the links' bandwidths", patience_s=200)
        atoll("resume")
        with contextlib.closing(chromium.Chromium(tmp_path)) as browser:
            browser.show("http://127.0.0.1:9400/", width=1400, height=900)
            a_kill_is_on_the_timeline(browser, tmp_path)
        the_dashboard_has_only_finite_values(prometheus)
        atoll("stop")
        until(lambda: host.poll() is not None, "the end")
    print(last := (tmp_path / f"{HOST}.txt").read_text()[-2000:])
    assert re.search(r"^4 islands trained [\d.]+ times as fast .* for the link \d\d%", last, re.M)


@pytest.mark.full
def test_any_site_may_have_the_job_drain_a_slow_link(tmp_path):
    def log(name: str) -> str:
        return (tmp_path / f"{name}.txt").read_text()

    with contextlib.ExitStack() as stack:
        network = stack.enter_context(network_of({name: (x, x) for name, x in MBIT.items()}))
        stack.enter_context(on_first_host(network.lab))
        *others, attic = start_sites(network, tmp_path, stack, reef=["--drain-slow"], attic=[])
        until(lambda: attic.poll() is not None, "attic's end", patience_s=200)
        until(lambda: " 3 islands " in log(HOST).partition("attic left")[2], "the others' view")
        before = len(log(HOST))
        until(lambda: re.search(r"round \d+ .* 3 islands", log(HOST)[before:]), "their next round")
        assert [one.poll() for one in (*others, attic)] == [None, None, None, 143]
    print(log("attic"))
    assert re.search(r"--drain-slow: its link has [\d.]+ Mbit/s.* it would need", log("attic"))
    assert "attic is not started again" in log("attic")
    assert re.findall(r"(\S+) is to leave", log(HOST)) == ["attic"]


@pytest.mark.full
def test_a_site_that_is_expelled_for_its_thin_uplink_is_drained(tmp_path):
    def log(name: str) -> str:
        return (tmp_path / f"{name}.txt").read_text()

    lines = dict.fromkeys(MBIT, (3.75, 3.75)) | {"attic": (0.08, 3.75)}
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(network_of(lines, delay_ms=40))
        stack.enter_context(on_first_host(network.lab))
        *others, attic = start_sites(network, tmp_path, stack, reef=["--drain-slow"], attic=[])
        until(lambda: attic.poll() is not None, "attic's end", patience_s=300)
        before = len(log(HOST))
        until(lambda: re.search(r"round \d+ .* 3 islands", log(HOST)[before:]), "their next round")
        assert [one.poll() for one in (*others, attic)] == [None, None, None, 143]
    print(log(HOST), log("attic"))
    assert re.search(r"--drain-slow: its link has 0\.\d+ Mbit/s.* it would need", log("attic"))
    assert "attic is not started again" in log("attic")
    assert re.findall(r"(\S+) is to leave", log(HOST)) == ["attic"]


@pytest.mark.full
def test_two_machines_measure_their_link_before_a_job():
    with network_of({"palm": (100, 100), "nat-a": (8, 24)}) as network:
        bench, spawn = [*ATOLL, "bench", "links", "--json"], network.lab.spawn
        words = ["--listen=0.0.0.0:7000", f"--advertise={network.address('palm')}"]
        env = os.environ | {"ATOLL_SHARED_MEMORY": "0"}
        first = spawn(0, [*bench, *words, "--link-port=7100"], env, **PIPES)
        assert first.stderr.readline() == "Run this on the other machine:\n"
        token, *_, address = first.stderr.readline().split()
        env["ATOLL_TOKEN"] = token.removeprefix("ATOLL_TOKEN=")
        second = spawn(network.machine("nat-a"), [*bench, f"--join={address}"], env, **PIPES)
        outputs = [one.communicate() for one in (second, first)]
    assert (first.returncode, second.returncode) == (0, 0), outputs
    inside, outside = (json.loads(out) for out, _ in outputs)
    print(inside)
    assert (inside["up_bytes_per_s"], inside["link"]) == (
        outside["down_bytes_per_s"],
        outside["link"],
    )
    both, _, rtt_s = parse_link("--link", inside["link"])
    for rate, mbit in ((inside["up_bytes_per_s"], 8), (inside["down_bytes_per_s"], 24), (both, 8)):
        assert 0.5 * mbit < 8e-6 * rate < 1.1 * mbit
    assert 2 * DELAY_MS <= 1e3 * rtt_s < 10 * DELAY_MS
    assert not inside["is_relayed"]
