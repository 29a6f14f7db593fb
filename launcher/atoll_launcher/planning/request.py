"""Checks the options of `atoll plan`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from atoll.errors import MisuseError
from atoll.methods.gossip import CODECS as PAIR_CODECS
from atoll.methods.planning.job import (
    DEFAULT_EVERY,
    DEFAULT_FRAGMENT_LAYERS,
    DEFAULT_KEPT,
    DEFAULT_OVERLAP,
    METHODS,
    SPARSE_CHUNK,
    Job,
    MethodChoice,
)
from atoll.methods.planning.network import Network, payload_share
from atoll.methods.planning.predict import TARGET
from atoll.system.config import nearest
from atoll.system.options import CODECS, PLANS
from atoll_launcher.planning.network import check_step, from_file, uniform_network
from atoll_launcher.units import parse_count

DEFAULT_CODEC = {
    "data-parallel": "fp32",
    "diloco": "fp32",
    "streaming": "fp4",
    "sparseloco": "sparse",
    "noloco": "int8",
}
MAX_LAYERS = 1_000
MAX_EVERY = 1_000_000


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanRequest:
    """The validated options. `asked` is the method that the user named, if any. The rates of
    `network` are `payload_share` of those that were given."""

    job: Job
    network: Network
    payload_share: float
    asked: str | None
    choices: dict[str, MethodChoice]
    target: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The raw command-line options."""

    params: str
    layers: int
    step_s: float
    islands: int | None
    link: str | None
    links: Path | None
    method: str | None
    codec: str | None
    plan: str | None
    every: int | None
    overlap: int | None
    fragment_layers: int | None
    kept: int | None
    bits: float | None
    start: str | None
    outside_params: str
    steps: str
    mtu: int
    target: float


def raw_options(options: Mapping[str, Any]) -> Options:
    """Picks the options of a request from all of the command's, and adds their defaults."""
    picked = {one.name: options[one.name] for one in fields(Options)}
    defaults = {"outside_params": "0", "steps": "10000", "target": TARGET}
    return Options(**picked | {name: x for name, x in defaults.items() if picked[name] is None})


def parse_request(options: Options) -> PlanRequest:
    """Validates the options and returns the request. Raises MisuseError."""
    job = Job(
        params=_check_minimum("--params", parse_count("--params", options.params), 1),
        layers=_check_range("--layers", options.layers, 1, MAX_LAYERS),
        outside_params=parse_count("--outside-params", options.outside_params),
        steps=_check_minimum("--steps", parse_count("--steps", options.steps), 1),
    )
    if job.params - job.outside_params < job.layers:
        raise MisuseError(
            f"--params {options.params} are less than one for each of {job.layers} layers"
        )
    if not 0 < options.target <= 1:
        raise MisuseError(
            f"--target {options.target:g}: must be a share of the time, above 0 and up to 1"
        )
    asked = None if options.method is None else _check_choice("--method", options.method, METHODS)
    if options.codec is not None and asked == "sparseloco":
        raise MisuseError("--codec: sparseloco has an encoding of its own; leave it out")
    if options.plan is not None and asked in ("sparseloco", "noloco"):
        raise MisuseError(f"--plan: {asked} makes no all-reduce; leave it out")
    network, share = _network(options), _payload_share(options)
    return PlanRequest(
        job=job,
        network=network.with_payload_share(share),
        payload_share=share,
        asked=asked,
        choices={method: _choice(method, asked, options) for method in METHODS},
        target=options.target,
    )


def _network(options: Options) -> Network:
    step_s = check_step("--step-s", options.step_s)
    if options.links is not None:
        if options.link is not None or options.islands is not None:
            raise MisuseError("--links describes the whole network; leave out --link and --islands")
        network = from_file(options.links, step_s)
    else:
        if options.link is None or options.islands is None:
            raise MisuseError(
                "describe the network: --islands 4 --link 1gbit,80ms, or --links FILE"
            )
        network = uniform_network(options.islands, options.link, step_s)
    return network


def _payload_share(options: Options) -> float:
    mtu = _check_range("--mtu", options.mtu, 0, 65_535)
    if 0 < mtu < 576:
        raise MisuseError(
            f"--mtu {mtu}: must be from 576 to 65535, or 0 if the bandwidths count only TCP's "
            "payload"
        )
    # --bits already includes all protocol overhead.
    return 1.0 if options.bits is not None else payload_share(mtu)


def _choice(method: str, asked: str | None, options: Options) -> MethodChoice:
    """Returns the configuration of one method.

    The codec and plan options apply to the method that the user named, so that the others are
    compared in their usual configuration. If none was named, they apply wherever they can. The
    overlap option applies to streaming and to the named method.
    """
    is_selected = asked == method or asked is None
    streams = method == "streaming"
    every, overlap = DEFAULT_EVERY[method], DEFAULT_OVERLAP if streams else 0
    if options.every is not None and method != "data-parallel":
        every = _check_range("--every", options.every, 1, MAX_EVERY)
    if options.overlap is not None:
        given = _check_range("--overlap", options.overlap, 0, MAX_EVERY)
        overlap = given if streams or asked == method else overlap
    layers = DEFAULT_FRAGMENT_LAYERS
    if options.fragment_layers is not None:
        layers = _check_range("--fragment-layers", options.fragment_layers, 1, MAX_LAYERS)
    elif options.layers < layers:
        layers = options.layers
    codec = DEFAULT_CODEC[method]
    if options.codec is not None and is_selected and codec != "sparse":
        codec = _check_choice("--codec", options.codec.replace("-", "_"), CODECS)
    if method == "noloco":
        if asked == method and codec not in PAIR_CODECS:
            raise MisuseError(f"--codec {codec}: noloco takes one of {', '.join(PAIR_CODECS)}")
        codec = codec if codec in PAIR_CODECS else DEFAULT_CODEC[method]
        if codec != "fp32" and (options.overlap is None or asked != method):
            overlap = every - 1  # as with a quorum
    kept = DEFAULT_KEPT
    if options.kept is not None:
        kept = _check_range("--kept", options.kept, 1, SPARSE_CHUNK)
    bits = options.bits
    if bits is not None and not (math.isfinite(bits) and 1e-6 <= bits <= 1e6):
        raise MisuseError(f"--bits {bits:g}: must be from 1e-6 to 1e6 bits a parameter")
    return MethodChoice(
        method=method,
        every=every,
        overlap=overlap,
        fragment_layers=layers,
        codec=codec,
        plan=_plan(method, is_selected, codec, options.plan),
        kept=kept,
        bits=bits,
        by_layer=options.start == "layer" or (options.start is None and bits is not None),
    )


def _plan(method: str, is_selected: bool, codec: str, given: str | None) -> str:
    """Chooses the plan as the methods do. Lossy codecs avoid the ring, which requantizes sums."""
    if given is not None and is_selected and method not in ("sparseloco", "noloco"):
        return _check_choice("--plan", given, PLANS)
    return "auto" if codec in ("fp32", "sparse") else "direct"


def _check_range(what: str, value: int, low: int, high: int) -> int:
    if not low <= value <= high:
        raise MisuseError(f"{what} {value}: must be from {low} to {high}")
    return value


def _check_minimum(what: str, value: int, low: int) -> int:
    if value < low:
        raise MisuseError(f"{what} {value}: must be at least {low}")
    return value


def _check_choice(option: str, value: str, known: tuple[str, ...]) -> str:
    if value in known:
        return value
    near = nearest(value, known)
    hint = f"did you mean '{near}'?" if near else f"known are {', '.join(known)}"
    raise MisuseError(f"{option} {value}: not known, {hint}")
