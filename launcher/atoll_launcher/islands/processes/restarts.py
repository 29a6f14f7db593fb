"""Has islands restarted whose processes still run, and remembers why for their exits."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from atoll_launcher.islands.processes.children import Children
from atoll_launcher.islands.processes.exits import Exit
from atoll_launcher.islands.supervision import supervisor_events as sv
from atoll_launcher.islands.supervision.supervisor_driver import SupervisorDriver

DRAINED = "it was drained"


class Restarts:
    """Handles orders to restart, and islands that were expelled from the job but still run."""

    def __init__(
        self, islands: Collection[str], children: Children, feed: SupervisorDriver
    ) -> None:
        self._islands, self._children, self._feed = islands, children, feed
        self._silent: set[str] = set()  # expelled from the job, but still running
        self._reasons: dict[str, str] = {}  # islands being killed for a restart

    def restart(self, island: str, why: str, *, may_save: bool = False) -> None:
        if island in self._islands and island not in self._reasons:
            if island in self._children.running:
                self._reasons[island] = why
            self._feed(sv.RestartRequested(island=island, may_save=may_save))

    def dismiss(self, island: str) -> None:
        """Stops restarting a lost island, on an operator's order."""
        is_lost = island not in self._children.running or island in self._silent
        if island in self._islands and is_lost:
            self._silent.discard(island)
            self._feed(sv.Removed(island=island, why=DRAINED))

    def on_silent(self, island: str) -> None:
        self._silent.add(island)
        self._feed(sv.Silent(island=island))

    def on_coming_back(self, island: str) -> None:
        if island in self._silent:
            self._feed(sv.ComingBack(island=island))

    def on_back(self, island: str) -> None:
        self._silent.discard(island)

    def kill(self, island: str) -> None:
        if island in self._silent:
            self._reasons.setdefault(island, "it was frozen or cut off; its launcher ended it")
        self._children.kill(island)

    def explain(self, ended: Exit) -> Exit:
        """Returns an island's exit, with the launcher's reason if it has caused it."""
        self._silent.discard(ended.island)
        why = self._reasons.pop(ended.island, "")
        return replace(ended, said=why) if why else ended
