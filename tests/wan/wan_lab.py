"""Controls the network emulator: starts it, runs processes on its hosts, and changes its links.

    with Lab.start(load("transatlantic")) as lab:
        process = lab.spawn(0, [sys.executable, "island.py"], env)
        lab.tell("link 0 1 rate 50")
        ...
        print(lab.report())

It needs root, /dev/net/tun and the emulator (`make build-wan/wan_emulator`). Leaving the context
removes the processes, the namespaces and the control socket.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from wan_profile import Profile

ROOT = Path(__file__).resolve().parents[2]
START_TIMEOUT_S = 20.0
ANSWER_TIMEOUT_S = 10.0


class LabError(RuntimeError):
    """The machine or the emulator failed. The message is one line."""


def emulator() -> Path | None:
    """Returns the newest emulator that was built in this checkout."""
    built = [ROOT / folder / "wan_emulator" for folder in ("build-wan", "build-native")]
    there = [path for path in built if path.is_file()]
    return max(there, key=lambda path: path.stat().st_mtime, default=None)


def why_not() -> str | None:
    """Returns the reason why this machine cannot run a laboratory, or None."""
    if os.geteuid() != 0:
        return "needs root, to make network namespaces"
    if not Path("/dev/net/tun").exists():
        return "needs /dev/net/tun"
    if shutil.which("nsenter") is None:
        return "needs nsenter (Debian: util-linux)"
    if emulator() is None:
        return "needs the emulator: make build-wan/wan_emulator"
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The emulator's statistics since the last mark."""

    packets: int
    late_p50_us: int
    late_p99_us: int
    late_most_us: int
    is_void: bool
    hosts: tuple[dict[str, int], ...]

    def dropped(self, why: str) -> int:
        """Returns the number of packets dropped for the reason `why`: full, lost or cut."""
        return sum(host[f"dropped_{why}"] for host in self.hosts)


class Lab:
    """A running emulator. Its methods raise LabError when it is gone or refuses."""

    def __init__(self, name: str, hosts: int, process: subprocess.Popen[str], control: Path):
        self.name = name
        self.hosts = hosts
        self._process = process
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(ANSWER_TIMEOUT_S)
        self._socket.connect(str(control))
        self._lines: IO[str] = self._socket.makefile("rw")
        self._spawned: list[subprocess.Popen[str]] = []

    @staticmethod
    @contextlib.contextmanager
    def start(
        profile: Profile,
        *,
        mtu: int = 1500,
        congestion: str | None = None,
        offload: bool = True,
        seed: int = 1,
    ) -> Iterator[Lab]:
        """Creates the profile's hosts and links. `congestion` overrides the TCP algorithm."""
        if (reason := why_not()) is not None:
            raise LabError(reason)
        name = f"wan{os.getpid()}"
        with tempfile.TemporaryDirectory(prefix="atoll-wan-") as folder:
            control = Path(folder) / "control"
            command = [str(emulator()), "--name", name, "--hosts", str(len(profile.hosts))]
            command += ["--control", str(control), "--mtu", str(mtu), "--seed", str(seed)]
            command += ["--offload", "on" if offload else "off"]
            command += ["--congestion", congestion] if congestion else []
            process = subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
            )
            try:
                _wait_until_ready(process)
                lab = Lab(name, len(profile.hosts), process, control)
                try:
                    for line in profile.commands():
                        lab.tell(line)
                    yield lab
                finally:
                    lab._end_spawned()
            finally:
                process.send_signal(signal.SIGTERM)
                process.communicate(timeout=START_TIMEOUT_S)

    def tell(self, line: str) -> str:
        """Gives the emulator a command (emulator/control.h) and returns its answer."""
        try:
            self._lines.write(line + "\n")
            self._lines.flush()
            answer = self._lines.readline().strip()
        except OSError as error:
            raise LabError(f"the emulator does not answer: {error}") from error
        if not answer:
            raise LabError("the emulator is gone")
        if answer.startswith("error: "):
            raise LabError(f"the emulator refuses '{line}': {answer.removeprefix('error: ')}")
        return answer

    def mark(self) -> None:
        """Resets the statistics."""
        self.tell("mark")

    def report(self) -> Report:
        """Returns the statistics since the last mark, or since the start."""
        values: dict[str, Any] = json.loads(self.tell("report"))
        return Report(is_void=values.pop("void"), hosts=tuple(values.pop("hosts")), **values)

    def address(self, host: int) -> str:
        """Returns the IP address of a host."""
        return f"10.77.0.{host + 1}"

    def spawn(
        self, host: int, command: Sequence[str], environment: Mapping[str, str], **options: Any
    ) -> subprocess.Popen[str]:
        """Starts a process on a host; it is killed with the laboratory."""
        inside = ["nsenter", f"--net=/run/netns/{self.name}-{host}", *command]
        process = subprocess.Popen(inside, env=dict(environment), text=True, **options)
        self._spawned.append(process)
        return process

    def _end_spawned(self) -> None:
        for process in self._spawned:
            process.kill()
            process.wait()


def _wait_until_ready(process: subprocess.Popen[str]) -> None:
    assert process.stdout is not None
    assert process.stderr is not None
    if select.select([process.stdout], [], [], START_TIMEOUT_S)[0] and process.stdout.readline():
        return
    process.kill()
    lines = process.stderr.read().strip().splitlines()
    raise LabError(lines[-1] if lines else "the emulator did not start in time")
