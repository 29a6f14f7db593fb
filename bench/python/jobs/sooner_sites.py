"""Runs one case of sooner.py on the emulated network, checks its outcome, and reads its times."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests" / "wan"))

from sooner_cases import (
    CONGESTION,
    KILLS_EVERY_S,
    ROUND_TRIP_MS,
    THIN_UPLINK,
    Case,
    Recipe,
    Result,
)
from wan_lab import ROOT, Lab
from wan_profile import Profile, load, parse

RECIPE = Path(__file__).with_name("sooner_recipe.py")
ATOLL = (sys.executable, "-m", "atoll_launcher")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TIMEOUT_S, _POLL_S = 3600.0, 0.05
KEEPS_MEMORY = {"MALLOC_TRIM_THRESHOLD_": str(1 << 32), "MALLOC_MMAP_THRESHOLD_": str(1 << 25)}
"""A paced run keeps freed memory, as a GPU's allocator does. Otherwise every step would fault in
its gradients' pages anew."""


class CaseFailed(RuntimeError):
    """A run has not done what the recipe does alone, so its time means nothing."""


class Sites:
    """The processes of a case. Each site has a host, and a folder of its number with its log."""

    def __init__(self, lab: Lab, case: Case, folder: Path) -> None:
        self._lab, self._case = lab, case
        self.folders = [folder / str(site) for site in range(case.sites)]
        self.loads: list[tuple[float, float]] = []
        """The time and the machine's load average, at each look."""
        self.kills = 0
        self._kill_at_s: float | None = None
        self._draw = random.Random(0)
        self._running: list[subprocess.Popen[str]] = []
        self._environment = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        for site in self.folders:
            site.mkdir(parents=True)
        self._command = [sys.executable, str(RECIPE), *case.recipe.arguments]
        if case.recipe.layers:
            self._environment |= KEEPS_MEMORY
        else:
            self._command = trl_command(case.recipe, self.folders)

    def start(self) -> None:
        if self._case.is_ddp:
            self._start_ddp()
        elif self._case.sites > 1:
            self._start_job()
        else:
            self._start(0, [], {})

    def wait(self) -> None:
        """Raises CaseFailed unless all sites end with exit code 0."""
        self._until(lambda: all(process.poll() == 0 for _, process in self._awaited()))

    def _awaited(self) -> list[tuple[Path, subprocess.Popen[str]]]:
        """A site that is still starting again when the others have saved has missed the job."""
        sites = [*zip(self.folders, self._running, strict=False)]
        if self._case.has_thin_uplink:  # That site is drained.
            return sites[:-1]
        if self._case.has_churn and _has_saved(self.folders[0]):
            return [one for one in sites if one is sites[0] or _has_trained(one[0])]
        return sites

    def stop(self) -> None:
        """Lets the launchers end their islands, which the laboratory does not know."""
        for process in self._running:
            process.send_signal(signal.SIGINT)
        for process in self._running:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(30)

    def _start_ddp(self) -> None:
        ranks = self._case.sites
        self._command.append(f"--ddp={ranks}")
        group = {"MASTER_ADDR": self._lab.address(0), "MASTER_PORT": "7000"}
        group |= {"WORLD_SIZE": str(ranks), "LOCAL_RANK": "0", "GLOO_SOCKET_IFNAME": "wan0"}
        for site in range(ranks):
            self._start(site, [], group | {"RANK": str(site)})

    def _start_job(self) -> None:
        """Follows docs/start/recipe.md. A site waits for the coordinator by itself."""
        lab, case, host = self._lab, self._case, f"{self._lab.address(0)}:7000"
        run = [*ATOLL, "run", "--plain", "--job", "sooner", "--events", "events"]
        if case.method_options:
            run += ["--method-options", case.method_options]
        if case.has_churn:  # By default a launcher gives up after three restarts in ten minutes.
            run.append("--max-restarts=1000")
        if case.has_thin_uplink:
            run.append("--drain-slow")
        self._ask_host("certs", "init", "--job", "sooner")
        hosting = ["--standalone", "--min-islands", str(case.sites), "--authority", "certs"]
        hosting += ["--listen", "0.0.0.0:7000", "--advertise", lab.address(0)]
        self._start(0, [*run, *hosting], {})
        for site in range(1, case.sites):
            token = self._ask_host("token", "--enroll", host, "--island", f"site{site}").split()[0]
            joining = ["--join", host, "--advertise", lab.address(site)]
            self._start(site, [*run, *joining], {"ATOLL_TOKEN": token})

    def _ask_host(self, *words: str) -> str:
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = self._lab.spawn(0, [*ATOLL, *words], os.environ, cwd=self.folders[0], **pipes)
        answer, problem = process.communicate(timeout=TIMEOUT_S)
        if process.returncode:
            raise CaseFailed(f"atoll {words[0]}: {problem}")
        return answer

    def _start(self, site: int, launcher: list[str], variables: dict[str, str]) -> None:
        case, command = self._case, [*launcher, *self._command]
        variables = variables | {"SOONER_SLOWER": str(case.stretch / case.speeds[site])}
        if case.is_killed and site == case.sites - 1:
            variables["SOONER_KILL_AT"] = str(case.recipe.steps // 3)
        if not case.recipe.layers:  # A site that computes has one core, for its launcher too.
            cores = sorted(os.sched_getaffinity(0))
            command = ["taskset", "--cpu-list", str(cores[site % len(cores)]), *command]
        with (self.folders[site] / "log").open("w") as log:
            place = {"cwd": self.folders[site], "stdout": log, "stderr": log}
            # Linux divides the cores among sessions, and each island has its own. In one session,
            # the coordinator and all launchers together would get the share of one island.
            place["start_new_session"] = True
            self._running.append(
                self._lab.spawn(site, command, self._environment | variables, **place)
            )

    def _until(self, happened: Callable[[], object]) -> None:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not happened():
            self.loads.append((time.time(), os.getloadavg()[0]))
            if self._case.has_churn:
                self._kill_if_due()
            for site, process in self._awaited():
                if code := process.poll():
                    last = (site / "log").read_text()[-2000:]
                    raise CaseFailed(f"site {site.name} ended with exit code {code}:\n{last}")
            if time.monotonic() > deadline_s:
                raise CaseFailed(f"the sites still ran after {TIMEOUT_S:g} s")
            time.sleep(_POLL_S)

    def _kill_if_due(self) -> None:
        """Kills from the first step's end to the last one's. The hosting site is spared."""
        notes = _notes_of(self.folders[0])
        if "ends" not in notes or f"ends {self._case.recipe.steps} " in notes:
            return
        if self._kill_at_s is None:
            self._kill_at_s = time.monotonic() + KILLS_EVERY_S
        if time.monotonic() >= self._kill_at_s:
            self._kill_at_s += KILLS_EVERY_S
            victim = self._draw.choice(self.folders[1:]) / "pid"
            if victim.exists():  # Otherwise it is still starting.
                os.kill(int(victim.read_text()), signal.SIGKILL)
                victim.unlink()
                self.kills += 1

    def events(self, kind: str) -> list[dict[str, str]]:
        """Returns those of the hosting launcher so far."""
        path = self.folders[0] / "events"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [event for event in map(json.loads, lines) if event["kind"] == kind]


def _notes_of(site: Path) -> str:
    path = site / "times"
    return path.read_text() if path.exists() else ""


def _has_saved(site: Path) -> bool:
    return "saved" in _notes_of(site)


def _has_trained(site: Path) -> bool:
    """Returns whether the site's present process has taken a step, or has come for the end."""
    since_ready = _notes_of(site).rpartition("ready")[2]
    return (site / "pid").exists() and bool(since_ready.split("\n")[1])


def trl_command(recipe: Recipe, folders: list[Path]) -> list[str]:
    """Also puts its data into the folders."""
    from huggingface_hub import snapshot_download

    snapshot_download(MODEL, allow_patterns=["*.json", "model.safetensors", "merges.txt"])
    for site in folders:
        (site / "rows").mkdir()
        (site / "rows" / "train.jsonl").write_text(_rows(recipe.answers))
    settings = (
        f"--model_name_or_path {MODEL} --dataset_name rows --output_dir out --use_peft true "
        f"--learning_rate 1e-3 --per_device_train_batch_size 8 --report_to none --use_cpu true "
        f"--bf16 false --max_steps {recipe.steps}"
    )
    return [str(Path(sys.executable).with_name("trl")), "sft", *settings.split()]


def _rows(answers: int) -> str:
    """Returns the rows of the example. Each goes on with further questions and their answers."""
    lines = (ROOT / "examples" / "harbor.jsonl").read_text().splitlines()
    rows = [json.loads(line) for line in lines]
    texts = [f" {row['prompt']} {row['completion']}" for row in rows]
    for at, row in enumerate(rows):
        row["completion"] += "".join(
            texts[(at + 9 * more) % len(rows)] for more in range(1, answers)
        )
    return "".join(json.dumps(row) + "\n" for row in rows)


def network_of(case: Case) -> Profile:
    mbit = case.recipe.mbit
    if case.recipe.profile:
        real = load(case.recipe.profile)
        scale = mbit / real.hosts[0].up_mbit
        links = {at: replace(x, rate_mbit=x.rate_mbit * scale) for at, x in real.links.items()}
        return replace(real, links=links).with_everywhere(up_mbit=mbit, down_mbit=mbit)
    hosts = "".join(f'[[host]]\nname = "site{site}"\n' for site in range(max(2, case.sites)))
    network = parse(hosts, case.name)
    network = network.with_everywhere(up_mbit=mbit, down_mbit=mbit, delay_ms=ROUND_TRIP_MS / 2)
    if case.has_thin_uplink:
        thin = replace(network.hosts[-1], up_mbit=THIN_UPLINK * mbit)
        return replace(network, hosts=(*network.hosts[:-1], thin))
    return network


def stretched(network: Profile, by: float) -> Profile:
    """Returns the network on which everything takes so many times as long."""
    hosts = [
        replace(x, up_mbit=x.up_mbit / by, down_mbit=x.down_mbit / by, queue_ms=x.queue_ms * by)
        for x in network.hosts
    ]
    links = {
        pair: replace(x, rate_mbit=x.rate_mbit / by, delay_ms=x.delay_ms * by)
        for pair, x in network.links.items()
    }
    return replace(network, hosts=tuple(hosts), links=links)


def measure(case: Case, folder: Path) -> Result:
    """Raises CaseFailed, or LabError if this machine cannot emulate a network."""
    network = stretched(network_of(case), case.stretch)
    with Lab.start(network, congestion=CONGESTION) as lab, contextlib.ExitStack() as stack:
        sites = Sites(lab, case, folder)
        stack.callback(sites.stop)
        began_s = time.time()
        sites.start()
        sites.wait()
        exit_s = (time.time() - began_s) / case.stretch

    times: dict[tuple[str, int], list[float]] = {}
    for path in folder.glob("*/times"):
        notes = [*map(str.split, path.read_text().splitlines())]
        # A restarted process is ready a second time, which does not count.
        for key, at_s in {(what, int(step)): at_s for what, step, at_s in notes[::-1]}.items():
            times.setdefault(key, []).append(round((float(at_s) - began_s) / case.stretch, 2))
    ready_s = max(times.get(("ready", 0), [0.0]))
    _check(case, sites, saved=len(times.get(("saved", case.recipe.steps), ())))
    trained_from_s = began_s + ready_s * case.stretch
    git = ["git", "-C", str(ROOT), "describe", "--always", "--exclude=*"]
    return Result(
        steps=case.recipe.steps,
        ready_s=ready_s,
        first_step_s=max(times.get(("begins", 1), [0.0])),
        step_ends_s=[max(times[key]) for key in sorted(times) if key[0] == "ends"],
        saved_s=max(times.get(("saved", case.recipe.steps), [0.0])),
        exit_s=round(exit_s, 2),
        kills=sites.kills,
        choice="".join(event["message"] for event in sites.events("choice")[-1:]),
        commit=subprocess.run(git, capture_output=True, text=True, check=False).stdout.strip(),
        load=round(statistics.fmean(x for at_s, x in sites.loads if at_s > trained_from_s), 1),
    )


def _check(case: Case, sites: Sites, *, saved: int) -> None:
    staying = sites.folders[:-1] if case.has_thin_uplink else sites.folders
    if case.has_churn:  # A site that was killed near the end may come back after it.
        staying = [site for site in staying if _has_trained(site)]
    if case.recipe.layers and saved < len(staying):
        raise CaseFailed(f"only {saved} of {case.sites} sites ended at step {case.recipe.steps}")
    if case.is_killed and not (sites.folders[-1] / "killed").exists():
        raise CaseFailed("the site was not killed")
    if case.has_thin_uplink and "it was drained" not in (sites.folders[-1] / "log").read_text():
        raise CaseFailed("the site with the thin uplink was not drained")
    savers = sites.folders[:1] if case.is_ddp else staying
    models = [[path.read_bytes() for path in site.glob("out/*.safetensors")] for site in savers]
    if not models[0] or any(model != models[0] for model in models):
        raise CaseFailed("the sites have not all saved the same model")
