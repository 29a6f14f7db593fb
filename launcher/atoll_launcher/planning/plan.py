"""`atoll plan` compares the methods on a network and recommends one."""

from __future__ import annotations

import json
import math
import sys
from dataclasses import asdict

from atoll.methods.auto.decisions import describe
from atoll.planning.job import accelerator_bytes_per_param
from atoll.planning.loss_cost import hours_to_equal_loss, loss_cost
from atoll.planning.network import Network
from atoll.planning.predict import Prediction, enough_overlap, needed_gbit, predict, recommended
from atoll.planning.regions import warnings
from atoll.planning.traffic import Wires
from atoll_launcher import exit_codes
from atoll_launcher.planning.automatic import predict_auto
from atoll_launcher.planning.request import Options, PlanRequest, parse_request
from atoll_launcher.watch.plain import count, scaled, scaled_bytes
from atoll_launcher.watch.table import plain_console

TARGETS = (0.5, 0.8, 0.9, 0.95, 0.99)


def show(options: Options, *, rates: bool, as_json: bool) -> int:
    """Prints the predictions and returns the exit code. Raises MisuseError."""
    request = parse_request(options)
    wires = Wires(request.network)
    predictions = {
        method: predict(request.job, choice, wires) for method, choice in request.choices.items()
    }
    best, why = recommended(predictions, request.target)
    overlap = enough_overlap(request.job, request.choices["streaming"], wires, request.target)
    if overlap is not None:
        why += f"; streaming with --overlap {overlap} would reach {request.target:.3g}"
    needed = _needed_rates(request) if rates else None
    shown = request.asked or best
    cautions = warnings(request.job, request.choices[shown], request.network)
    job, choice = request.job, request.choices[shown]
    on_accelerator = {
        device: job.params * accelerator_bytes_per_param(choice, job, outer_device=device == "cuda")
        for device in ("cpu", "cuda")
    }
    auto = predict_auto(job, wires)
    costs = {
        method: loss_cost(method, islands=request.network.islands, rounds=job.steps / one.every)
        for method, one in request.choices.items()
    } | {"auto": auto.loss_cost}
    hours = {method: one.hours for method, one in predictions.items()} | {"auto": auto.hours}
    equal = {method: hours_to_equal_loss(hours[method], cost) for method, cost in costs.items()}
    soonest = min(equal, key=equal.__getitem__)
    if as_json:
        value: dict[str, object] = {
            **as_object(predictions[shown]),
            "islands": request.network.islands,
            "steps": request.job.steps,
            "recommended": best,
            "reason": why,
            "auto": asdict(auto),
            "loss_cost": costs,
            "hours_to_equal_loss": equal,
            "soonest": soonest,
            "accelerator_bytes": on_accelerator,
            "warnings": cautions,
            "methods": {
                method: as_object(prediction) for method, prediction in predictions.items()
            },
        }
        if needed is not None:
            value["needed_gbit_per_s"] = {
                method: {
                    f"{target:g}": gbit if math.isfinite(gbit) else None
                    for target, gbit in zip(TARGETS, row, strict=True)
                }
                for method, row in needed.items()
            }
        print(json.dumps(value, indent=2, allow_nan=False))
        return exit_codes.OK
    _print_comparison(request, predictions, best, needed)
    print(
        f"\naccelerator memory of {shown}, beside model and inner optimizer: "
        f'{scaled_bytes(on_accelerator["cpu"])}; with outer_device="cuda" '
        f"{scaled_bytes(on_accelerator['cuda'])}"
    )
    print(f"\nby utilization alone: {best}; {why}")
    print(
        f"\nauto: {describe(auto.settings, auto.fragments)}; "
        f"{100 * auto.compute_utilization:.1f} % computing, "
        f"{auto.hours:,.4g} hours, {scaled_bytes(auto.sent_bytes)} sent in all\n"
    )
    rows = [["", name, f"{100 * costs[name]:+.1f} %", f"{equal[name]:,.4g}"] for name in equal]
    plain_console().print(table_of(["", "method", "estimated loss", "hours to equal loss"], rows))
    print(f"\nrecommended: {soonest}; it reaches data parallelism's loss soonest")
    for caution in cautions:
        print(f"atoll: warning: {caution}", file=sys.stderr)
    return exit_codes.OK


def as_object(found: Prediction) -> dict[str, object]:
    """Converts a prediction to JSON values."""
    choice = found.choice
    return {
        "method": choice.method,
        "compute_utilization": found.compute_utilization,
        "every": choice.every,
        "overlap": choice.overlap,
        "fragment_layers": choice.fragment_layers if choice.method == "streaming" else None,
        "codec": None if choice.bits is not None else choice.codec,
        "bits": choice.bits,
        "start": "layer" if choice.by_layer else "step",
        "plan": found.plan,
        "exchanges_per_round": found.exchanges_per_round,
        "sent_bytes_per_round": found.sent_bytes_per_round,
        "most_sent_bytes_per_round": found.most_sent_bytes_per_round,
        "peak_bytes_per_s": found.peak_bytes_per_s,
        "mean_bytes_per_s": found.mean_bytes_per_s,
        "sync_s": found.sync_s,
        "round_s": found.round_s,
        "waiting_s": found.waiting_s,
        "hours": found.hours,
        "memory_bytes_per_param": found.memory_bytes_per_param,
    }


def _needed_rates(request: PlanRequest) -> dict[str, list[float]]:
    """Returns the Gbit/s that each method needs to reach each utilization in TARGETS."""
    return {
        method: [needed_gbit(request.job, choice, request.network, target) for target in TARGETS]
        for method, choice in request.choices.items()
    }


def _print_comparison(
    request: PlanRequest,
    predictions: dict[str, Prediction],
    best: str,
    needed: dict[str, list[float]] | None,
) -> None:

    console = plain_console()
    network, job = request.network, request.job
    console.print(
        f"{count(network.islands, 'island')}, {scaled(job.params, ' kMBT')} parameters in "
        f"{count(job.layers, 'layer')}, {_describe_network(network)}",
        markup=False,
    )
    rows = []
    for method, prediction in predictions.items():
        mark = "*" if method == best else ">" if method == request.asked else ""
        choice = prediction.choice
        rows.append(
            [
                mark,
                method,
                f"{int(prediction.compute_utilization * 1000) / 10:.1f} %",
                str(choice.every),
                str(choice.overlap) if choice.overlap else "-",
                f"{choice.bits:g} bits" if choice.bits is not None else choice.codec,
                prediction.plan,
                scaled_bytes(prediction.sent_bytes_per_round),
                f"{scaled(prediction.peak_bytes_per_s * 8)}bit/s",
                f"{scaled(prediction.mean_bytes_per_s * 8)}bit/s",
                _format_seconds(prediction.sync_s),
                f"{prediction.hours:,.4g}",
                f"{prediction.memory_bytes_per_param:.3g} B",
            ]
        )
    head = "|method|computing|every|overlap|codec|plan|sent a round|peak|mean|sync"
    hours = f"hours for {scaled(job.steps, ' kMGT')} steps"
    console.print(table_of([*head.split("|"), hours, "memory a parameter"], rows))
    if needed is not None:
        console.print(
            "\nGbit/s that every link needs for this share of computing time:", markup=False
        )
        columns = ["", "method", *(f"{target:.0%}" for target in TARGETS)]
        cells = [
            ["", method, *(f"{gbit:.1f}" if math.isfinite(gbit) else "-" for gbit in row)]
            for method, row in needed.items()
        ]
        console.print(table_of(columns, cells))


def table_of(columns: list[str], rows: list[list[str]]) -> object:
    from rich.table import Table

    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for index, name in enumerate(columns):
        table.add_column(name, justify="left" if index in (0, 1) else "right")
    for row in rows:
        table.add_row(*row)
    return table


def _describe_network(network: Network) -> str:
    if network.islands < 2:
        return "nobody to exchange with"
    rate = f"{scaled(network.slowest_bytes_per_s * 8)}bit/s"
    return f"slowest link {rate}, longest round trip {_format_seconds(2 * network.latency_s)}"


def _format_seconds(seconds: float) -> str:
    if seconds == 0:
        return "0 s"
    return f"{seconds * 1e3:.3g} ms" if seconds < 0.9995 else f"{seconds:,.3g} s"
