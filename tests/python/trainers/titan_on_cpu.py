"""Builds torchtitan's own Trainer for `trainer_island`. Only its device module is a stand-in."""

import dataclasses
import time
from collections import defaultdict
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed.fsdp

from atoll.trainers.torchtitan import on_island


def use_cpu():
    device = mock.MagicMock()
    device.get_device_name.return_value = "cpu"
    device.get_device_properties().total_memory = 1 << 30
    device.memory_stats.return_value = defaultdict(int)
    device.device_count.return_value = 1
    device.current_device.return_value = 0
    with mock.patch.multiple(
        torch._utils, _get_available_device_type=lambda: "cpu", _get_device_module=lambda _: device
    ):
        import torchtitan.tools.utils  # noqa: F401


class Rows(torch.utils.data.IterableDataset):
    """Goes on where it was, like torchtitan's data sets."""

    def __init__(self, rows):
        self.rows, self.at = rows, 0

    def __iter__(self):
        while self.at < len(self.rows):
            self.at += 1
            tokens = torch.tensor(self.rows[self.at - 1])
            yield {"input": tokens}, tokens.roll(-1)

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def make_trainer(run, *, batch_size, rate, vocabulary):
    use_cpu()
    from torchtitan import train
    from torchtitan.components.dataloader import ParallelAwareDataloader
    from torchtitan.config import JobConfig
    from torchtitan.models.llama3 import TransformerModelArgs, get_train_spec
    from torchtitan.protocols.train_spec import register_train_spec

    train.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda seconds: None)

    def make_loader(dp_world_size, dp_rank, **_):
        rows = Rows(list(run.data()["input_ids"])[dp_rank::dp_world_size])
        return ParallelAwareDataloader(rows, dp_rank, dp_world_size, batch_size=batch_size)

    class Trainer(train.Trainer):
        def forward_backward_step(self, *, input_dict, **more):
            run.trains(self.rounds, input_dict["input"])
            return super().forward_backward_step(input_dict=input_dict, **more)

    sizes = TransformerModelArgs(dim=16, n_layers=1, n_heads=2, vocab_size=vocabulary)
    unused = dict.fromkeys(("build_tokenizer_fn", "build_validator_fn", "state_dict_adapter"))
    spec = dataclasses.replace(
        get_train_spec(), model_args={"tiny": sizes}, build_dataloader_fn=make_loader, **unused
    )
    register_train_spec("rows", spec)
    config, plan = JobConfig(), run.plan
    config.job.dump_folder, config.debug.seed = str(run.out), 0
    config.model.name, config.model.flavor = "rows", "tiny"
    config.training.steps, config.training.seq_len = plan.steps, 4
    config.training.local_batch_size, config.training.mixed_precision_param = batch_size, "float32"
    config.training.global_batch_size = batch_size * plan.accumulate * run.processes
    config.optimizer.lr, config.optimizer.implementation = rate, "for-loop"
    config.lr_scheduler.warmup_steps, config.activation_checkpoint.mode = 1, "none"
    config.checkpoint.enable, config.checkpoint.interval = bool(plan.save_steps), plan.save_steps
    trainer = on_island(Trainer, **run.options)(config)
    for module in trainer.model_parts[0].modules():
        if isinstance(module, torch.distributed.fsdp.FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # Gloo has no weighted sum.
    return trainer
