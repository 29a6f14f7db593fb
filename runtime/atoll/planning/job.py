"""Describes the model and the method that a prediction is about."""

from __future__ import annotations

from dataclasses import dataclass

from atoll import _core

METHODS = ("data-parallel", "diloco", "streaming", "sparseloco", "noloco")
"""The method that changes training least comes first, by published losses (docs/planning.md)."""

DEFAULT_EVERY = {
    "data-parallel": 1,
    "diloco": 100,
    "streaming": 100,
    "sparseloco": 30,
    "noloco": 50,
}
DEFAULT_OVERLAP = 1
"""This applies to streaming; the other methods block by default."""
ADVISED_OVERLAP = 5
"""A longer overlap worsens the loss (arXiv 2501.18512)."""
DEFAULT_FRAGMENT_LAYERS = 3
SPARSE_CHUNK = 4096
DEFAULT_KEPT = 64
_SPARSE_BITS = 12 + 2
"""Each kept number needs its index in the chunk and its value."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """Describes a model of `layers` equal blocks.

    params: all of them. outside_params: those of no block (embeddings, head), part of `params`.
    steps: of the whole training, of each island.
    """

    params: int
    layers: int
    outside_params: int = 0
    steps: int = 10_000

    @property
    def units(self) -> int:
        """The number of equal units of computing in a step (docs/planning.md)."""
        return 3 * self.layers - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """Describes how a method exchanges.

    every: steps between two exchanges of the same parameters. overlap: steps that an exchange may
    take before its result is waited for. fragment_layers: of each fragment; as many as the model
    has, or more: all is one. codec, plan: of `atoll.collectives.options`. kept: of 4,096 numbers,
    SparseLoCo's. bits: of a parameter on each island's link, all told; it replaces codec and plan.
    by_layer: exchanges go layer by layer, as soon as the backward pass is through a layer, and a
    layer's forward pass waits for its own alone; otherwise they start when the step is over, and
    the next step waits for all of the fragment.
    """

    method: str
    every: int
    overlap: int = 0
    fragment_layers: int = DEFAULT_FRAGMENT_LAYERS
    codec: str = "fp32"
    plan: str = "auto"
    kept: int = DEFAULT_KEPT
    bits: float | None = None
    by_layer: bool = False

    @property
    def sparse_bits(self) -> float:
        """The bits that SparseLoCo's payload spends on a parameter."""
        return _SPARSE_BITS * self.kept / SPARSE_CHUNK


@dataclass(frozen=True, slots=True, kw_only=True)
class Fragment:
    """Lists the blocks that are exchanged together. `params` includes `outside_params`."""

    offset: int
    layers: tuple[int, ...]
    params: int
    outside_params: int


def fragments(job: Job, choice: Choice) -> list[Fragment]:
    """Return the fragments and the steps of the period in which their exchange starts.

    Streaming: block l in fragment l mod P, P = ceil(layers / fragment_layers); what is in no block
    is a fragment of its own, the last; t_p = floor(p * every / P). All else: one fragment.
    """
    blocks = job.params - job.outside_params
    streams = choice.method == "streaming"
    count = -(-job.layers // choice.fragment_layers) if streams else 1
    parts = [tuple(range(first, job.layers, count)) for first in range(count)]
    sizes = [blocks * len(part) // job.layers for part in parts]
    sizes[0] += blocks - sum(sizes)
    outside = [0] * count
    if job.outside_params and streams:
        parts.append(())
        sizes.append(0)
        outside.append(job.outside_params)
    else:
        outside[0] = job.outside_params
    return [
        Fragment(
            offset=place * choice.every // len(parts),
            layers=part,
            params=size + rest,
            outside_params=rest,
        )
        for place, (part, size, rest) in enumerate(zip(parts, sizes, outside, strict=True))
    ]


def memory_bytes_per_param(choice: Choice, job: Job, islands: int) -> float:
    """Return the bytes a parameter that a method holds beside the model and the inner optimizer.

    The outer state is fp32 and exists twice, so that joiners read one copy while the step writes
    the other. Delta and the exchange's result use the second copy, too.
    """
    largest = max(part.params for part in fragments(job, choice)) / job.params
    encoded = 0.0 if choice.codec in ("fp32", "sparse") else codec_bits(choice.codec) / 8
    # To keep the steps made during an exchange, a method holds the staged model and one buffer.
    kept = 8.0 if choice.overlap else 0.0
    match choice.method:
        case "data-parallel":
            return 4.0
        case "streaming":
            return 16.0 + encoded * largest
        case "diloco":
            return 16.0 + encoded + kept
        case "noloco":
            return 16.0 + 4.0 + 8.0 + kept  # It adds the partner's phi, and a state for joiners.
        case _:
            return 16.0 + islands * choice.sparse_bits / 8 + kept


def accelerator_bytes_per_param(choice: Choice, job: Job, *, outer_device: bool) -> float:
    """Return the bytes a parameter that a method holds on the accelerator.

    With the outer state on the host, that is the fp32 buffer for copies over the bus.
    """
    if not outer_device or choice.method in ("data-parallel", "noloco"):
        return 4.0
    return memory_bytes_per_param(choice, job, islands=1)


def codec_bits(codec: str) -> float:
    """Return the bits that a codec spends on a number, with its scales."""
    return 8 * _core.encoded_bytes(codec, 1 << 20) / (1 << 20)
