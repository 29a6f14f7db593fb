"""Ordinary scripts whose processes share one GPU through NCCL: nccl_island.py LIBRARY STACK

A process of island-1 dies once, and island-0 waits for its return. Without a GPU they use gloo.
"""

import contextlib
import hashlib
import json
import os
import signal
import sys
import time
import warnings
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.fsdp
from torch import nn
from torch.nn import functional

import atoll
from testbed.devices import shared_gpu

BACKEND, ISLAND, RANK = shared_gpu.backend(), os.environ["ATOLL_ISLAND"], int(os.environ["RANK"])
DEVICE = torch.device("cuda:0" if BACKEND == "nccl" else "cpu")
STEPS, DIES_AT, RETURNS_AT, BATCH, WORDS = 60, 12, 24, 4, 64
ROWS = torch.arange(4096).view(-1, 1).add(torch.arange(8)) % WORDS
library, stack = sys.argv[1:3]
losses = []
sys.modules.pop("atoll.elastic.island", None)  # A fork has it, and would count as joined.
warnings.simplefilter("ignore", FutureWarning)  # DeepSpeed's would fill the log.


def after_step(step, loss=None):
    losses.extend([] if loss is None else [float(loss)])
    if ISLAND == "island-1" and int(os.environ["ATOLL_RESTART"]):
        Path("is back").touch()
    elif ISLAND == "island-1" and RANK and step >= DIES_AT:
        os.kill(os.getpid(), signal.SIGKILL)
    elif ISLAND == "island-0" and step >= RETURNS_AT and not Path("is back").exists():
        time.sleep(4)  # A joiner needs the others' rounds to go on.


def end(weights):
    """Writes the digest of the whole weights. All processes call it."""
    whole = (getattr(one, "full_tensor", one.detach)().detach().float().cpu() for one in weights)
    digest = hashlib.sha256(b"".join(one.numpy().tobytes() for one in whole)).hexdigest()
    facts = {"digest": digest, "backend": dist.get_backend(), "losses": losses}
    Path(f"end-{ISLAND}-{RANK}.json").write_text(json.dumps(facts))


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(WORDS, 64), nn.Linear(64, 512), nn.Linear(512, WORDS))


def loss_of(model, rows):
    return functional.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


def loop():
    """Its validation loss is the output of a CUDA graph, which the next step overwrites."""
    dist.init_process_group(BACKEND)
    model = net = network().to(DEVICE)
    if stack == "fsdp2":
        torch.distributed.fsdp.fully_shard(net)
    else:
        model = nn.parallel.DistributedDataParallel(net)
    validate = loss_of
    if stack == "ddp" and DEVICE.type == "cuda":
        validate = torch.compile(loss_of, mode="reduce-overhead")
    inner, held_out = torch.optim.AdamW(net.parameters(), 3e-3), ROWS[:32].to(DEVICE)
    with atoll.join() as session:
        outer = atoll.Auto(session, model, inner, fragments=12, sync_every=4, delay_steps=1)
        for _ in session.epochs(STEPS // 10):
            for rows in session.batches(ROWS[: 10 * 4 * BATCH], batch_size=BATCH):
                (loss := loss_of(model, rows.to(DEVICE))).backward()
                inner.step()
                inner.zero_grad()
                outer.step(loss)
                after_step(outer.position.steps, loss.detach())
            if stack == "fsdp2" or not RANK:
                with outer.shared_weights(), torch.no_grad():
                    scores = [validate(net, held_out) for _ in range(3)]
                    print("validation loss", scores[-1].item(), outer.choice)
        with outer.shared_weights():
            end(net.parameters())


def trainer():
    import transformers

    class Watch(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

        def on_log(self, args, state, control, logs, **_):
            losses.extend([logs["loss"]] if "loss" in logs else [])

    more = {"bf16": True, "use_cpu": DEVICE.type == "cpu"}
    if stack == "fsdp2":
        if DEVICE.type == "cpu":
            from testbed.devices import fsdp_on_cpus

            fsdp_on_cpus.allow()
        more |= {"fsdp": "full_shard auto_wrap", "fsdp_config": {"version": 2}}
    elif stack != "ddp":
        if DEVICE.type == "cpu":
            from testbed.devices import on_cpus

            on_cpus.under_accelerate()
        zero = {"stage": int(stack[-1]), "reduce_bucket_size": 1e6, "allgather_bucket_size": 1e6}
        zero |= {"stage3_gather_16bit_weights_on_model_save": True}
        more["deepspeed"] = {"zero_optimization": zero, "bf16": {"enabled": True}}
        more["deepspeed"] |= {"train_micro_batch_size_per_gpu": "auto"}
    more |= {"eval_strategy": "steps", "eval_steps": 25, "save_steps": 40, "logging_steps": 5}
    more |= {"max_steps": STEPS, "per_device_train_batch_size": BATCH, "learning_rate": 3e-3}
    arguments = transformers.TrainingArguments(ISLAND, report_to=[], disable_tqdm=True, **more)
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=WORDS, num_hidden_layers=2, **sizes)
    model = transformers.LlamaForCausalLM(config)
    rows = [{"input_ids": row, "labels": row} for row in ROWS]
    data = {"train_dataset": rows, "eval_dataset": rows[:16]}
    transformers.Trainer(model, arguments, callbacks=[Watch()], **data).train()
    gathered = contextlib.nullcontext()
    if stack == "zero3":
        gathered = sys.modules["deepspeed"].zero.GatheredParameters([*model.parameters()])
    with gathered:
        end(model.parameters())


def lightning():
    os.environ |= {"LOCAL_RANK": "0", "GROUP_RANK": str(RANK)}  # Each process is a node.
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def training_step(self, rows, _):
            loss = loss_of(self.net, rows)
            after_step(self.global_step, loss.detach())
            return loss

        def validation_step(self, rows, _):
            self.log("val_loss", loss_of(self.net, rows), sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 3e-3)

    quiet = {"logger": False, "enable_progress_bar": False, "default_root_dir": ISLAND}
    layout = {"devices": 1, "num_nodes": int(os.environ["WORLD_SIZE"]), "strategy": stack}
    fitting = lightning.Trainer(max_steps=STEPS, val_check_interval=25, **layout, **quiet)
    loaders = (torch.utils.data.DataLoader(rows, BATCH) for rows in (ROWS, ROWS[:16]))
    fitting.fit(module := Module(), *loaders)
    end(module.parameters())


globals()[library]()
