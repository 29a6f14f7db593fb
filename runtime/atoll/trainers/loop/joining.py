"""Makes the method for a trainer, and fits the trainer's data to the job.

Thread: the user's. All processes of an island make the same calls.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from inspect import signature
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

import atoll
from atoll.data.batch_cut import DECLARED, LossVerdict
from atoll.data.shards.source import sources_of
from atoll.data.silos.batches import Steering
from atoll.data.silos.private import Private, options_of
from atoll.errors import MisuseError
from atoll.model.libraries.adalora import pruning_of
from atoll.script_state.objects.kept import LOADED
from atoll.script_state.trainer.kept_state import KeptState, TrainerPart
from atoll.storage.checkpoint.peek import stored_method
from atoll.system.callbacks import no_items
from atoll.trainers.loaders import TrainerData, gathered
from atoll.trainers.loop.thawing import thawed
from atoll.trainers.loop.way import Divide, OwnCode, Way
from atoll.training.job.adoption import adopt

if TYPE_CHECKING:
    import torch

    from atoll.control.progress.counts import Counted
    from atoll.data.ledger import Ledger
    from atoll.data.plan import Plan
    from atoll.data.shuffle import DrawnSeed
    from atoll.data.silos.roster import Kind, Roster
    from atoll.methods.method import Method
    from atoll.session import Session
    from atoll.system.libraries.overrides import Overrides
    from atoll.trainers.loop.joined_method import JoinedMethod
    from atoll.trainers.loop.schedules import FollowedSchedule
    from atoll.trainers.loop.workers import TrainerWorkers

logger = logging.getLogger(__name__)

_SCRIPTS_OWN = LossVerdict(least=0, why="its loss is the script's own")
_CLIPPED = "The gradient is clipped by an estimate of its norm"
OWN_NORM = "An island clips its gradient by its own norm"


@dataclass(frozen=True, slots=True)
class CallbackOptions:
    """The arguments of a callback. Making one raises MisuseError if an argument is invalid."""

    method: Callable[..., Method] | None = None
    rounds: int | None = None
    private: bool | Private | None = None
    divide: Divide = True
    settings: Mapping[str, object] | None = None
    options: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        options_of(self.private)
        if self.rounds is not None and self.rounds < 1:
            raise MisuseError(f"rounds must be at least 1, not {self.rounds}")
        if self.divide not in (True, False, "turns", "accumulation", *DECLARED):
            raise MisuseError(
                'divide must be True, False, "turns", "accumulation", "mean", "token_mean" or '
                f'"sum", not {self.divide!r}'
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerStart:
    """Where a trainer stands by itself, as after it has loaded a checkpoint.

    Attributes:
        stored: The result of `JobLoop.state` in that checkpoint, if a job has saved it.
        skipped: The steps of `epoch` whose samples it would not train on again.
        rereads: Whether it would then read the epoch's first samples, and not its last.
        has_one_batch: Whether it would instead end `epoch` after the first batch.
    """

    step: int = 0
    epoch: int = 0
    stored: Mapping[str, Any] | None = None
    skipped: float = 0
    rereads: bool = False
    has_one_batch: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerFacts:
    """An adapter describes its trainer to the job loop with this record.

    Attributes:
        steps: The optimizer steps that it plans for itself alone; infinity or less than 1 if it
            cannot know. They are the job's length unless `epochs` is given.
        data: Its data, or the reason why it keeps its own loader.
        verdict: What types show of its loss. Without one, its batch is cut as `data` allows.
        code: Names the script's code that runs only in an island's own batches and steps.
        call: The script's line for atoll, with {} for an argument.
        clips, has_own_norm: Whether it is known to clip its gradient, and out of atoll's reach.
        max_steps: Ends a job of `epochs` early.
        schedules: Returns those of the moment. Joiners copy the ones that follow a metric.
        wrappers: The objects around those schedules that a script's own loop holds.
        keep: Further state, which is added to the script's `keep=`.
        kept: Its counters and callbacks.
        place: Keeps its place in its loop, as a part of `kept`.
        may_train: The parameters that are exchanged although they may be frozen now.
        counted: Returns what it has counted in the running round.
        callbacks: The time in their hooks counts as work, and not as a hang.
        follow: Is called after each round's result has arrived, also if the island sits it out.
        workers: Those that take its steps, if it is an elastic island's gateway.
    """

    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    steps: float
    data: TrainerData | str = ""
    verdict: LossVerdict | None = _SCRIPTS_OWN
    code: OwnCode = field(default_factory=OwnCode)
    call: str = "AtollCallback({})"
    clips: bool = False
    has_own_norm: bool = False
    epochs: float | None = None
    max_steps: int | None = None
    start: TrainerStart = field(default_factory=TrainerStart)
    schedules: Callable[[], Sequence[FollowedSchedule]] = no_items
    wrappers: Sequence[object] = ()
    keep: Mapping[str, object] = field(default_factory=dict)
    kept: KeptState = field(default_factory=KeptState)
    place: TrainerPart | None = None
    may_train: Collection[torch.Tensor] = ()
    counted: Callable[[], Counted | None] = lambda: None
    callbacks: Sequence[object] = ()
    follow: Callable[[], None] | None = None
    workers: TrainerWorkers | None = None


def make_method(
    session: Session,
    choice: CallbackOptions,
    training: TrainerFacts,
    plateaus: Sequence[object],
    overrides: Overrides,
) -> tuple[Method, Any]:
    """Joins the job and loads its parameters into the model. Returns the method, and DeepSpeed's
    engine if there is one. Errors of the method propagate."""
    if training.workers is not None:
        training.workers.connect(session)
    options, kept, model = dict(choice.options), training.kept, training.model
    given = dict(options.get("keep") or {})
    own = {id(getattr(value, "scheduler", value)) for value in given.values()}
    following = {
        f"schedule {at}": plateau for at, plateau in enumerate(plateaus) if id(plateau) not in own
    }
    more = {name: value for name, value in training.keep.items() if id(value) not in own}
    if more := following | more | kept.keep:
        options["keep"] = more | given
    stored, is_restarted = training.start.stored, session.settings.restart > 0
    # Only a restart goes on as if it had not been stopped, and only from a checkpoint of a running
    # training. One that was saved after a training has no kept state, and is not this job's.
    if training.start.has_one_batch and not (is_restarted and kept.is_stored):
        stored = None
    if resumed := stored or _earlier_run(training):
        lacks_kept = stored and is_restarted and not kept.is_stored
        loaded = () if lacks_kept else (*kept.keep, *following)
        options.setdefault("resume_from", {**resumed, LOADED: loaded})
    session.script.note_method(is_trainers=True)
    kind = choice.method or _default_method(session, choice, resumed)
    frozen = resumed.get("frozen")
    with thawed(
        model, training.may_train, lambda: frozen or session.job_values().get("frozen", ())
    ):
        weights, optimizer = adopt(model, training.optimizer)
        weights.leave_schedule()
        is_free = weights.can_project and "project" not in options
        if is_free and (pruning := pruning_of(model, overrides)) is not None:
            options["project"] = pruning.project
            if kept.parts:
                kept.parts["AdaLoRA"] = TrainerPart(
                    lambda: {"is_final": pruning.is_final}, pruning.load
                )
        return kind(session, model, optimizer, **options), weights.engine


def why_not_fed(joined: JoinedMethod, data: TrainerData | str, processes: int) -> str:
    """Says why the job cannot give the trainer its batches, if the job is the reason."""
    if not joined.has_one_model:
        return f"the islands of this {type(joined.method).__name__} job keep no common ledger"
    is_stream = not isinstance(data, str) and sources_of(data.dataset) is not None
    if is_stream and dist.is_initialized() and dist.get_world_size() != processes:
        return "these processes read a stream, and `atoll run` has not started them"
    return joined.why_no_stream if is_stream else ""


def for_job(
    joined: JoinedMethod,
    choice: CallbackOptions,
    training: TrainerFacts,
    data: TrainerData,
    drawn: DrawnSeed,
    way: Way,
) -> tuple[TrainerData, Steering]:
    """Returns the data as the job reads it. A job that has begun keeps its ways."""
    if data.released and joined.has_released_stream:
        data = replace(data.released(), repeats=data.repeats, stride=data.stride)
    roster, is_new = joined.method.ledger.roster, joined.is_new
    first = roster.silos[0].data.plan if roster else None
    divides = bool(choice.divide) and is_new and not joined.loop.why_undivided
    if divides := bool(first.grain) if first else divides:
        data = _for_division(data, choice.divide, way)
    is_cut = roster and not any(silo.data.plan.group for silo in roster.silos)
    if data.ungrouped and is_cut and (divides or data.repeats == data.stride == 1):
        data = replace(data, dataset=data.ungrouped)
    if roster and roster.first_epoch is not None and (division := joined.method.ledger.division):
        data = _with_accumulation_of(division.plan, data)
    cut = data.cut
    if divides and not cut.why_whole:
        cut = replace(cut, verdict=_verdict(joined.method.ledger, choice.divide, training.verdict))
    if training.clips:
        cut = replace(cut, differs=(*cut.differs, OWN_NORM if training.has_own_norm else _CLIPPED))
    follows_loader = first.follows_loader if first else is_new
    shuffle = replace(data.shuffle, drawn=drawn) if data.shuffle and follows_loader else None
    return data, Steering(
        kind=_kind_of(choice, data, roster),
        options=options_of(choice.private) or Private(),
        content=data.content,
        length=data.length,
        is_trainers=True,
        divides=divides,
        cut=cut,
        takes_turns=first.takes_turns if first else True,
        guarded=way.guarded,
        keeps_accumulation=divides and cut.is_free and way.keeps_accumulation,
        follows_loader=follows_loader,
        shuffle=shuffle,
    )


def _kind_of(choice: CallbackOptions, data: TrainerData, roster: Roster | None) -> Kind:
    """Only the user declares data private. A job that has begun keeps its kind of stream."""
    if options_of(choice.private):
        return "private"
    sources, _ = sources_of(data.dataset) or ((), ())
    if data.content or not sources:
        return "shared"
    if roster and roster.silos[0].data.kind != "either":
        return roster.silos[0].data.kind
    return "shared" if all(source.fingerprint for source in sources) else "unsteady"


def check_own_loader(choice: CallbackOptions, planned: int, why: str, *, warns: bool) -> None:
    """Raises MisuseError if a trainer cannot keep its own loader."""
    if not (planned or choice.rounds):
        raise MisuseError(
            "the length of the run is unknown; set the trainer's number of steps, or pass rounds="
        )
    if (private := options_of(choice.private)) and private.weight is not None:
        raise MisuseError(
            "Private(weight=) cannot be used, because "
            f"{why or 'the trainer keeps its loader'}; leave the weight out"
        )
    if why and warns:
        logger.warning(
            "%s, so samples are not counted: each island runs all %s steps on its own loader "
            "and then waits for the others, a restarted one begins its data anew, and islands "
            "with one unshuffled data set or stream train on the same samples",
            *(why, planned or "its"),
        )


def _earlier_run(training: TrainerFacts) -> dict[str, Any]:
    """Returns the method's `resume_from` for the steps that a trainer has taken without atoll."""
    start, data = training.start, training.data
    if not start.step or isinstance(data, str):
        return {"position": start.step} if start.step else {}
    given = data.arguments
    size = given["batch_size"] * given["accumulate"] * given["data_parallel"].count
    if start.has_one_batch:
        return {"position": start.step, "pass": [start.epoch, 0, size // given["accumulate"]]}
    samples = data.length if sources_of(data.dataset) else len(data.dataset)
    used = min(round(start.skipped * size / data.stride), samples)
    is_complete = bool(samples) and used == samples
    left = (0, math.ceil(samples / size) * size - used) if start.rereads else (used, samples)
    if is_complete or not used:
        left = (0, 1 << 62)
    return {"position": start.step, "pass": [start.epoch + is_complete, *left]}


def _with_accumulation_of(plan: Plan, data: TrainerData) -> TrainerData:
    """A callback has perhaps changed the job's accumulation, and will change this trainer's."""
    given = data.arguments
    if plan.batch_size != given["batch_size"] * given["data_parallel"].count * plan.accumulate:
        return data
    return replace(data, arguments={**given, "accumulate": plan.accumulate})


def _for_division(data: TrainerData, divide: Divide, way: Way) -> TrainerData:
    if way.keeps_accumulation:
        data = data.in_all_batches or data
    if divide == "accumulation":
        data = data.limited(why_whole='of divide="accumulation"')
    data = data.in_rows or data
    if not data.cut.why_whole and data.ungrouped:
        data = replace(data, dataset=data.ungrouped)
    return data


def _verdict(ledger: Ledger, divide: Divide, known: LossVerdict | None) -> LossVerdict | None:
    """A job that has begun has the strictest verdict of those that its silos have begun with. One
    that began with guarded code has skipped none, so it takes a later answer, and keeps that."""
    plans = [silo.data.plan for silo in ledger.roster.silos] if ledger.roster else []
    if plans and ledger.division and plans[0].guards_code:
        may_change = ledger.division.plan.guarded and divide in DECLARED
        plans = [] if may_change else [ledger.division.plan]
    if plans and (known or plans[0].verdict):
        return max(map(LossVerdict.of, plans), key=lambda verdict: verdict.least or math.inf)
    return LossVerdict(rule=DECLARED[divide]) if divide in DECLARED else known


def _default_method(
    session: Session, choice: CallbackOptions, resumed: Mapping[str, Any]
) -> Callable[..., Method]:
    """Returns Auto, unless the job has begun with DiLoCo, which earlier releases chose.

    Raises MisuseError for an option that the method lacks.
    """
    names = choice.options.keys()
    if names or choice.rounds:  # Up to release 0.10 these chose DiLoCo, wherever the job is stored.
        begun = session.job_values().get("identity") or resumed.get("settings", {})
        is_diloco = begun.get("method") == "DiLoCo"
    else:
        is_diloco = stored_method(session.settings.checkpoint_url) == "DiLoCo"
    if any(gathered(is_diloco)) and names <= signature(atoll.DiLoCo).parameters.keys():
        return atoll.DiLoCo
    if unknown := sorted(names - signature(atoll.Auto).parameters.keys()):
        raise MisuseError(
            f"atoll.Auto, the default method, has no argument '{unknown[0]}'; name the method that "
            "takes it, such as atoll.DiLoCo"
        )
    return atoll.Auto
