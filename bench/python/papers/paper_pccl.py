"""PCCL: an all-reduce on uneven wide-area networks, beside the floor, gloo and PCCL itself."""

from __future__ import annotations

import contextlib
import importlib.util
import time
from statistics import median
from typing import TYPE_CHECKING, Any

import wan_group
from measured import Record, Rows
from paced_jobs import laboratory
from paper import Goal, Paper, Parts, Section
from wan_group import Group
from wan_profile import load

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MIB = 1 << 20
NETWORKS = {"three-continents": 64 * MIB, "home-uplinks": 4 * MIB}
"""Each profile's vector, for which the floor is some seconds."""
TIMED_OPS, SETTLING_OPS = 3, 8
SLICES = (4, 16)
"""A rival may cut the vector into this many concurrent ops, each with a connection of its own."""
_PAYLOAD = 1448 / 1500
"""TCP's part of a packet."""
_TIMEOUT_S = 240.0


def floor_s(network: str, nbytes: int) -> float:
    """No all-reduce is faster. Each host sends and receives at least one vector, and all together
    send 2 (N - 1) of them."""
    hosts = load(network).hosts
    slowest = min(min(host.up_mbit, host.down_mbit) for host in hosts)
    together = sum(host.up_mbit for host in hosts) / (2 * (len(hosts) - 1))
    return 8 * nbytes / (1e6 * _PAYLOAD * min(slowest, together))


# --- measuring ------------------------------------------------------------------------------------


def _today() -> str:
    return time.strftime("%Y-%m-%d")


def _ops(group: Group, nbytes: int, count: int, **options: Any) -> list[float]:
    """Runs all-reduces back to back, and returns the members' mean time for each."""
    request = {"do": "all_reduce", "bytes": nbytes, "iterations": count, "warm_up": 0, **options}
    times = [answer["times_s"] for answer in group.ask(request, _TIMEOUT_S)]
    return [round(sum(op) / len(op), 3) for op in zip(*times, strict=True)]


def _time_atoll(network: str, nbytes: int, probes: bool) -> dict[str, Any]:
    with laboratory(load(network)) as lab, wan_group.islands(lab, probe=str(int(probes))) as group:
        if probes:
            group.wait_measured()
        first = _ops(group, nbytes, SETTLING_OPS if probes else 1)
        return {"day": _today(), "first_s": first, "times_s": _ops(group, nbytes, TIMED_OPS)}


def _with_best_slices(group: Group, nbytes: int) -> dict[str, Any]:
    tried = {slices: _ops(group, nbytes, 1, slices=slices)[0] for slices in SLICES}
    best = min(tried, key=tried.__getitem__)
    times_s = _ops(group, nbytes, TIMED_OPS, slices=best)
    return {"day": _today(), "tried_s": tried, "times_s": times_s}


def _time_gloo(network: str, nbytes: int) -> dict[str, Any]:
    with laboratory(load(network)) as lab, wan_group.gloo(lab, max(SLICES)) as group:
        return _with_best_slices(group, nbytes)


def _time_pccl(network: str, nbytes: int, optimizes: bool) -> dict[str, Any]:
    if not importlib.util.find_spec("pccl"):
        raise ModuleNotFoundError("No module named 'pccl'")
    with laboratory(load(network)) as lab, wan_group.pccl(lab, max(SLICES)) as group:
        if optimizes:
            group.ask({"do": "optimize"}, _TIMEOUT_S)
        return _with_best_slices(group, nbytes)


def _all_reduce(record: Record) -> None:
    networks = {"home-uplinks": MIB // 16} if record.is_tiny else NETWORKS
    for network, nbytes in networks.items():
        case = {"network": network, "nbytes": nbytes}
        for probes in (True, False):
            record.measure(_time_atoll, **case, probes=probes)
        record.measure(_time_gloo, **case)
        for optimizes in (True, False):
            with contextlib.suppress(ModuleNotFoundError):  # `--keep` has its stored figures.
                record.measure(_time_pccl, **case, optimizes=optimizes)


# --- writing --------------------------------------------------------------------------------------

_LABELS = {
    ("time_atoll", True): "atoll",
    ("time_atoll", False): "atoll, links not measured",
    ("time_pccl", True): "PCCL, topology optimized",
    ("time_pccl", False): "PCCL, not optimized",
    ("time_gloo", None): "gloo",
}


def _seconds(rows: Rows, network: str) -> dict[str, float]:
    """Returns the floor and the median times, by label."""
    found = {}
    for row in rows.where(network=network):
        has_topology = row["settings"].get("probes", row["settings"].get("optimizes"))
        found[_LABELS[row["of"], has_topology]] = median(row["result"]["times_s"])
    (nbytes,) = rows.values("nbytes", network=network)
    ordered = {label: found[label] for label in _LABELS.values() if label in found}
    return {"floor": floor_s(network, nbytes), **ordered}


def _goals(network: str, seconds: dict[str, float]) -> list[Goal]:
    ratios = {
        rival: min(times) / seconds["atoll"]
        for rival in ("gloo", "PCCL")
        if (times := [seconds[label] for label in seconds if label.startswith(rival)])
    }
    share = seconds["floor"] / seconds["atoll"]
    return [
        Goal(
            what=f"speed on `{network}`",
            goal="ahead of gloo and PCCL",
            ours=", ".join(f"{ratio:.1f} times {rival}'s" for rival, ratio in ratios.items()),
            is_met=len(ratios) == 2 and min(ratios.values()) > 1,
        ),
        Goal(
            what=f"part of the floor's speed on `{network}`",
            goal="80 %",
            ours=f"{100 * share:.0f} %",
            is_met=share >= 0.8,
        ),
    ]


def _write(parts: Parts) -> Section:
    rows = parts["all_reduce"]
    networks = rows.values("network")
    seconds = {network: _seconds(rows, network) for network in networks}
    sizes = " and ".join(f"{rows.values('nbytes', network=x)[0] / MIB:g} MiB" for x in networks)
    first = " and ".join(f"{median(x['first_s'][:3]):.1f} s" for x in rows.results(probes=True))
    missing = [] if rows.where(optimizes=True) else ["**PCCL was not installed** for these runs."]
    days = {one.get("day") for one in rows.results(probes=True)}
    is_mixed = any(one.get("day") not in days for one in rows.results())
    mixed = ["The other figures are from another run than those of atoll with measured links."]
    return Section(
        claim="""PCCL's all-reduce survives the loss of peers, and uses long paths well through many
            connections: up to 45 Gbit/s within western Europe, and 25 Gbit/s between North America
            and Europe. It can order its ring by the measured bandwidths.""",
        goals=[goal for network in networks for goal in _goals(network, seconds[network])],
        findings=[
            *missing,
            *(mixed if is_mixed else ()),
            f"""The times are medians of {TIMED_OPS} ops on {sizes} of fp32. atoll's follow
            {SETTLING_OPS} others, during which it corrects what its probes have measured. The
            *floor* is the time of the bytes that any all-reduce must send, without delays or
            losses. Gloo and PCCL get the vector as {" or ".join(map(str, SLICES))} concurrent ops
            with a connection each, whichever is faster.""",
            f"atoll's first three ops took {first}.",
        ],
        setting=[
            """The networks are emulated, with BBR and without TLS. `three-continents` has six hosts
            of 300 Mbit/s, with round trips of up to 230 ms and slower, lossy paths between the
            continents. `home-uplinks` has four hosts that send 10 to 300 Mbit/s.""",
            """The paper's links are a hundred times faster. Two cores cannot emulate those, so this
            says nothing about tens of Gbit/s.""",
            """PCCL takes part if Python can import `pccl`. These runs had release 1.0.0, built from
            its source without CUDA, because its wheel needs a GPU's driver and glibc 2.38. It
            measured its links with one connection each, as it aborted here with its usual 16."""
            if not missing
            else "PCCL takes part if Python can import `pccl`.",
        ],
    )


def _draw(parts: Parts, figure: Figure) -> None:
    rows = parts["all_reduce"]
    networks = rows.values("network")
    for axes, network in zip(
        figure.subplots(1, len(networks), sharey=True, squeeze=False)[0], networks, strict=True
    ):
        seconds = _seconds(rows, network)
        colors = [{"a": "C0", "P": "C1", "g": "C2"}.get(label[0], "0.6") for label in seconds]
        axes.bar_label(axes.barh([*seconds], [*seconds.values()], color=colors), fmt=" %.1f s")
        axes.set(title=network, xlabel="seconds for an all-reduce", ylim=(len(seconds) - 0.4, -0.6))
        axes.margins(x=0.12)


PAPER = Paper(
    title="PCCL", arxiv="2505.14065", parts={"all_reduce": _all_reduce}, write=_write, draw=_draw
)
