"""Takes a few steps of plain SGD with torchtitan's own Trainer, and saves how the weights moved.

    python titan_updates.py '{"masked": true}'

It runs with each release of torchtitan. Under `atoll run` it is an island, and otherwise alone.
"""

import dataclasses
import json
import os
import sys
from functools import partial
from importlib import metadata
from unittest import mock

import torch
import torch.distributed.pipelining
from titan_on_cpu import Rows, use_cpu

import atoll
from atoll.trainers.torchtitan import on_island

PLAN = json.loads(sys.argv[1])
BATCH, ACCUMULATE, LENGTH, RATE = 2, 3, 8, 2e-5
STEPS = 160 if PLAN.get("masked") else 8
"""The errors of estimates cancel over many steps."""


def sequences():
    """Yields tokens and their labels. A `masked` plan has many with one label, which disagree."""
    draws = torch.Generator().manual_seed(0)
    while True:
        tokens = torch.arange(LENGTH)
        labels = torch.zeros_like(tokens)
        if PLAN.get("masked") and torch.rand((), generator=draws) < 0.7:
            labels[0], labels[1:] = 1, -100
        yield tokens, labels


ROWS = [row for row, _ in zip(sequences(), range(STEPS * BATCH * ACCUMULATE * 2), strict=False)]


class Sequences(Rows):
    def __iter__(self):
        while self.at < len(self.rows):
            self.at += 1
            yield {"input": self.rows[self.at - 1][0]}, self.rows[self.at - 1][1]


def trainer_of_0_2(adapted):
    from torchtitan import train
    from torchtitan.components.dataloader import ParallelAwareDataloader
    from torchtitan.components.optimizer import OptimizersContainer
    from torchtitan.config import JobConfig
    from torchtitan.models.llama3 import TransformerModelArgs, get_train_spec
    from torchtitan.protocols.train_spec import register_train_spec

    spec = dataclasses.replace(
        get_train_spec(),
        model_args={"tiny": TransformerModelArgs(dim=16, n_layers=1, n_heads=2, vocab_size=8)},
        build_dataloader_fn=lambda **_: ParallelAwareDataloader(
            Sequences(ROWS), 0, 1, batch_size=BATCH
        ),
        build_optimizers_fn=lambda parts, *_: OptimizersContainer(
            parts, torch.optim.SGD, {"lr": RATE}
        ),
        **dict.fromkeys(("build_tokenizer_fn", "build_validator_fn", "state_dict_adapter")),
    )
    register_train_spec("rows", spec)
    config = JobConfig()
    config.model.name, config.model.flavor, config.debug.seed = "rows", "tiny", 0
    config.training.steps, config.training.seq_len, config.training.max_norm = STEPS, LENGTH, 1e9
    config.training.local_batch_size, config.training.global_batch_size = BATCH, BATCH * ACCUMULATE
    config.training.mixed_precision_param, config.activation_checkpoint.mode = "float32", "none"
    config.lr_scheduler.warmup_steps, config.lr_scheduler.min_lr_factor = 1, 1.0
    return adapted(train.Trainer)(config)


def trainer_of_0_4(adapted):
    """Its attention has no kernel for CPUs, so the model has no layers. It is written for torch
    2.15, and gets stand-ins for what earlier releases lack."""
    vars(torch.distributed).setdefault("set_timeout", mock.MagicMock)
    for name in ("analyze_pipeline_activation_liveness", "PipelineStageInfo"):
        vars(torch.distributed.pipelining).setdefault(name, mock.MagicMock)
    for name in ("renderers", "renderers.base", "renderers.configs"):  # for chat data sets
        sys.modules[name] = mock.MagicMock()
    from torchtitan.components.data.loader import BaseDataLoader
    from torchtitan.components.data.types import TokenizedTrainingMicrobatch
    from torchtitan.components.loss import CrossEntropyLoss
    from torchtitan.components.optim.optimizer import BaseOptimizer
    from torchtitan.config import Configurable, TrainingConfig
    from torchtitan.config.parallelism import ParallelismConfig
    from torchtitan.models.llama3.flavors import build_model_config
    from torchtitan.trainer import Trainer

    config_class = dataclasses.dataclass(kw_only=True, slots=True)

    class SGD(torch.optim.SGD, BaseOptimizer):
        @config_class
        class Config(BaseOptimizer.Config):
            lr: float = RATE

        def __init__(self, config, *, params):
            super().__init__(params, lr=config.lr)

    class NoTokenizer(Configurable):
        @config_class
        class Config(Configurable.Config):
            pass

        def __init__(self, config, **_):
            pass

    class Loader(Rows, BaseDataLoader):
        @config_class
        class Config(BaseDataLoader.Config):
            pass

        def __init__(self, config, **_):
            super().__init__(ROWS)

        def __iter__(self):
            while self.at < len(ROWS):
                self.at += BATCH
                tokens, labels = map(torch.cat, zip(*ROWS[self.at - BATCH : self.at], strict=True))
                yield TokenizedTrainingMicrobatch(
                    input=tokens,
                    labels=labels,
                    positions=torch.arange(LENGTH).repeat(BATCH),
                    padding_mask=torch.zeros_like(tokens, dtype=torch.bool),
                    loss_token_counts=(labels != -100).sum(),
                    routing_token_counts=torch.tensor([len(tokens)]),
                )

    model = build_model_config("debugmodel", parallelism=ParallelismConfig(), seq_len=LENGTH)
    config = Trainer.Config(
        model=model,
        loss=CrossEntropyLoss.Config(global_vocab_size=model.vocab_size),
        tokenizer=NoTokenizer.Config(),
        dataloader=Loader.Config(max_num_documents=BATCH),
        activation_remat=None,
        training=TrainingConfig(
            steps=STEPS,
            max_context_length=LENGTH,
            num_tokens_per_microbatch_per_dp_rank=BATCH * LENGTH,
            num_tokens_per_train_step=BATCH * LENGTH * ACCUMULATE,
            mixed_precision_param="float32",
            cuda_graph_per_microbatch_group=True,
        ),
    )
    model.layers.clear()
    optim, config.debug.seed = config.optim, 0
    optim.optimizer.optimizers, optim.max_norm = [SGD.Config(pattern=".*")], 1e9
    optim.lr_scheduler.warmup_steps, optim.lr_scheduler.min_lr_factor = 1, 1.0
    adapted(Trainer)
    with mock.patch.object(model._owner, "_apply_fsdp"):
        return config.build()


def weights_of(model):
    whole = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters())
    return torch.cat([tensor.detach().double().flatten() for tensor in whole])


if __name__ == "__main__":
    use_cpu()
    island = os.getenv("ATOLL_ISLAND")
    adapted = partial(on_island, method=atoll.Auto, codec="fp32") if island else lambda kind: kind
    is_old = metadata.version("torchtitan").startswith("0.2.")
    trainer = (trainer_of_0_2 if is_old else trainer_of_0_4)(adapted)
    (model,) = getattr(trainer, "engine", trainer).model_parts
    before = weights_of(model)
    trainer.train()
    torch.save(weights_of(model) - before, f"{island or 'alone'}.pt")
    trainer.close()
