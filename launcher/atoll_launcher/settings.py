"""The settings of `atoll run`, and the environment that it gives to each island.

Settings come from defaults, a TOML file, the environment and the command line, in increasing order
of precedence. The file has two tables:

    [run]               # fields of RunSettings
    islands = 3
    [session]           # fields of the islands' SessionSettings
    silence_s = 3.0
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from atoll.control.rpc.relay_options import RelaySettings
from atoll.control.trust.exposure import is_loopback
from atoll.errors import ConfigError
from atoll.session.link_ports import SAME_OUTSIDE, marketplace_address
from atoll.system import job_seed
from atoll.system.config import (
    PREFIX,
    Loaded,
    SessionSettings,
    advertised_hosts,
    load,
    parse_address,
    parse_hosts,
    read_toml,
    setting,
    unknown_variables,
    variables,
)
from atoll_launcher.inside.request import parse_method, parse_options
from atoll_launcher.machine.accelerators import Accelerators
from atoll_launcher.machine.own_address import address_towards
from atoll_launcher.machine.spot import parse_spot
from atoll_launcher.sinks.targets import parse_track, webhook_of

TOKEN_VARIABLE = "ATOLL_TOKEN"
"""An alternative to --token that does not show up in process lists."""
# The launcher decides these for every island.
SET_BY_LAUNCHER = frozenset(
    {"coordinator", "job", "island", "shard", "shards", "metrics_port", "log_dir", "restart"}
    | {"link_slot", "link_slots", "deputies", "is_home"}
)
_TASK_COUNTS = ("SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MV2_COMM_WORLD_SIZE")
"""A scheduler that has started several launchers says so in one of these."""


def _check_host(text: str) -> None:
    """Raises ValueError unless `text` is a single address without a port."""
    is_ipv6 = text.count(":") > 1
    if (":" in text and not is_ipv6) or len(parse_hosts(text)) > 1:
        raise ValueError("expected one address without a port, which --master-port sets")


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSettings(RelaySettings):
    """The options of `atoll run` that can also be set in a file or in the environment."""

    islands: int = setting(1, "Islands to start on this machine.", minimum=1, maximum=1024)
    nproc_per_node: int | None = setting(
        None,
        "Processes per island on this machine, started and stopped together. RANK, WORLD_SIZE, "
        "MASTER_ADDR and so on describe the island, as with torchrun; not set: as many as the "
        "command or its trainer would use, or else one, without those variables.",
        minimum=1,
        maximum=256,
    )
    nnodes: int = setting(
        1,
        "Number of machines in the island, each with --nproc-per-node processes; run this command "
        "on each with its own --node-rank.",
        minimum=1,
        maximum=1024,
    )
    node_rank: int = setting(0, "This machine's rank in its island, from 0.", minimum=0)
    master_addr: str | None = setting(
        None, "Address of the island's first machine, as the others reach it.", check=_check_host
    )
    master_port: int = setting(
        29500,
        "Port on the first machine that the island's other launchers connect to.",
        minimum=1,
        maximum=65535,
    )
    accelerators: int | None = setting(
        None,
        "Accelerators per island, exclusive if there are enough; 0: every island sees them all; "
        "not set: --nproc-per-node, or else an equal share of the free ones. With 1 or more, a "
        "machine that shows none is refused.",
        minimum=0,
        maximum=1024,
    )
    min_islands: int | None = setting(
        None,
        "Minimum number of islands; not set: the job starts with all of them, and continues "
        "while one is left.",
        minimum=1,
    )
    job: str | None = setting(None, "Name of the job; not set: the script's, or the joined job's.")
    method: str | None = setting(
        None,
        "Method for a Transformers, TRL or Lightning trainer or for on_island, unless the script "
        "names one, such as DiLoCo; not set: Auto.",
        check=parse_method,
    )
    method_options: str | None = setting(
        None, "Arguments of that method, such as sync_every=100,codec=int8.", check=parse_options
    )
    no_callback: bool = setting(False, "Do not give such a trainer atoll's callback.")
    drain_slow: bool = setting(
        False,
        "Let the job drain any site whose slow link makes it end later; one site's is enough.",
    )
    listen: str = setting(
        "127.0.0.1:0",
        "HOST:PORT of this launcher's coordinator; port 0: any. With --join that is a deputy, by "
        "default on all interfaces and the port of --join.",
        check=parse_address,
    )
    no_deputy: bool = setting(
        False, "Run no standby coordinator here; with --standalone, admit none to the job."
    )
    max_restarts: int = setting(
        3, "Maximum restarts of each island within ten minutes; 0: none.", minimum=0
    )
    hang_s: float = setting(
        600.0,
        "Restart an island that has neither trained nor done other work for this many seconds, "
        "once the model is safe elsewhere; 0: never.",
        minimum=0,
    )
    log_dir: Path | None = setting(  # noqa: RUF009 - not mutable
        None, "Folder of the islands' logs; not set: .atoll/<job>-<time>/."
    )
    share_logs: bool = setting(
        False,
        "Let the job's operator read the script's output and errors, also if its data is private.",
    )
    no_local_checkpoints: bool = setting(
        False,
        "Write no checkpoints to the log folder. Without ATOLL_CHECKPOINT_URL the model is then "
        "lost unless the script saves it.",
    )
    quiet: bool = setting(False, "Do not show what the islands print; their logs have it.")
    plain: bool = setting(
        False, "Print a line for every event and round, and the output of all islands."
    )
    metrics_port: int = setting(
        0,
        "First of the consecutive metrics ports of the coordinator and the islands; 0: any; "
        "-1: none.",
        minimum=-1,
        maximum=65535,
    )
    threads: int | None = setting(
        None,
        "OMP_NUM_THREADS of each process; not set: inherited, or else an equal share of the cores.",
        minimum=1,
    )
    launchers: int = setting(
        1, "Number of launchers that share this machine's cores.", minimum=1, maximum=1024
    )
    store: str = setting(
        "memory",
        "Where the coordinator keeps its state: memory, sqlite:PATH (or PATH), or "
        "etcd://HOST:PORT[,HOST:PORT]/PREFIX. With --join, the job's etcd, for the deputy.",
    )
    authority: Path | None = setting(  # noqa: RUF009 - not mutable
        None,
        "Folder of the job's authority (atoll certs init). The coordinator and all links then "
        "require certificates, which joining islands get with a token. With --join, a copy of it "
        "lets this machine's deputy sign.",
    )
    insecure: bool = setting(
        False, "Listen beyond this machine without certificates, on a network that you trust."
    )
    events: Path | None = setting(  # noqa: RUF009 - not mutable
        None, "File that receives events as JSON lines."
    )
    track: str | None = setting(
        None,
        "Write the curves of all islands to tensorboard[:DIR],wandb[:PROJECT].",
        check=parse_track,
    )
    notify: str | None = setting(
        None,
        "Webhook or shell command to notify of lost islands, stalls and the job's end.",
        check=webhook_of,
    )
    spot: str | None = setting(
        None,
        "Leave gracefully on this cloud's preemption notice: aws, gcp or azure.",
        check=parse_spot,
    )
    preemptible: bool = setting(
        False,
        "Exit with 75 after leaving on SIGTERM or a notice, so that a scheduler starts this "
        "command again, and with 0 after atoll stop, so that it does not. A pool's token implies "
        "both, and --spot with --join the first.",
    )

    def conflict(self) -> tuple[tuple[str, ...], str] | None:
        """Returns the names of conflicting fields and an explanation, or None."""
        if self.node_rank >= self.nnodes:
            why = "set --nnodes to the number of machines; --node-rank counts them from 0"
            return ("nnodes", "node_rank"), why
        if self.nnodes > 1 and self.master_addr is None:
            return ("nnodes",), "set --master-addr, the address of the first machine, on all"
        if self.nnodes > 1 and self.islands > 1:
            why = "an island of several machines needs a launcher of its own; leave out --islands"
            return ("nnodes", "islands"), why
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class AllSettings:
    """All settings of `atoll run`, and warnings for the user."""

    run: Loaded[RunSettings]
    session: Loaded[SessionSettings]
    session_variables: Mapping[str, str]
    """The file's [session] table as environment variables."""
    warnings: tuple[str, ...]


def option_name(key: str) -> str:
    """Returns the command-line option for a setting."""
    return "--" + key.replace("_", "-")


def load_settings(
    config: Path | None, env: Mapping[str, str], options: Mapping[str, object]
) -> AllSettings:
    """Reads all settings; `options` are those given on the command line. Raises ConfigError."""
    tables = read_toml(config, ["run", "session"]) if config else {}
    session_table = tables.get("session")
    for key in session_table.values if session_table else ():
        if key in SET_BY_LAUNCHER:
            raise ConfigError(
                f"{config} [session]: '{key}' is set by the launcher for each island; remove it"
            )
    run = load(
        RunSettings, toml=tables.get("run"), env=env, overrides=options, override_name=option_name
    )
    session = load(SessionSettings, toml=session_table, env=env)
    from_file = {} if session_table is None else session_table.values
    known = [*variables(RunSettings), *variables(SessionSettings), TOKEN_VARIABLE]
    return AllSettings(
        run=run,
        session=session,
        session_variables={
            PREFIX + key.upper(): str(value)
            for key, value in from_file.items()
            if not env.get(PREFIX + key.upper())
        },
        warnings=tuple(unknown_variables(env, known)),
    )


def default_advertise_host(settings: AllSettings) -> str | None:
    """Returns what a marketplace's machine and a node of a multi-node island advertise by default.

    Returns None for any other machine, or if the user has set an address.
    """
    run = settings.run.value
    session = settings.session.value
    outside = marketplace_address(session.link_port, os.environ)
    if settings.session.origins["advertise_host"] != "default":
        lacks_ports = session.link_port >= SAME_OUTSIDE and ":" not in session.advertise_host
        return outside if lacks_ports else None  # `atoll up` always names the host.
    if run.nnodes == 1 or run.master_addr is None:
        return outside
    own = run.master_addr if run.node_rank == 0 else address_towards(run.master_addr)
    return f"{outside},{own}" if outside else own


def advertise_variables(advertise: str, bind_host: str) -> dict[str, str]:
    """Translates --advertise into the islands' variables.

    `bind_host` is where they would otherwise listen. Raises ConfigError.
    """
    try:
        hosts = advertised_hosts(advertise)
    except ValueError as error:
        raise ConfigError(f"--advertise {advertise!r}: {error}") from None
    island_env = {"ATOLL_ADVERTISE_HOST": advertise}
    if is_loopback(bind_host) and not all(is_loopback(host) for host in hosts):
        island_env["ATOLL_BIND_HOST"] = "::" if any(":" in host for host in hosts) else "0.0.0.0"
    return island_env


def option_variables(**options: object) -> dict[str, str]:
    """Translates the given options that are the islands' settings. Raises ConfigError."""
    given = {key: value for key, value in options.items() if value is not None}
    load(SessionSettings, overrides=given, override_name=option_name)
    return {PREFIX + key.upper(): str(value) for key, value in given.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class IslandPlan:
    """The configuration of one island, which stays the same across restarts."""

    name: str
    coordinator: str
    job: str
    metrics_port: int
    log_dir: Path
    threads: int | None
    """The value of OMP_NUM_THREADS. None keeps the launcher's value."""
    shards: int | None = None
    """The number of local processes. None means one process without shard variables."""
    accelerators: Accelerators | None = None
    """With None the island sees the launcher's accelerators."""
    nodes: int = 1
    node: int = 0
    """This machine's rank among the island's nodes."""
    master_addr: str = "127.0.0.1"
    link_slot: int = 0
    """Its turn among the launcher's `link_slots` islands at fixed ports; 0 slots without such."""
    link_slots: int = 0
    workers: tuple[IslandPlan, ...] = ()
    """An elastic island's workers. Its own process is then their gateway."""

    @property
    def count(self) -> int:
        """The number of its processes on this machine."""
        return self.shards or 1

    @property
    def world_size(self) -> int:
        """The number of its processes on all machines."""
        return self.count * self.nodes

    def rank(self, local: int) -> int:
        """Converts a process's local rank into its rank within the island."""
        return self.node * self.count + local

    def label(self, local: int) -> str:
        """Returns the name of a process in output and log files."""
        return self.name if self.world_size == 1 else f"{self.name}.{self.rank(local)}"


def island_environment(
    plan: IslandPlan,
    attempt: int,
    env: Mapping[str, str],
    session_variables: Mapping[str, str],
    *,
    local: int = 0,
    master_port: int = 0,
) -> dict[str, str]:
    """Returns the environment for the island's process with local rank `local`.

    It is based on `env`, without the launcher's own settings, which the island would warn about as
    unknown. The island's process group meets at `master_port`.
    """
    launcher_only = {*variables(RunSettings), TOKEN_VARIABLE} - set(variables(SessionSettings))
    inherited = {name: value for name, value in env.items() if name not in launcher_only}
    earlier = env.get("ATOLL_RESTART", "")  # restarts of the launcher itself
    slots = {"ATOLL_LINK_SLOT": str(plan.link_slot), "ATOLL_LINK_SLOTS": str(plan.link_slots)}
    return {
        **session_variables,
        **inherited,
        **job_seed.variables(plan.job, env),
        "ATOLL_COORDINATOR": plan.coordinator,
        "ATOLL_JOB": plan.job,
        "ATOLL_ISLAND": plan.name,
        "ATOLL_METRICS_PORT": str(plan.metrics_port + (local if plan.metrics_port > 0 else 0)),
        "ATOLL_LOG_DIR": str(plan.log_dir),
        "ATOLL_RESTART": str(attempt + (int(earlier) if earlier.isdecimal() else 0)),
        "PYTHONUNBUFFERED": "1",
        **({} if plan.threads is None else {"OMP_NUM_THREADS": str(plan.threads)}),
        **(slots if plan.link_slots else {}),
        **_group_variables(plan, local, master_port, env),
        **(plan.accelerators.environment(local) if plan.accelerators else {}),
    }


def _group_variables(
    plan: IslandPlan, local: int, master_port: int, env: Mapping[str, str]
) -> dict[str, str]:
    """Returns the variables that torch.distributed.init_process_group reads.

    Scripts and libraries change their ways if these exist. So a lone process gets only those that
    it would inherit from `env` alone, with its island's values.
    """
    rank, size = str(plan.rank(local)), str(plan.world_size)
    group = {
        "RANK": rank,
        "LOCAL_RANK": str(local),
        "GROUP_RANK": str(plan.node),
        "WORLD_SIZE": size,
        "LOCAL_WORLD_SIZE": str(plan.count),
        "MASTER_ADDR": plan.master_addr,
        "MASTER_PORT": str(master_port),
        "TORCHELASTIC_RUN_ID": plan.name,
    }
    if plan.shards is not None or plan.nodes > 1:
        return group | {"ATOLL_SHARD": rank, "ATOLL_SHARDS": size}
    if any(env.get(name, "1") != "1" for name in _TASK_COUNTS):
        return group  # Libraries would take their ranks from the scheduler's tasks.
    return {name: value for name, value in group.items() if name in env}
