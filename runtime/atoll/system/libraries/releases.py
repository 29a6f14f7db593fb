"""The releases of other libraries that atoll is tested with, and the names that it needs of them.

`make docs` copies the table to `docs/evidence/tested.md`. For a new release, run the library's
tests with it, mend its home, and add it here.

Thread: any.
"""

from __future__ import annotations

import importlib
import inspect
import logging
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from types import FunctionType, ModuleType
from typing import cast

from atoll.errors import MisuseError

logger = logging.getLogger(__name__)


class UnknownRelease(MisuseError):
    """A library lacks a name that atoll needs."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Library:
    name: str
    """What pip calls it."""
    package: str
    home: str
    """The files or folders of `atoll` that may use its private names."""
    releases: tuple[str, ...]
    needs: Mapping[str, str] = field(default_factory=dict)
    """The names that each `module` or `module:Class` of the package must have. `a|b` is either."""
    uses: str = ""
    """Further private names, which only some releases or objects have."""
    has_safe_way: bool = False
    """Whether a missing name only makes every process read all of a stream. Or atoll refuses."""
    used_with: str = ""
    """A variable that is set if the script trains with the library, which others import anyway."""

    @property
    def modules(self) -> list[str]:
        return [f"{self.package}.{place.partition(':')[0]}" for place in self.needs]


DATASETS = Library(
    name="datasets",
    package="datasets",
    home="data/libraries/datasets",
    releases=("2.19", "3.5", "3.6", "4.0", "4.5", "4.8", "5.2", "5.3"),
    needs={
        "iterable_dataset:IterableDataset": "_ex_iterable _epoch _info _distributed _formatting "
        "_token_per_repo_id _starting_state_dict _prepare_ex_iterable_for_iteration num_shards",
        "iterable_dataset:CyclingMultiSourcesExamplesIterable": "_get_indices_iterator "
        "_init_state_dict _state_dict",
        "iterable_dataset": "RebatchedArrowExamplesIterable FormattedExamplesIterable",
        "utils.sharding": "_split_gen_kwargs",
    },
    uses="_shuffling _interleave_shards _sleep_on_threads_shutdown",
    has_safe_way=True,
)
TRANSFORMERS = Library(
    name="transformers",
    package="transformers",
    home="trainers/huggingface model/libraries/transformers",
    releases=("4.51", "4.57", "5.2", "5.6", "5.16", "5.19", "5.27"),
    needs={
        "trainer:Trainer": "train training_step _run_epoch|_inner_training_loop _save_checkpoint "
        "_maybe_log_save_evaluate _load_rng_state _get_output_dir _created_lr_scheduler "
        "_globalstep_last_logged _total_loss_scalar _load_best_model _get_learning_rate",
    },
    uses="_tr_loss _init_training_state _initial_global_step _initial_num_input_tokens_seen "
    "_is_accelerate_prepared _weight_conversions _commit_hash _metrics _total_train_tokens "
    "_hf_peft_config_loaded _finalize_training _get_train_sampler _get_eval_sampler _save "
    "_mixed_mesh_grad_norm _loss_function _is_hf_initialized _call_impl",
)
ACCELERATE = Library(
    name="accelerate",
    package="accelerate",
    home="trainers/accelerate.py trainers/huggingface/known.py",
    releases=("1.6", "1.11", "1.13", "1.16"),
    needs={"accelerator:Accelerator": "backward _custom_objects _schedulers"},
    uses="_original_forward _old_forward _hf_hook",
)
PEFT = Library(
    name="peft",
    package="peft",
    home="model/libraries/peft.py",
    releases=("0.15", "0.17", "0.18", "0.20", "0.22"),
    uses="_active_adapter",
)
TRL = Library(
    name="trl",
    package="trl",
    home="trainers/trl",
    releases=("0.24", "0.29", "1.9", "1.21"),
    uses="_buffered_inputs _last_loaded_step _last_world_entropy _metrics _step _prepare_inputs "
    "_calculate_rewards",
)
LIGHTNING = Library(
    name="lightning",
    package="lightning.pytorch",
    home="trainers/lightning",
    releases=("2.6",),
    needs={
        "trainer.trainer:Trainer": "fit _logger_connector _checkpoint_connector _signal_connector "
        "_results",
        "trainer.connectors.signal_connector:_SignalConnector": "_original_handlers "
        "_register_signal",
        "trainer.connectors.logger_connector.logger_connector:_LoggerConnector": "_first_loop_iter "
        "_callback_metrics",
        "loops.fetchers": "_DataFetcher",
        "loops.fit_loop:_FitLoop": "_combined_loader _data_fetcher _can_stop_early _skip_backward",
        "loops.training_epoch_loop:_TrainingEpochLoop": "_batches_that_stepped "
        "_num_ready_batches_reached _should_check_val_epoch _should_check_val_fx "
        "_accumulated_batches_reached _get_monitor_value",
        "loops.optimization.automatic:_AutomaticOptimization": "_make_zero_grad_fn",
        "core.module:LightningModule": "_current_fx_name",
        "callbacks.model_checkpoint:ModelCheckpoint": "_every_n_train_steps _remove_checkpoint "
        "_last_checkpoint_saved _last_global_step_saved _should_skip_saving_checkpoint",
    },
    uses="_defer_save_until_validation _latest_update_step _average_model _swa_scheduler "
    "_train_progress_bar _computed _defaults _forward_cache _reductions _update_count",
)
DEEPSPEED = Library(
    name="deepspeed",
    package="deepspeed",
    home="model/libraries/deepspeed",
    releases=("0.16", "0.20"),
    needs={
        "runtime.engine:DeepSpeedEngine": "basic_optimizer pipeline_parallelism mp_world_size "
        "has_moe_layers global_steps global_samples skipped_steps set_train_batch_size",
        "runtime.zero.stage_1_and_2:DeepSpeedZeroOptimizer": "bit16_groups update_lp_params "
        "parallel_partitioned_bit16_groups real_dp_process_group _hp_optimizer_states_linked",
        "runtime.zero.stage3:DeepSpeedZeroOptimizer_Stage3": "fp16_groups sub_group_to_group_id "
        "fp16_partitioned_groups_flat fp32_partitioned_groups_flat checkpoint_event_prologue "
        "checkpoint_event_epilogue invalidate_secondary_tensor",
        "runtime.zero.partition_parameters:Init": "ds_tensor ds_numel ds_shape ds_process_group",
    },
    uses="_hp_mapping _combined_grad_scale ds_active_sub_modules ds_persist ds_status",
    used_with="ACCELERATE_USE_DEEPSPEED",
)
TORCHTITAN = Library(
    name="torchtitan",
    package="torchtitan",
    home="trainers/torchtitan.py",
    releases=("0.2", "0.4"),
    uses="_should_save _owner",
)
WEBDATASET = Library(
    name="webdataset",
    package="webdataset",
    home="data/libraries/webdataset.py",
    releases=("1.0",),
    needs={"pipeline:DataPipeline": "pipeline repetitions nsamples", "filters": "_shuffle"},
    uses="_map _select _decode _xdecode _rename _map_dict _to_tuple _map_tuple _extract_keys "
    "_rename_keys _associate _unbatched _unlisted _log_keys",
    has_safe_way=True,
)
LLAMAFACTORY = Library(
    name="llamafactory", package="llamafactory", home="trainers/tools", releases=("0.9",)
)
SWIFT = Library(
    name="ms-swift",
    package="swift",
    home="trainers/tools",
    releases=("4.6",),
    needs={"cli.main": "parse_yaml_args|prepare_config_args"},
    uses="_sync_ref_model_weights",
)
AXOLOTL = Library(
    name="axolotl",
    package="axolotl",
    home="trainers/tools",
    releases=("0.19",),
    needs={
        "core.builders.base:TrainerBuilderBase": "_set_base_training_args",
        "utils.config": "validate_config",
    },
)
LIBRARIES = (
    *(TRANSFORMERS, ACCELERATE, PEFT, TRL, DATASETS, DEEPSPEED, LIGHTNING),
    replace(LIGHTNING, name="pytorch-lightning", package="pytorch_lightning"),
    *(TORCHTITAN, WEBDATASET, LLAMAFACTORY, SWIFT, AXOLOTL),
)


def library_of(module: str) -> Library | None:
    return next(
        (library for library in LIBRARIES if f"{module}.".startswith(f"{library.package}.")), None
    )


def require(library: Library) -> None:
    """Raises UnknownRelease if the installed release lacks a needed name."""
    if name := missing(library):
        raise unknown(library.package, name)


@cache
def missing(library: Library) -> str:
    """Returns a needed name that the installed release lacks, or "". It imports the modules."""
    name = next(filter(None, map(missing_in, library.modules)), "")
    if not name:
        note(library)
    return name


def missing_in(module: str) -> str:
    """Like `missing`, for one module of a library."""
    library = library_of(module)
    assert library is not None
    for place, names in library.needs.items():
        path, _, kind = f"{library.package}.{place}".partition(":")
        if path != module:
            continue
        try:
            owner = importlib.import_module(module)
        except ModuleNotFoundError as error:
            if library_of(error.name or "") is not library:
                raise
            return module
        has = _names_of(getattr(owner, kind, object)) if kind else set(vars(owner))
        for name in names.split():
            if has.isdisjoint(name.split("|")):
                return f"{kind or module}.{name.partition('|')[0]}"
    return ""


def check_imported(library: Library, module: ModuleType) -> None:
    """Like `require`, for a module that has just run. It imports no other one."""
    if module.__name__ == library.package:
        note(library)
        for name in library.modules:
            stem = os.path.join(*module.__path__[:1], *name[len(library.package) :].split("."))
            if not (os.path.isdir(stem) or os.path.exists(f"{stem}.py")):
                raise unknown(name, name)
    elif name := missing_in(module.__name__):
        raise unknown(module.__name__, name)


def member_of(owner: object, name: str) -> Callable[..., object]:
    """Returns a function of a library's module, class or object. Raises UnknownRelease."""
    if (function := getattr(owner, name, None)) is not None:
        return cast("Callable[..., object]", function)
    if isinstance(owner, ModuleType):
        raise unknown(owner.__name__, name)
    kinds = (owner if isinstance(owner, type) else type(owner)).__mro__
    kind = next((base for base in reversed(kinds) if library_of(base.__module__)), kinds[0])
    raise unknown(kind.__module__, f"{kinds[0].__name__}.{name}")


def unknown(module: str, name: str) -> UnknownRelease:
    """Returns the error for a name that a module of any library lacks."""
    if (library := library_of(module)) is None:
        return UnknownRelease(f"this release of {module} has no {name}, which atoll needs")
    return UnknownRelease(
        f"{library.name} {release_of(library)} has no {name}, which atoll needs; install one of "
        f"the releases {', '.join(library.releases)}"
    )


@cache
def note(library: Library) -> None:
    """Logs one line if the installed release is older or newer than all in the table."""
    release = release_of(library)
    own, *known = (
        [*map(int, re.findall(r"\d+", text)[:2])] for text in (release, *library.releases)
    )
    if release and not min(known) <= own <= max(known):
        tested = ", ".join(library.releases)
        logger.warning("atoll is tested with %s %s, not with %s", library.name, tested, release)


@cache
def release_of(library: Library) -> str:
    from importlib import metadata  # It takes longer than `import atoll`.

    try:
        return metadata.version(library.name)
    except metadata.PackageNotFoundError:
        return ""


def _names_of(kind: type) -> set[str]:
    """Returns a class's members, and the attributes that its methods use."""
    members = [item for base in kind.__mro__ for item in vars(base).items()]
    methods = (inspect.unwrap(member) for _, member in members if isinstance(member, FunctionType))
    used = (method.__code__.co_names for method in methods if isinstance(method, FunctionType))
    return {name for name, _ in members}.union(*used)
