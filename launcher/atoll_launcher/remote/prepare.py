"""Checks the hosts and prepares the certificates before `atoll up` starts anything."""

from __future__ import annotations

import asyncio
import io
import shutil
import tarfile
import time
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import atoll
from atoll.control.trust.authority import Authority, fingerprint
from atoll.control.trust.clocks import TOLERANCE_S
from atoll_launcher import exit_codes
from atoll_launcher.exit_codes import LauncherError
from atoll_launcher.remote import up_commands
from atoll_launcher.remote.request import CoordinatorTable, MachineTable, UpRequest
from atoll_launcher.remote.unfinished import job_folder
from atoll_launcher.trust.certs import make_authority, make_token

COMMAND_TIMEOUT_S = 60.0
DAYS = 365.0
NO_SCRIPT, UNREACHABLE = 7, 255
_NO_SSH = "cannot be reached by ssh"
COPIED_ENTRIES = ("ca.pem", "ca.key", "coordinator")
"""The entries of the authority's folder that are copied to the coordinator's machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobAuthority:
    """The job's certificate authority: local in `folder`, on the coordinator in `remote_folder`."""

    folder: Path
    remote_folder: str
    fingerprint: str
    offset_s: float = 0.0
    """How far the coordinator's clock is ahead of this machine's."""

    def token(self, address: str, island: str) -> str:
        """Returns a join token that is valid once, for 15 minutes."""
        return make_token(self.folder, address, island, "15m", offset_s=self.offset_s)


def load_or_create_authority(request: UpRequest) -> JobAuthority:
    """Loads the job's authority from `.atoll`, creating it if needed. Raises ConfigError."""
    name = request.job.name
    folder = job_folder(request) / "certs"
    if not (folder / "ca.key").exists():
        make_authority(name, folder, days=DAYS)
    authority = Authority.load(folder)
    if authority.job != name:
        raise LauncherError(f"{folder} is the authority of job '{authority.job}'; move it away")
    if authority.certificate.not_valid_after_utc <= datetime.now(UTC):
        raise LauncherError(
            f"the authority in {folder} has expired; extend it: atoll certs extend --dir {folder}"
        )
    return JobAuthority(
        folder=folder.resolve(),
        remote_folder=str(folder),
        fingerprint=fingerprint(authority.certificate),
    )


def require_ssh(request: UpRequest) -> None:
    """Raises LauncherError if the job needs ssh and this machine has none."""
    machines = (request.coordinator, *request.hosts.values())
    if not shutil.which("ssh") and not all(machine.is_local for machine in machines):
        raise LauncherError("ssh is not installed here; on Debian: apt-get install openssh-client")


async def check_hosts(request: UpRequest, *, is_continued: bool = False) -> list[str]:
    """Checks that every host is reachable and has the script and this release of atoll.

    Raises a LauncherError that lists all problems and their remedies. A run that `is_continued`
    goes on without some hosts that are down, which are returned.
    """
    checks: list[tuple[str, MachineTable, str]] = [("coordinator", request.coordinator, "")]
    checks += [(name, host, request.job.script) for name, host in request.hosts.items()]
    require_ssh(request)
    results = await asyncio.gather(*(_check_host(*args) for args in checks))
    of_hosts = dict(zip(request.hosts, results[1:], strict=True))
    down = [name for name, problem in of_hosts.items() if _NO_SSH in problem and is_continued]
    spared = [of_hosts[name] for name in down] if len(down) < len(of_hosts) else []
    if problems := [problem for problem in results if problem and problem not in spared]:
        raise LauncherError("; ".join(problems), exit_codes.CANNOT_JOIN)
    return down


async def _check_host(name: str, machine: MachineTable, script: str) -> str:
    """Returns a description of a host's problem, or an empty string if it has none."""
    code, output = await run_command(up_commands.check(machine, script), b"")
    lines = [line for line in output.splitlines() if line.strip()] or ["it said nothing"]
    if code == UNREACHABLE and not machine.is_local:
        return (
            f"{name}: {machine.ssh} {_NO_SSH} ({lines[-1].strip()}); this must work "
            f"without a password: {up_commands.ssh_try(machine)}"
        )
    if code == NO_SCRIPT:
        where = machine.dir or "the login directory"
        return f"{name}: no script {script} in {where}; copy it there, or set dir or [job] copy"
    if code:
        table = "coordinator" if isinstance(machine, CoordinatorTable) else f"hosts.{name}"
        return (
            f"{name}: {machine.interpreter} has no atoll ({lines[-1].strip()}); install it there, "
            f"set [job] wheels, or name the right interpreter: [{table}] python = ..."
        )
    own = f"atoll {atoll.__version__}"
    if own not in lines:
        return f"{name}: has {lines[-1].strip()}, this machine {own}; install the same release"
    return ""


async def send_authority(request: UpRequest, trust: JobAuthority) -> JobAuthority:
    """Copies the authority to the coordinator's machine, which signs joiners' certificates.

    Returns the authority, which now dates its tokens by that machine's clock. Raises LauncherError.
    """
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for part in COPIED_ENTRIES:
            tar.add(trust.folder / part, arcname=part)
    argv = up_commands.send_folder(request.coordinator, trust.remote_folder)
    code, output = await run_command(argv, data.getvalue())
    if code:
        raise LauncherError(
            f"coordinator: the authority could not be copied to {request.coordinator.ssh}: "
            f"{output.strip() or code}",
            exit_codes.CANNOT_JOIN,
        )
    times = [float(line) for line in output.splitlines() if line.strip().isdecimal()]
    offset_s = times[-1] - time.time() if times else 0.0
    return replace(trust, offset_s=offset_s) if abs(offset_s) > TOLERANCE_S else trust


async def run_command(
    argv: tuple[str, ...], data: bytes, timeout_s: float | None = COMMAND_TIMEOUT_S
) -> tuple[int, str]:
    """Runs a command with `data` on stdin, and returns its exit code and output."""
    process = await asyncio.create_subprocess_exec(
        *argv,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        start_new_session=True,
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(data), timeout_s)
    except TimeoutError:
        process.kill()
        await process.wait()
        return UNREACHABLE, f"no answer within {timeout_s:.0f} s"
    return process.returncode or 0, output.decode("utf-8", errors="replace")
