"""`atoll plan --node` says whether a model fits the memory of a node (docs/memory.md)."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from atoll.errors import MisuseError
from atoll.methods.auto.recipe import fragments_for
from atoll.planning.job import Job, MethodChoice
from atoll.planning.node import Fit, Node, Step, auto_choice, fit
from atoll_launcher import exit_codes
from atoll_launcher.planning.plan import table_of
from atoll_launcher.planning.request import Options, parse_request
from atoll_launcher.planning.units import parse_count
from atoll_launcher.watch.plain import count
from atoll_launcher.watch.table import plain_console

_SIZE = r"(\d{1,6}(?:\.\d+)?) *([gt])(?:i?b)?"
_NODE = re.compile(rf"(?:(\d{{1,5}}) *[x*\u00d7] *)?{_SIZE}(?: *, *{_SIZE})?", re.ASCII)
_UNITS = {"g": 1 << 30, "t": 1 << 40}
_FRAGMENTS = 4
"""The default of `StreamingDiLoCo`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions:
    """The raw command-line options."""

    node: str
    tokens: str | None
    vocabulary: str | None
    recompute: bool
    ddp: bool


def parse_node(text: str) -> Node:
    """Parses GPUSxMEMORY[,HOST]. GB means GiB, as it does on memory. Raises MisuseError."""
    match = _NODE.fullmatch(" ".join(text.lower().split()))
    if match is None or not all(float(match[at] or 1) for at in (1, 2, 4)):
        raise MisuseError(
            f"--node: cannot read {text!r}; write the GPUs like 8x80GB, or 8x80GB,1TB with the "
            "host's memory"
        )
    return Node(
        gpus=int(match[1] or 1),
        gpu_bytes=float(match[2]) * _UNITS[match[3]],
        host_bytes=float(match[4]) * _UNITS[match[5]] if match[4] else math.inf,
    )


def show(given: NodeOptions, options: Mapping[str, Any], *, as_json: bool) -> int:
    """Prints every method's memory and a verdict. Returns the exit code. Raises MisuseError."""
    node = parse_node(given.node)
    texts = {"tokens": given.tokens, "vocabulary": given.vocabulary}
    counts = {name: parse_count(f"--{name}", x) for name, x in texts.items() if x is not None}
    step = Step(recomputes=given.recompute, is_sharded=not given.ddp, **counts)
    # Memory does not depend on the network.
    alone: dict[str, Any] = {"islands": 1, "link": "1gbit,0ms", "links": None, "step_s": 1.0}
    if options["fragment_layers"] is None:
        alone["fragment_layers"] = max(1, -(-options["layers"] // _FRAGMENTS))
    if options["method"] == "auto":
        alone["method"] = None
    request = parse_request(Options(**{**options, **alone}))
    choices = {"auto": auto_choice(fragments_for(request.job.params)), **request.choices}
    del choices["data-parallel"]
    if (asked := request.asked or "auto") not in choices:
        raise MisuseError(
            f"--node cannot predict the memory of {asked}; leave out --node, or choose a --method "
            "such as diloco"
        )
    fits = {name: fit(request.job, choice, node, step) for name, choice in choices.items()}
    verdict = _verdict(request.job, choices[asked], node, step)
    if as_json:
        methods = {name: asdict(one) for name, one in fits.items()}
        value = {"method": asked, **methods[asked], "verdict": verdict, "methods": methods}
        print(json.dumps(value | {"usable_bytes": node.usable_bytes}, indent=2))
        return exit_codes.OK
    print(
        f"{count(node.gpus, 'GPU')} with {_gib(node.usable_bytes)} for tensors each; a pass has "
        f"{step.tokens:,} tokens of a vocabulary of {step.vocabulary:,}\n"
        f"parameters, gradients and AdamW take {_gib(fits[asked].training_bytes)} of a GPU, and "
        f"a step {_gib(fits[asked].step_bytes)} more\n"
    )
    head = ["", "method", "outer state", "its part of a GPU", "a GPU", "the host, at most", "fits"]
    rows = [[">" * (name == asked), name, *_cells(one)] for name, one in fits.items()]
    plain_console().print(table_of(head, rows))
    print(f"\n{asked} {verdict}")
    return exit_codes.OK


def _verdict(job: Job, choice: MethodChoice, node: Node, step: Step) -> str:
    found = fit(job, choice, node, step)
    if found.fits:
        return f"fits, with {_gib(node.usable_bytes - found.gpu_bytes)} of each GPU to spare"
    if found.gpu_bytes <= node.usable_bytes:
        return f"fits the GPUs, but the host lacks {_gib(found.host_bytes - node.host_bytes)}"
    half, gpus = -(-step.tokens // 2), replace(node, host_bytes=math.inf)
    remedies = {
        "FSDP2 (no --ddp)": replace(step, is_sharded=True),
        f"--tokens {half}": replace(step, tokens=half),
        "--recompute": replace(step, recomputes=True),
    }
    good = [name for name, other in remedies.items() if fit(job, choice, gpus, other).fits]
    advice = f"it fits with {' or '.join(good)}" if good else "take more or larger GPUs"
    if not good and fit(job, choice, gpus, replace(step, tokens=1)).fits:
        advice = "take fewer --tokens"
    return f"does not fit: each GPU lacks {_gib(found.gpu_bytes - node.usable_bytes)}; {advice}"


def _cells(one: Fit) -> list[str]:
    sizes = map(_gib, (one.outer_bytes, one.gpu_bytes, one.host_bytes))
    return [one.state, *sizes, "yes" if one.fits else "no"]


def _gib(nbytes: float) -> str:
    return f"{nbytes / (1 << 30):,.1f} GiB"
