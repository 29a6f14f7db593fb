"""The mean of the elements that a member sums, and what an op's two roundings drop.

The functions here say what is computed. With a residual, an accelerator does each in one kernel,
which gives the same bits.

Thread: any. On an accelerator the work is queued on the current stream.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import torch

from atoll.model.flat import encoded

if TYPE_CHECKING:
    from collections.abc import Sequence


class Own(NamedTuple):
    """Some elements of a member's vector. It sends `encoded.fed(values, residual)` times `weight`
    and `lead`. The residual waits wherever that is 0."""

    values: torch.Tensor
    residual: torch.Tensor | None
    weight: float
    lead: float


class Terms(NamedTuple):
    """The encoded `contributions` to these elements on the host, as a `Piece` has them."""

    contributions: Sequence[torch.Tensor | None]
    total_weight: float


def take_mean(codec: str, terms: Terms, own: Own | None, out: torch.Tensor) -> None:
    """Writes the unrounded mean to `out`. It includes the residual that has waited for a number
    which another member has now sent."""
    if out.is_cuda and own is not None and own.residual is not None:
        from atoll.system.accelerator import codecs

        codecs.sum_piece(codec, own.values, own.residual, out, own.weight, own.lead, terms=terms)
    else:
        _mean(codec, terms, own and _split(own), out)


def take_rounding(
    codec: str, terms: Terms | None, own: Own, rounded: torch.Tensor, out: torch.Tensor
) -> None:
    """Writes to `out` what the result lacks through this member's rounding, and what still waits.

    `rounded` is the encoded mean of `terms`, or without them the encoding that the member has sent.
    `out` may be the residual.
    """
    values, residual, weight, lead = own
    if out.is_cuda and residual is not None:
        from atoll.system.accelerator import codecs

        codecs.sum_piece(codec, values, residual, out, weight, lead, terms=terms, rounded=rounded)
        return
    message, waiting, *_ = split = _split(own)
    if terms is None:
        excess = message * -weight
    else:
        excess = _mean(codec, terms, split, torch.empty_like(values)).neg_()
    encoded.decode(codec, rounded, excess, accumulate=True)
    excess.mul_(-(1 if terms is None else terms.total_weight) / weight)
    if terms is not None and lead != 1:
        excess += message * (1 - lead)
    if waiting is not None:
        excess += waiting
    torch.nan_to_num(excess, 0, 0, 0, out=out)  # A mean that has overflowed is discarded.


def waiting_of(own: Own) -> torch.Tensor:
    """Returns the residual that is left if the message arrives unrounded."""
    waiting = _split(own).residual
    return torch.zeros_like(own.values) if waiting is None else waiting


def _split(own: Own) -> Own:
    """Returns the message as the values, and a copy of the residual where the message is 0."""
    if own.residual is None:
        return own
    message = encoded.fed(own.values, own.residual)
    waiting = encoded.keep(own.residual.clone(), message.bool().logical_not_())
    return own._replace(values=message, residual=waiting)


def _mean(codec: str, terms: Terms, split: Own | None, sums: torch.Tensor) -> torch.Tensor:
    """Moves from the residual into the mean what belongs to numbers that a member has sent."""
    for number, contribution in enumerate(terms.contributions):
        if contribution is None:
            assert split is not None  # it has a weight
            factor = split.weight * split.lead
            encoded.add_weighted(sums, split.values, factor, accumulate=number > 0)
        else:
            bytes_ = contribution.to(sums.device, non_blocking=True)
            encoded.decode(codec, bytes_, sums, accumulate=number > 0)
    if not terms.contributions:
        sums.zero_()
    if split is not None and (waiting := split.residual) is not None:
        is_sent = sums.bool()
        sums += encoded.keep(waiting.clone(), is_sent).mul_(split.weight)
        encoded.keep(waiting, is_sent.logical_not_())
    encoded.divide(sums, terms.total_weight)
    return sums
