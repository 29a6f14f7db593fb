"""The interface through which a training method uses its session."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import torch

    from atoll import _core
    from atoll.control.activity import Activity
    from atoll.control.membership.messages import PeerId, View
    from atoll.control.membership.steering import Orders, SteeringNews
    from atoll.data.ledger import Share
    from atoll.data.shards.position import PiecesByIsland
    from atoll.session.comeback import Comeback
    from atoll.session.draws import Draws
    from atoll.session.island_checkpoints import Checkpointable
    from atoll.session.progress import AttachedMethod, Progress
    from atoll.session.script_loops import ScriptLoops
    from atoll.session.siblings import Sibling
    from atoll.session.trainings import Training
    from atoll.session.wind_down import WindDown
    from atoll.storage.checkpoint.nearby import Saving
    from atoll.storage.checkpoint.read import Targets
    from atoll.system.config import SessionSettings
    from atoll.transport.collectives.handle import Handle
    from atoll.transport.collectives.in_flight import Collectives
    from atoll.transport.collectives.pieces import PieceHandle
    from atoll.transport.state.sync import SharedState
    from atoll.transport.state.transfer import Fetched


class MethodHost(Protocol):
    """Hosts one method in one shard group. `Session` implements and documents every member."""

    # --- the process and its view -----------------------------------------------------------------

    @property
    def settings(self) -> SessionSettings: ...
    @property
    def island(self) -> str: ...
    @property
    def peer_id(self) -> PeerId: ...
    @property
    def shard(self) -> int: ...
    @property
    def shards(self) -> int: ...
    @property
    def sibling(self) -> Sibling: ...
    @property
    def training(self) -> Training: ...
    @property
    def draws(self) -> Draws: ...
    @property
    def script(self) -> ScriptLoops: ...
    @property
    def view(self) -> View: ...
    @property
    def has_joiners(self) -> bool: ...
    def sent_to_joiners(self) -> dict[PeerId, int]: ...
    @property
    def link_bytes_per_s(self) -> float: ...
    def members_of(self, epoch: int) -> tuple[PeerId, ...]: ...

    # --- the shared state -------------------------------------------------------------------------

    @property
    def engine(self) -> _core.Engine: ...
    @property
    def collectives(self) -> Collectives: ...
    def job_identity(self) -> Mapping[str, Any]: ...
    def attach(self, method: AttachedMethod, state: SharedState, saved: Checkpointable) -> None: ...
    def restore_own(self, saved: Checkpointable) -> bool: ...
    def read_nearby(self, targets: Targets, saved_s: Saving) -> bool: ...
    def between_steps(self) -> None: ...
    def save(self) -> None: ...
    def heal(self, op_number: int, holders: frozenset[PeerId]) -> Fetched | None: ...

    # --- exchanges --------------------------------------------------------------------------------

    def all_reduce(
        self,
        source: torch.Tensor,
        target: torch.Tensor | None = ...,
        *,
        op: str = ...,
        plan: str = ...,
        codec: str | None = ...,
        rounding: str = ...,
        seed: int = ...,
        weight: float = ...,
        note: int = ...,
        memo: bytes = ...,
        channel: int = ...,
        priority: int = ...,
        timeout_s: float | None = ...,
    ) -> Handle[torch.Tensor]: ...
    def all_reduce_encoded(
        self,
        encoded: torch.Tensor,
        out: torch.Tensor,
        *,
        count: int,
        codec: str | None,
        rounding: str = ...,
        weight: float = ...,
        note: int = ...,
        memo: bytes = ...,
        channel: int = ...,
        priority: int = ...,
        timeout_s: float | None = ...,
        inbox: torch.Tensor | None = ...,
    ) -> PieceHandle: ...
    def all_gather(
        self,
        source: torch.Tensor,
        target: torch.Tensor | None = ...,
        *,
        note: int = ...,
        memo: bytes = ...,
        channel: int = ...,
        priority: int = ...,
        timeout_s: float | None = ...,
        epoch: int | None = ...,
    ) -> Handle[torch.Tensor]: ...
    def exchange(
        self,
        source: torch.Tensor,
        target: torch.Tensor | None = ...,
        *,
        partner: int | PeerId,
        tag: int = ...,
        channel: int = ...,
        priority: int = ...,
        timeout_s: float = ...,
    ) -> Handle[torch.Tensor]: ...
    def follow(self, channel: int, callback: Callable[[_core.Begun], None]) -> None: ...
    def gather_in_island(
        self, value: int, *, tag: int, channel: int = ..., timeout_s: float | None = ...
    ) -> tuple[int, ...]: ...
    def begin_gather_in_island(
        self, value: int, *, tag: int, channel: int = ..., timeout_s: float | None = ...
    ) -> Handle[None]: ...

    # --- reports ----------------------------------------------------------------------------------

    @property
    def progress(self) -> Progress: ...
    @property
    def orders(self) -> Orders: ...
    @property
    def last_reward(self) -> float | None: ...
    @property
    def leaving(self) -> bool: ...
    def notice(self, kind: str, message: str) -> None: ...
    def tell(self, news: SteeringNews) -> None: ...
    def check_alive(self, *, may_be_stopped: bool = ...) -> None: ...
    @property
    def is_exiled(self) -> bool: ...
    @property
    def comeback(self) -> Comeback: ...
    @property
    def wind_down(self) -> WindDown: ...
    @property
    def activity(self) -> Activity: ...
    def report(self, **fields: Any) -> None: ...
    def count(self, what: Literal["refused", "unpaired", "outliers"], why: str = ...) -> None: ...
    def journal_round(self, **fields: Any) -> None: ...
    def round_over(
        self,
        *,
        round_: int,
        epoch: int,
        data_epoch: int,
        used: tuple[Share, ...],
        loss: float,
        digest: str,
        contributed: bool,
        sync_s: float,
        exchange_s: float = ...,
        chosen_steps: int = ...,
        healed: str = ...,
        delta_norm: float = ...,
        agreement: float = ...,
        read: PiecesByIsland | None = ...,
    ) -> None: ...
