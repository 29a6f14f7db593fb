"""A session: this process's part in a job. `atoll.join()` makes one."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, cast

from atoll import errors
from atoll.checkpoint.island_checkpoints import IslandCheckpoints, Saved
from atoll.collectives.calls import CollectiveCalls
from atoll.collectives.in_flight import Collectives
from atoll.config import SessionSettings, session_settings
from atoll.data.journal import Entry, Restart, append
from atoll.data.ledger import Share
from atoll.data.loading import Dataset
from atoll.data.outlook import rounds_due
from atoll.membership.messages import Departure
from atoll.session.client import identity_of, make_client
from atoll.session.data_calls import DataCalls, DataRequest
from atoll.session.graceful_shutdown import SigtermNotice, reason_of
from atoll.session.metrics import IslandMetrics
from atoll.session.progress import Method, MethodState, Progress
from atoll.session.reporting import Reporter
from atoll.session.siblings import Sibling
from atoll.state.standing import Standing
from atoll.state.sync import SharedState, StateSync

if TYPE_CHECKING:
    from types import TracebackType

    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh

    from atoll import _core
    from atoll.data.batches import Limits
    from atoll.data.shard_position import Read
    from atoll.data.shard_source import ShardMixture, Shards
    from atoll.membership.messages import PeerId, View
    from atoll.state.transfer import Fetched


def join(settings: Mapping[str, object] | None = None) -> Session:
    """Joins the job that the environment names, or makes a job of one when it names none.

    settings: overrides of `SessionSettings` by name; `atoll run` sets what is needed as ATOLL_*.
    Raises ConfigError for a setting that is unknown or impossible, CannotJoin when the coordinator
    is unreachable or refuses (the island is there already, say): a script's end in one line.
    """
    if os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("1", "true"):
        raise errors.ConfigError(
            "GRPC_ENABLE_FORK_SUPPORT is set: forked data loaders would hang; unset it"
        )
    from atoll.session.small_island import SmallIslandSession

    own = session_settings(dict(settings or {}))
    groups = own.shard_groups or own.shards
    if groups == own.shards or own.coordinator is None:
        session = Session(own)
        try:
            session._start()
        except errors.CannotJoin as refusal:
            if own.shard_groups or refusal.shard_groups <= own.shards:
                raise
            groups = refusal.shard_groups
        else:
            return session
    return cast("Session", SmallIslandSession(replace(own, island=_name_of(own)), groups))


def _name_of(settings: SessionSettings) -> str:
    return settings.island or f"{socket.gethostname()}-{os.getpid()}"


class Session(CollectiveCalls):
    """Rank, size, collectives, data and metrics of one island. Thread: the user's, unless said.

    It joins the view when it has to: a method has fetched the state, or a collective is called.
    """

    def __init__(self, settings: SessionSettings, sibling: Sibling | None = None) -> None:
        self.sibling = sibling or Sibling(process=settings.shard, processes=settings.shards)
        """This peer's place in its process, for methods."""
        self.settings = settings
        """The settings that this session was made with."""
        self.island = _name_of(settings)
        """This island's name in the job."""
        self.progress = Progress(began_s=time.monotonic())
        """Counts what this process has trained, for reports."""
        self._closed = False
        self._pid = os.getpid()
        self._entered = False
        self._method: Method | None = None
        self._data = DataCalls(self, leave=self._leave, announce=self._announce)
        self._saving = IslandCheckpoints(self._was_oldest, self._who_is_here)
        self._client = make_client(
            settings,
            self.island,
            processes=self.sibling.processes,
            on_op_ended=self._op_ended,
            on_fence_over=self._fence_over,
            steps=lambda: 0 if self._method is None else self._method.steps_taken,
        )
        self._reporter = Reporter(self._client.report)
        self._collectives: Collectives | None = None
        self._metrics: IslandMetrics | None = None
        self._state: StateSync | None = None
        self._has_state = False
        self._standing: Standing | None = None
        self._sigterm: SigtermNotice | None = None

    # --- who and where ----------------------------------------------------------------------------

    @property
    def peer_id(self) -> PeerId:
        """This incarnation's id, 16 bytes."""
        return self._client.membership().peer

    @property
    def view(self) -> View:
        """The installed view of this process's shard group, with one member for each island. Its
        epoch is 0 while this session is in none."""
        return self._client.membership().view

    @property
    def rank(self) -> int | None:
        """This island's place in the view, oldest first; None outside of it. It can change."""
        ids = self.view.ids
        peer = self.peer_id
        return ids.index(peer) if peer in ids else None

    @property
    def shard(self) -> int:
        """This process's index in its island."""
        return self.settings.shard

    @property
    def shards(self) -> int:
        """Peers of each island."""
        return self.settings.shards

    @property
    def size(self) -> int:
        """Islands of the view."""
        return len(self.view.members)

    @property
    def metrics_port(self) -> int:
        """Returns where this island's metrics are served; 0 when they are not."""
        return self._reporter.now.metrics_port

    @property
    def leaving(self) -> bool:
        """Whether this island was told to leave: SIGTERM, `drain`, or `atoll drain`."""
        return bool(self._client.membership().draining)

    def drain(self, why: str) -> None:
        """This island leaves politely when its round is over, `leave_s` from now at the latest."""
        self._client.drain(why)

    @property
    def engine(self) -> _core.Engine:
        """The native engine, for methods."""
        return self._client.engine

    @property
    def collectives(self) -> Collectives:
        """The native engine's ops in flight, for methods."""
        return self._raw_ops()

    def members_of(self, epoch: int) -> tuple[PeerId, ...]:
        """The members of a view that this peer was in lately. Raises MisuseError when unknown."""
        membership = self._client.membership()
        if membership.view.epoch == epoch:
            return membership.view.ids
        view = membership.history.get(epoch)
        if view is None:
            raise errors.MisuseError(
                f"view {epoch} is not one of the last that were installed here"
            )
        return view.ids

    def measure_links(self) -> None:
        """Asks for all links to be measured anew; returns at once.

        The islands measure in turn, which takes some seconds and up to 0.7 s of each line's time.
        What has changed comes with a new view, at most every 30 s.
        """
        self._raw_ops()
        self._client.measure_links()

    def wait_for_next_view(self, epoch: int, timeout_s: float) -> None:
        """Waits until the view is another one than `epoch`. Raises DeadlineExceeded."""
        self._client.wait(lambda now: now.view.epoch != epoch, timeout_s)

    def wait_for_links(self, timeout_s: float) -> bool:
        """Waits until the members have measured their links, which they do once without being
        asked: from then on plans follow the figures. Returns whether they have.

        Call it inside the view, after a collective. A job of one island has no links, and with
        `ATOLL_PROBE=0` nobody measures.
        """
        if self.size < 2 or not self.settings.probe:
            return False
        with contextlib.suppress(errors.DeadlineExceeded):
            return self._client.wait(lambda now: now.links_measured, timeout_s).links_measured
        return False

    # --- methods and data -------------------------------------------------------------------------

    def attach(self, method: Method, state: MethodState | None = None) -> None:
        """Called by a method: makes this session a member that holds the method's state.
        Without `state` the method is its own."""
        shared = state or cast("MethodState", method)
        self._share(shared, lambda: self._restore(shared))
        self._method, self._saving.saved = method, shared
        self.report(phase="training", round=method.round)

    def share(self, shared: SharedState, saved: Saved | None = None) -> StateSync:
        """Makes this session a member that holds a state of the caller's own, without a method:
        there are then no `batches`, and checkpoints of `saved` alone, which `step_over` writes.
        Raises what `attach` does."""
        sync = self._share(shared, lambda: saved is not None and self._saving.restore(saved))
        self._saving.saved = saved
        return sync

    def enter(self, saved: Saved) -> Standing:
        """Works like `share`, but the peer may enter the view first and fetch the state later by
        itself (`atoll.state.standing`)."""
        self._claim_state()
        self._standing = standing = Standing(
            self._client, lambda: self._saving.restore(saved), self._state_fetched
        )
        standing.enter(self.settings.form_timeout_s)
        self._is_inside()
        self._saving.saved = saved
        return standing

    def restore_own(self, saved: Saved) -> bool:
        """Called by a method that holds the job's state: this island goes on from what it, or
        another one, had for itself, if the job has begun from a checkpoint that has it. Returns
        whether it does. Raises MismatchError when that does not fit."""
        return self._saving.restore_own(saved, self.peer_id.hex())

    def hold_state(self) -> None:
        """Tells the coordinator that this process holds state that it shares by its own means."""
        self._client.holding()

    def step_over(self, epoch: int) -> None:
        """A step of the shared state has committed in view `epoch`: saved, if it is due."""
        self._saving.round_over(epoch)

    def batches(
        self,
        dataset: Dataset | Iterable[Any] | Shards | ShardMixture,
        *,
        batch_size: int,
        rounds: int | None = None,
        epochs: int | None = None,
        seed: int = 0,
        accumulate: int = 1,
        drop_last: bool = False,
        data_parallel: DeviceMesh | ProcessGroup | None = None,
        collate: Callable[[Sequence[Any]], Any] | None = None,
        num_workers: int = 0,
        loader: Mapping[str, Any] | None = None,
    ) -> Iterator[Any]:
        """Yields this process's batches. The job uses every sample once a pass, through any
        churn. docs/data.md has examples.

        Without rounds and epochs the k-th call gives what is left of the job's k-th pass. rounds,
        epochs: ends when so many outer rounds, or passes, of the whole job are over. It ends with
        the running round, too, when this island is to leave.

        dataset: map-style, the same on all islands; an attribute `fingerprint`, if it has one, is
        compared. Or a stream: `atoll.Shards`, `atoll.ShardMixture`, or an `IterableDataset` of
        Hugging Face's datasets; num_workers and loader are not for these. batch_size: samples of
        one batch of one process, at most. accumulate: batches of one optimizer step, which
        `sync_every` counts. drop_last: all batches are full, and what is left over goes into the
        next pass; otherwise the last ones are smaller. data_parallel: processes with different
        places in this mesh or group get different samples, those with the same place the same ones
        (tensor, context and pipeline parallelism); None: each process gets its own. collate:
        torch's default_collate when None. num_workers: processes that load ahead, by torch's
        DataLoader; loader: further arguments of that (pin_memory=True, say). What they loaded and
        nobody got is not used.

        The method must be made before. Raises MisuseError and MismatchError; a stream that cannot
        be read here raises DataError.
        """
        if self._method is None:
            raise errors.MisuseError("make the method first: outer = atoll.DiLoCo(session, ...)")
        options = dict(loader or {})
        request = DataRequest(
            dataset=dataset,
            batch_size=batch_size,
            rounds=rounds,
            epochs=epochs,
            seed=seed,
            accumulate=accumulate,
            drop_last=bool(options.pop("drop_last", drop_last)),
            data_parallel=data_parallel,
            collate=collate,
            num_workers=num_workers,
            loader=options,
        )
        return self._data.batches(self._method, request)

    # --- what others see --------------------------------------------------------------------------

    def report(self, **fields: Any) -> None:
        """Tells the coordinator fields of `Report` (validation_loss=2.3, say); others stay.

        From any thread. Raises MisuseError for a field that there is not.
        """
        report = self._reporter.update(**fields)
        if self._metrics is not None and "validation_loss" in fields:
            self._metrics.set_if_known("validation", report.validation_loss)

    def heal(self, op_number: int, holders: frozenset[PeerId]) -> Fetched | None:
        """Called by a method whose state is wrong: takes that of `holders` before the next op.

        None when they are all gone, or did not serve it within half an op's time. Raises what
        ended the session.
        """
        if self._state is None:
            return None
        return self._state.heal(op_number, holders, timeout_s=self.settings.op_timeout_s / 2)

    @property
    def is_somebody_coming(self) -> bool:
        """Whether islands outside of the view listen: they are about to join, or have come back."""
        return self._state is not None and bool(self._state.missing()[1])

    def follow(self, channel: int, told: Callable[[_core.Begun], None]) -> None:
        """`told` hears of the ops on this channel that other islands begin first; it is called by
        the control thread, and must not wait."""
        self._client.follow(channel, told)

    def count(self, what: Literal["refused", "unpaired"]) -> None:
        """Called by a method. refused: this island's contribution was left out for not being
        finite; unpaired: its partner of a round was lost, or came too late."""
        if what == "refused":
            self.progress.refused += 1
            self.report(refused=self.progress.refused)
        if self._metrics is not None:
            getattr(self._metrics, what).inc()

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
        healed: str = "",
        read: Read | None = None,
    ) -> None:
        """Called by a method when a round has committed: report, metrics, the ledger's journal.

        read: of a stream, by island.
        healed: what was wrong with this island's state, if it was mended after this round.
        """
        stats = self.engine.stats()
        round_s = self.progress.take_round_s()
        # A process counts the tokens of its island, and whoever shows the job adds up processes.
        tokens = self.progress.tokens // self.shards
        before = self._reporter.now.tokens
        self.report(
            phase="training",
            round=round_,
            loss=loss,
            tokens=tokens,
            tokens_per_s=max(0, tokens - before) / max(1e-9, round_s),
            sync_s=sync_s,
            round_s=round_s,
            sent_bytes=sum(stats.payload_bytes.values()) + stats.donated_bytes,
            received_bytes=self.progress.received(
                {link.peer: link.received_bytes for link in stats.links}
            ),
            digest=digest,
            contributed=contributed,
            epoch=epoch,
            rounds_due=self._rounds_due(round_),
        )
        if healed:
            self._reporter.notice("healed", healed)
        if self._metrics is not None:
            self._metrics.state.heals.inc(bool(healed))
            trained = tokens - before
            self._metrics.round_over(round_, loss, trained, round_s=round_s, sync_s=sync_s)
        self._journal(
            Entry(
                time_s=time.time(),
                round=round_,
                epoch=epoch,
                data_epoch=data_epoch,
                digest=digest,
                used={share.peer.hex(): share.spans for share in used},
                read={peer.hex(): pieces for peer, pieces in (read or {}).items()},
                shard=self.shard,
            )
        )
        self._saving.round_over(epoch)

    # --- the end ----------------------------------------------------------------------------------

    def close(self, timeout_s: float = 10.0) -> None:
        """Leaves politely and stops everything; idempotent, over within about `timeout_s`.

        The island that writes the checkpoints first completes the last one, which may take
        `checkpoint_close_s` more.
        """
        self._close(reason_of(None, self.leaving), timeout_s)

    def __enter__(self) -> Session:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._close(reason_of(error, self.leaving))

    # --- within -----------------------------------------------------------------------------------

    def _share(self, shared: SharedState, restore: Callable[[], bool]) -> StateSync:
        self._claim_state()
        state = StateSync(self._client, self._raw_ops(), shared, observe=self._state_fetched)
        state.attach(timeout_s=self.settings.form_timeout_s, restore=restore)
        self._state = state
        self._is_inside()
        return state

    def _claim_state(self) -> None:
        self._raw_ops()  # raises when the session is closed
        if self._has_state:
            raise errors.MisuseError(
                "this session already has a state to share; give one method all models in a "
                "torch.nn.ModuleDict with any of their optimizers, and name the others in keep="
            )
        self.report(phase="syncing")

    def _is_inside(self) -> None:
        self._has_state = self._entered = True
        self.progress.began_s = time.monotonic()
        self.report(phase="training")

    def _close(self, reason: Departure, timeout_s: float = 10.0) -> None:
        if self._closed or os.getpid() != self._pid:  # a forked child leaves it to its parent
            return
        self._closed = True
        end_s = time.monotonic() + timeout_s
        if self._sigterm is not None:
            self._sigterm.close()
        self._data.close()
        try:
            if self._client.membership().ended is None:
                if reason in (Departure.FINISHED, Departure.DRAINED):
                    if self._standing is not None:
                        self._standing.hand_over(timeout_s / 2)
                    self._saving.finish(self.settings.checkpoint_close_s)
                self._client.leave(reason, max(timeout_s / 2, end_s - time.monotonic()))
        finally:
            self._client.close()
            self.engine.close()
            if self._collectives is not None:
                self._collectives.close()
            if self._metrics is not None:
                self._metrics.close()

    def _announce(self, limits: Limits) -> None:
        assert self._method is not None  # `batches` has checked it.
        self.progress.limits = limits
        self.report(rounds_due=self._rounds_due(self._method.round))

    def _rounds_due(self, round_: int) -> int:
        method = self._method
        return 0 if method is None else rounds_due(self.progress.limits, round_, method.ledger)

    def _leave(self) -> None:
        if self.settings.coordinator is not None:
            self._client.leave(Departure.DRAINED, 10.0)
            self._saving.finish(self.settings.checkpoint_close_s)

    def _start(self) -> None:
        self._client.start()
        self._sigterm = SigtermNotice(self._client.drain, self.settings.leave_s)
        self._collectives = Collectives(
            self.engine,
            op_timeout_s=self.settings.op_timeout_s,
            explain=self._explain,
            members_of=self._count_of,
            observe=self._observe,
            correct=self._client.links_carry if self.settings.probe else None,
        )
        if self.settings.metrics_port >= 0:
            self._metrics = IslandMetrics(
                job=self.settings.job,
                island=self.island,
                read_engine=self.engine.stats,
                read_peers=lambda: self._client.membership(),
            )
            try:
                port = self._metrics.serve(self.settings, identity_of(self.settings))
            except errors.ConfigError:
                self.close()
                raise
            self.report(metrics_port=port)
        try:
            self._saving.open(
                self.settings,
                self.island,
                self._reporter.notice,
                self._metrics,
                lambda: self._client.membership().ended,
                self.sibling.processes,
            )
        except errors.ConfigError:
            self.close()
            raise

    def _was_oldest(self, epoch: int) -> bool:
        """Whether this island was the oldest in a round's view, which its members agree on."""
        try:
            return self.members_of(epoch)[0] == self.peer_id
        except errors.MisuseError:
            return False

    def _who_is_here(self) -> list[tuple[str, str]]:
        """Ids in hex and islands of the view's members."""
        return [(member.id.hex(), member.island) for member in self.view.members]

    def _restore(self, method: MethodState) -> bool:
        if not self._saving.restore(method):
            return False
        if self.shard == 0:  # one line stands for the whole island
            restored = method.round
            self._journal(Restart(time_s=time.time(), restored=restored, epoch=self.view.epoch))
        return True

    def _raw_ops(self) -> Collectives:
        if self._closed or self._collectives is None:
            raise errors.SessionClosed("the session is closed")
        return self._collectives

    def _ops(self) -> Collectives:
        """The collectives, once this session is in the view."""
        ops = self._raw_ops()
        if not self._entered:
            self._client.ready()
            self._client.wait(lambda membership: membership.member, self.settings.form_timeout_s)
            self._entered = True
        return ops

    def _state_fetched(self, fetched: Fetched) -> None:
        if self._metrics is not None:
            self._metrics.state.fetched(fetched)

    def _op_ended(self, op: int) -> None:
        if self._collectives is not None:
            self._collectives.ended(op)

    def _fence_over(self, kind: str, seconds: float) -> None:
        self.progress.fence_s = seconds
        if self._metrics is not None:
            self._metrics.fence.labels(kind=kind).observe(seconds)

    def _observe(self, kind: str, outcome: _core.Outcome) -> None:
        if self._metrics is not None:
            self._metrics.op_over(kind, outcome)

    def _count_of(self, epoch: int) -> int:
        """Members of that view; 0 when it is not known any more."""
        try:
            return len(self.members_of(epoch))
        except errors.MisuseError:
            return 0

    def _explain(self, fault: errors.AtollError) -> errors.AtollError:
        """An op that ended because the session did says why the session did."""
        ended = self._client.membership().ended
        return ended if isinstance(fault, errors.SessionClosed) and ended is not None else fault

    def _journal(self, entry: Entry | Restart) -> None:
        if self.settings.log_dir is not None:
            append(self.settings.log_dir, self.island, entry, self.shard)
