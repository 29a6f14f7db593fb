"""Follows the coordinator's list of removed islands for `atoll up`, which deals in hosts. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence


class RemovedHosts:
    """`islands` are those that an operator has drained or killed, and not readmitted."""

    def __init__(self, islands_of: Mapping[str, Sequence[str]], earlier: Iterable[str]) -> None:
        """`earlier` are from the run that this one continues. If they are all islands, whoever
        starts the job again wants them back."""
        self._islands_of = islands_of
        known = {island for islands in islands_of.values() for island in islands}
        self.islands = frozenset(() if known <= {*earlier} else earlier)
        self._ended: set[str] = set()  # hosts whose launchers have ended for this reason

    def has(self, host: str) -> bool:
        return self.islands.issuperset(self._islands_of[host])

    def update(self, islands: Iterable[str], ended: Collection[str]) -> list[str]:
        """Takes the coordinator's list. Returns the `ended` hosts that were readmitted."""
        self._ended = {host for host in ended if host in self._ended or self.has(host)}
        self.islands = frozenset(islands)
        readmitted = sorted(host for host in self._ended if not self.has(host))
        self._ended.difference_update(readmitted)
        return readmitted
