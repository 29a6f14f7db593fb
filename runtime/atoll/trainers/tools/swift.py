"""ms-swift."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from atoll.system.libraries import releases

if TYPE_CHECKING:
    from torch.utils.data import DataLoader


def module_for(command: str, arguments: list[str]) -> tuple[str, list[str]]:
    """Returns the module that trains in this process, and its arguments."""
    releases.require(releases.SWIFT)
    main = vars(importlib.import_module("swift.cli.main"))
    (main.get("parse_yaml_args") or main["prepare_config_args"])(arguments)  # The latter is 3's.
    return f"swift.cli.{command}", arguments


def plain_loader(loader: Any) -> DataLoader[Any] | None:
    """Returns torch's loader for one process, if ms-swift's own only shuffles a data set and deals
    it to the processes. A job can cut those batches, and divide an epoch's last steps evenly."""
    from torch.utils.data import DataLoader

    batches = getattr(loader, "batch_sampler", None)
    kinds = [
        (type(part).__module__.partition(".")[0], type(part).__name__) for part in (loader, batches)
    ]
    if kinds != [("swift", "DataLoaderShard"), ("swift", "BatchSamplerShard")]:
        return None
    if getattr(batches, "group_by_length", False) or getattr(batches, "tp_size", 1) > 1:
        return None
    names = ["collate_fn", "num_workers", "pin_memory", "worker_init_fn", "persistent_workers"]
    names += ["prefetch_factor", "multiprocessing_context"]
    options = {name: getattr(loader, name) for name in names}
    options |= {name: getattr(batches, name) for name in ("batch_size", "shuffle", "drop_last")}
    return DataLoader(loader.dataset, **options)
