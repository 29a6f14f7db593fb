"""Interleaves the sources of a `ShardMixture` by weight. Pure."""

from __future__ import annotations

from collections.abc import Sequence


class Interleaver:
    """Draws each sample from the source that is furthest behind its target proportion."""

    def __init__(self, weights: Sequence[float]) -> None:
        """`weights` must sum to 1."""
        self._weights = weights
        self._drawn = [0] * len(weights)

    def peek(self, count: int) -> list[int]:
        """Returns the source of each of the next `count` samples, without advancing."""
        if len(self._weights) == 1:
            return [0] * count
        drawn, sources = list(self._drawn), []
        total = sum(drawn)
        for at in range(total + 1, total + count + 1):
            lags = [at * weight - n for weight, n in zip(self._weights, drawn, strict=True)]
            source = max(range(len(lags)), key=lags.__getitem__)
            drawn[source] += 1
            sources.append(source)
        return sources

    def advance(self, sources: Sequence[int]) -> None:
        """Records that one sample was drawn from each entry of `sources`."""
        for source in sources:
            self._drawn[source] += 1
