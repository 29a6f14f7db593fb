"""The optimizer of replicas: steps when all have committed, and shares its state with joiners.

Thread: the user's.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, NoReturn

import torch

from atoll import errors
from atoll.checkpoint.own_store import beginning_from
from atoll.replicas import schedule
from atoll.replicas import state as states
from atoll.replicas.durable import DurableReplicas
from atoll.replicas.joining import Joining
from atoll.replicas.offer import Offer
from atoll.replicas.position import WAITING, to_json

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from torch.optim.lr_scheduler import LRScheduler

    from atoll.replicas.exchange import Totals
    from atoll.replicas.parallel import FaultTolerantDDP
    from atoll.state.manifest import Manifest

logger = logging.getLogger(__name__)

_REPORT_S = 1.0
"""Steps may be short: the coordinator is told this often where a replica is."""


class FaultTolerantOptimizer:
    """Wraps any torch optimizer of a `FaultTolerantDDP` model's parameters.

    Making one joins the view: the job's parameters, buffers, optimizer state and step are fetched,
    or this replica brings its own, or the newest checkpoint's (settings `checkpoint_...`), which
    the oldest replica writes.

        adamw = torch.optim.AdamW(model.parameters())
        cosine = torch.optim.lr_scheduler.CosineAnnealingLR(adamw, 1000)
        optimizer = atoll.FaultTolerantOptimizer(ddp, adamw, scheduler=cosine, max_norm=1.0)
    """

    def __init__(
        self,
        ddp: FaultTolerantDDP,
        inner: torch.optim.Optimizer,
        *,
        scheduler: LRScheduler | None = None,
        max_norm: float | None = None,
    ) -> None:
        """scheduler: of `inner`, stepped here after every step that is complete; do not step it
        yourself. Shared as the optimizer is. max_norm: the total gradient is scaled down to this
        norm; unlike `clip_grad_norm_` in the script, this lets replicas join without a pause.

        Raises MismatchError when the job trains something else, CannotJoin when the view is not
        reached in time, MisuseError for an optimizer or a scheduler whose state is not tensors and
        JSON."""
        self.inner = inner
        """The wrapped optimizer."""
        self.skipped = 0
        """Steps that were left out by all, because the total gradient was not finite."""
        self._ddp, self._reducer = ddp, ddp.reducer
        self._exchange = ddp.exchange
        self._session = ddp.exchange.session
        self.channel = self._exchange.channel
        """The channel on which the steps run."""
        self._told_s = 0.0
        if scheduler is not None:
            schedule.check(scheduler, inner)
        if max_norm is not None and not max_norm > 0:
            raise errors.MisuseError(f"max_norm must be above 0, not {max_norm}")
        self._scheduler, self._max_norm = scheduler, max_norm
        self._identity = {**ddp.identity, "max_norm": max_norm}
        self._described()  # raises for what cannot be shared
        durable = DurableReplicas(ddp, inner, scheduler, self._identity)
        self._standing = self._session.enter(durable)
        self._offer = Offer(lambda: self._session.engine)
        settings = self._session.settings
        self._joining = joining = Joining(
            self._standing, self._exchange, self, timeout_s=settings.form_timeout_s
        )
        joining.enter()
        self._exchange.serve = self._standing.serve = self._serve
        while not joining.is_over or self._exchange.slot is None:  # others do the running step
            began = self._exchange.began
            totals = self._exchange.complete(0.0)
            joining.step_over(began, totals)
        self._session.restore_own(durable)
        self._reducer.begin_training(inner, lambda: bool(self._standing.missing))
        self._rates = self._present_rates()
        self._serve()  # the others of a new job need the state now, whenever the first step comes

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Calls the wrapped optimizer's `zero_grad`."""
        self.inner.zero_grad(set_to_none)

    def step(self) -> bool:
        """Ends the step with all replicas; returns whether it is complete.

        False: somebody's part is missing (with batch="fixed" a replica was lost, whose
        micro-batches nobody has; otherwise nobody had gradients). Nothing has changed but whose
        work the step is (`slot`, `slots`, `micro_batches()`), and the gradients are gone: compute
        it again.
        Raises Expelled, SessionClosed, MismatchError, DeadlineExceeded or OpAborted; parameters and
        step are then what they were.
        """
        if not self._ddp.complete():
            self._serve()
            return False
        self._step_inner()
        return True

    @property
    def param_groups(self) -> NoReturn:
        """Raises MisuseError: they are `inner`'s. GradScaler and the like look here, and would
        skip steps that the other replicas take."""
        raise errors.MisuseError(
            "the groups are optimizer.inner's; make a scheduler of that and pass it as "
            "scheduler=. A GradScaler is not supported: train in bf16, which needs none"
        )

    def present(self) -> list[torch.Tensor]:
        """Returns the bytes of the present state, in a manifest's order. Do not write to them."""
        return [states.host_bytes(tensor) for tensor in self._described().tensors.values()]

    def publish(self) -> None:
        """Serves the state to members that have not got it. Every step does so by itself."""
        self._serve()

    # --- for joiners (atoll.replicas.joining) -----------------------------------------------------

    def check(self, manifest: Manifest) -> None:
        """Raises MismatchError for what is another job's."""
        states.check_identity(manifest.values, self._identity)
        if manifest.values["state"] is not None:
            states.check(manifest, manifest.values["state"], self._ddp.module)

    def rooms(self) -> Mapping[str, torch.Tensor]:
        """Memory for some of the state's tensors, by name, while this replica has not got it."""
        return self._reducer.rooms()

    def adopt(self, manifest: Manifest, received: Sequence[torch.Tensor]) -> None:
        """Loads the received state. Raises MismatchError."""
        ddp, values = self._ddp, manifest.values
        try:
            states.adopt(
                manifest, values["state"], received, ddp.module, self.inner, self._scheduler
            )
        except (KeyError, IndexError, TypeError, ValueError) as error:
            raise errors.MismatchError(
                f"the job's shared state is not that of replicas: {error!r}"
            ) from None
        self._exchange.line = str(values.get("line", ""))
        self._reducer.edits.seen = values["state"].get("edits")
        told = values.get("beginning")
        self._exchange.beginning = None if told is None else beginning_from(told)

    def take_step(self, totals: Totals) -> None:
        """Repeats a step that other replicas have computed."""
        self._reducer.repeat(totals)
        self._update()
        self.inner.zero_grad()

    # --- within -----------------------------------------------------------------------------------

    def _described(self) -> states.Described:
        return states.described(self._ddp.module, self.inner, self._scheduler)

    def _present_rates(self) -> list[object]:
        keys = ("lr", "weight_decay", "momentum", "betas")
        return [group.get(key) for group in self.inner.param_groups for key in keys]

    def _step_inner(self) -> None:
        notes = self._exchange.notes
        self._offer.settle(notes[peer] for peer in self._standing.missing if peer in notes)
        self._reducer.edits.note(self._rates != self._present_rates())
        self._update()
        self._rates = self._present_rates()
        self._serve()
        self._session.step_over(self._exchange.epoch)
        now = time.monotonic()
        if now - self._told_s >= _REPORT_S:
            self._told_s = now
            self._session.report(phase="training", round=self._ddp.step)

    def _update(self) -> None:
        """Takes the step with the gradients that were loaded."""
        if self._ddp.is_finite():
            if self._max_norm is not None:
                torch.nn.utils.clip_grad_norm_(self._ddp.module.parameters(), self._max_norm)
            self.inner.step()
        else:
            self.skipped += 1
            logger.error("step %d: the gradient is not finite; left out by all", self._ddp.step)
        if self._scheduler is not None:  # a step that was left out counts, too
            self._scheduler.step()

    def _serve(self) -> None:
        """Looks after members that have not got the state, this one included. The state must be
        that after the last complete step."""
        if not self._joining.is_over:
            self._joining.look()
            return
        if self._reducer.is_ahead:
            return
        missing = self._standing.missing
        if not missing:
            self._offer.close()
            return
        exchange, start = self._exchange, self._standing.start(self.channel)
        position = exchange.position
        # A replica that joins during a step is served from the next step on, which leaves time to
        # send most of the state.
        is_awaited = self._offer.began != exchange.began and any(
            exchange.notes.get(peer) == WAITING for peer in missing
        )
        edits = self._reducer.edits.seen
        if is_awaited or (start <= exchange.began and not self._offer.suffices(missing)):
            found = self._described()
            values = {
                "began": exchange.began,
                "step": position.step,
                "edits": edits,
                **found.values,
            }
            self._offer.show(missing, values, states.unwritten(found.tensors))
        # A joiner needs the position before its first op. If its holders were lost later, any
        # position will do.
        if exchange.op_number == start or (
            exchange.op_number > start and not self._offer.has_place
        ):
            beginning = exchange.beginning
            place = {
                "identity": self._identity,
                "edits": edits,
                "line": exchange.line,
                "beginning": beginning and beginning.to_json(),
                "began": exchange.began,
                "position": to_json(position),
            }
            self._offer.place(exchange.op_number, place)
