"""Keeps the module paths and names of release 0.1 importable, with a warning that names the new.

The tables stand here so that no other module has to carry its former names. Where an internal
class was rebuilt, its former name gives the successor, whose arguments may differ.
"""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

MOVED = {
    "atoll.alone": "atoll.session.standalone",
    "atoll.checkpoint.keeper": "atoll.checkpoint.checkpointer",
    "atoll.checkpoint.meeting": "atoll.checkpoint.rendezvous",
    "atoll.checkpoint.parted": "atoll.checkpoint.part_store",
    "atoll.checkpoint.places": "atoll.checkpoint.storage",
    "atoll.checkpoint.shards": "atoll.checkpoint.parts",
    "atoll.checkpoint.turns": "atoll.checkpoint.island_checkpoints",
    "atoll.client": "atoll.session.client",
    "atoll.collectives.moves": "atoll.collectives.calls",
    "atoll.collectives.pairs": "atoll.collectives.calls",
    "atoll.distributed.meeting": "atoll.distributed.rendezvous",
    "atoll.distributed.moves": "atoll.distributed.fixed",
    "atoll.elastic.compatible": "atoll.elastic.gate",
    "atoll.elastic.compute": "atoll.elastic.step",
    "atoll.elastic.decision": "atoll.elastic.step",
    "atoll.elastic.landing": "atoll.elastic.live_migration",
    "atoll.elastic.oracle": "atoll.elastic.reference_run",
    "atoll.elastic.parts": "atoll.checkpoint.catalog",
    "atoll.elastic.resume": "atoll.elastic.durable",
    "atoll.elastic.ties": "atoll.elastic.flat",
    "atoll.last_words": "atoll.session.exit_hook",
    "atoll.leaving": "atoll.session.graceful_shutdown",
    "atoll.membership.parting": "atoll.membership.departure",
    "atoll.membership.places": "atoll.membership.peer_bitset",
    "atoll.membership.row": "atoll.membership.link_probes",
    "atoll.membership.wanted": "atoll.membership.next_view",
    "atoll.methods.background": "atoll.methods.exchange",
    "atoll.methods.blocks": "atoll.methods.gossip",
    "atoll.methods.chunks": "atoll.methods.sparse",
    "atoll.methods.eager": "atoll.methods.outer",
    "atoll.methods.feedback": "atoll.methods.error_feedback",
    "atoll.methods.fragments": "atoll.methods.schedule",
    "atoll.methods.healing": "atoll.methods.parity",
    "atoll.methods.layered": "atoll.methods.allocation",
    "atoll.methods.lift": "atoll.methods.vectors.device_copy",
    "atoll.methods.mean": "atoll.methods.former",
    "atoll.methods.meeting": "atoll.methods.gossip",
    "atoll.methods.note": "atoll.methods.exchange",
    "atoll.methods.overlap": "atoll.methods.outer",
    "atoll.methods.residual": "atoll.methods.error_feedback",
    "atoll.methods.stand_in": "atoll.methods.timing.straggler_proxy",
    "atoll.metrics": "atoll.session.metrics",
    "atoll.metrics_now": "atoll.session.metrics_now",
    "atoll.reporting": "atoll.session.reporting",
    "atoll.work": "atoll.session.progress",
    "atoll_launcher.remote.far": "atoll_launcher.remote.ssh_process",
    "atoll_launcher.remote.far_commands": "atoll_launcher.remote.up_commands",
    "atoll_launcher.watch.whereabouts": "atoll_launcher.watch.running_jobs",
}
"""Maps each former module to the present one."""

RENAMED = {
    "atoll.checkpoint.catalog": {"Part": "Located", "Stamp": "Key"},
    "atoll.checkpoint.checkpointer": {
        "Checkpoints": "Checkpointer",
        "Saved": "atoll.checkpoint.island_checkpoints.Saved",
    },
    "atoll.checkpoint.island_checkpoints": {"Turns": "IslandCheckpoints"},
    "atoll.checkpoint.local": {"LocalPlace": "LocalStorage"},
    "atoll.checkpoint.part_store": {"Parted": "PartStore"},
    "atoll.checkpoint.parts": {
        "folder_of": "atoll.checkpoint.folders.folder_of",
        "worker_of": "atoll.checkpoint.folders.worker_of",
    },
    "atoll.checkpoint.read": {"Restored": "atoll.checkpoint.part_store.Restored"},
    "atoll.checkpoint.remote": {"RemotePlace": "RemoteStorage"},
    "atoll.checkpoint.rendezvous": {"Meeting": "Rendezvous"},
    "atoll.checkpoint.rules": {"PART_BYTES": "FILE_BYTES", "parts": "divided"},
    "atoll.checkpoint.storage": {"Place": "Storage", "open_place": "open_storage"},
    "atoll.checkpoint.write": {
        "delete": "atoll.checkpoint.part_store.delete",
        "problem_with": "atoll.checkpoint.part_store.problem_with",
    },
    "atoll.collectives.calls": {"MoveCalls": "CollectiveCalls", "PairCalls": "CollectiveCalls"},
    "atoll.distributed.fixed": {"Moves": "FixedGroup"},
    "atoll.elastic.flat": {
        "Place": "Extent",
        "Plan": "Packing",
        "places": "extents",
        "plans": "packings",
    },
    "atoll.elastic.gate": {"SLOTS": "VECTORS"},
    "atoll.elastic.identity": {"Spine": "RunSpec"},
    "atoll.elastic.live_migration": {"Landing": "LiveMigration"},
    "atoll.elastic.outer": {
        "DiLoCo": "InterIslandDiLoCo",
        "Place": "atoll.elastic.roster.Island",
        "Said": "atoll.elastic.roster.Announcement",
        "home": "atoll.elastic.roster.home",
    },
    "atoll.elastic.reference_run": {"Oracle": "ReferenceRun"},
    "atoll.elastic.routes": {"Part": "Assignment", "part": "assignment"},
    "atoll.membership.departure": {"Parting": "PendingDeparture"},
    "atoll.membership.link_probes": {"Row": "LinkProbes"},
    "atoll.membership.next_view": {"wanted": "next_islands"},
    "atoll.membership.peer_bitset": {"Places": "PeerBitset"},
    "atoll.membership.state": {
        "KEPT_DEPARTURES": "atoll.membership.state_parts.KEPT_DEPARTURES",
        "KEPT_EVENTS": "atoll.membership.state_parts.KEPT_EVENTS",
        "KEPT_ISLANDS": "atoll.membership.state_parts.KEPT_ISLANDS",
    },
    "atoll.methods.exchange": {
        "Note": "OpMetadata",
        "Under": "Launched",
        "unpacked": "OpMetadata.unpacked",
    },
    "atoll.methods.gathered": {"GatheredMean": "Gather"},
    "atoll.methods.gossip": {"Blocks": "BlockShares"},
    "atoll.methods.method": {
        "MOST_REFUSALS": "atoll.methods.parity.MOST_REFUSALS",
        "WEIGHTS": "atoll.methods.work.WEIGHTS",
    },
    "atoll.methods.sparse": {"Part": "Section"},
    "atoll.methods.timing.straggler_proxy": {"StandIn": "StragglerProxy"},
    "atoll.methods.vectors.device_copy": {"Lift": "DeviceCopy"},
    "atoll.replicas.combining": {"Piece": "Summand"},
    "atoll.session.standalone": {"AloneClient": "StandaloneClient"},
    "atoll_launcher.measure.bench_report": {"PIPE_WIDTH": "atoll_launcher.watch.table.PIPE_WIDTH"},
    "atoll_launcher.planning.plan": {"PIPE_WIDTH": "atoll_launcher.watch.table.PIPE_WIDTH"},
    "atoll_launcher.remote.ssh_process": {"Far": "SshProcess"},
    "atoll_launcher.storage.checkpoints": {"PIPE_WIDTH": "atoll_launcher.watch.table.PIPE_WIDTH"},
    "atoll_launcher.watch.running_jobs": {"Whereabouts": "RunningJob"},
    "atoll_launcher.watch.status": {"PIPE_WIDTH": "atoll_launcher.watch.table.PIPE_WIDTH"},
}
"""Maps a present module to its former names, and each to a name in that module or a full path."""


class MovedModules:
    """An entry of `sys.meta_path` that answers a former module with the present one."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        # Deriving from importlib.abc.Loader would slow down `import atoll`.
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Leaves it to the import system to create the placeholder that `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        former = module.__name__
        warnings.warn(f"{former} is now {MOVED[former]}", DeprecationWarning, stacklevel=2)
        sys.modules[former] = importlib.import_module(MOVED[former])


class RenamedNames:
    """An early entry of `sys.meta_path`: it adds former names to the modules of `RENAMED`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in RENAMED:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                spec.loader = _Loader(spec.loader)  # type: ignore[assignment]
                return spec
        return None


class _Loader:
    """Wraps a module's own loader, and adds the former names when the module has run."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _add_former_names(module)


def _add_former_names(module: ModuleType) -> None:
    home, own_lookup = module.__name__, vars(module).get("__getattr__")

    def lookup(name: str) -> object:
        present = RENAMED[home].get(name)
        if present is None:
            if own_lookup is not None:
                return own_lookup(name)
            raise AttributeError(f"module {home!r} has no attribute {name!r}")
        import pkgutil

        if not present.startswith("atoll"):
            present = f"{home}.{present}"
        warnings.warn(f"{name} is now {present}", DeprecationWarning, stacklevel=2)
        return pkgutil.resolve_name(present)

    vars(module)["__getattr__"] = lookup
