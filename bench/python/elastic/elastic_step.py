"""Compares the step of one elastic worker with that of torch's own loop.

    python bench/python/elastic/elastic_step.py --device cuda --no-compile --profile

Both train the same layers on the same micro-batches, clip the gradient, and with --compile compile
each layer and the loss. torch's loop has fused AdamW and may take nondeterministic kernels.

    torch     fp32 parameters, and on an accelerator autocast to bf16
    bf16      torch's loop with parameters, gradient sums and moments in bf16
    elastic   one worker
"""

from __future__ import annotations

import argparse
import gc
import itertools
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import figures
import torch
from elastic_job import arguments, make_task, task_arguments

import atoll
from atoll.elastic.keyed import Dropout

WARM_UP = 2


def torch_loop(args: argparse.Namespace, dtype: torch.dtype) -> Callable[[], float]:
    task = make_task(args)
    torch.use_deterministic_algorithms(False)
    layers = map(task.initial, range(len(task.layers)))
    model = torch.nn.Sequential(*layers).to(task.device, dtype)
    for part in model.modules():
        if isinstance(part, Dropout):
            part.is_fusable = True
    compiled = partial(torch.compile, dynamic=False, disable=not args.compile)
    call, loss_of = compiled(lambda layer, x: layer(x)), compiled(task.loss)
    adamw = torch.optim.AdamW(model.parameters(), fused=True)
    steps = itertools.count()

    def step() -> float:
        number, total = next(steps), torch.zeros((), device=task.device)
        for micro_batch in range(task.micro_batches):
            x, targets = task.micro_batch(number, micro_batch)
            with torch.autocast(task.device.type, torch.bfloat16, task.dtype == torch.bfloat16):
                for layer in model:
                    x = call(layer, x)
                loss = loss_of(x, targets) / task.tokens
            loss.backward()
            total += loss.detach()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        adamw.step()
        adamw.zero_grad()
        return float(total)

    return step


def measure(name: str, step: Callable[[], float], args: argparse.Namespace) -> float:
    """Prints a step's time and memory, and returns its median seconds."""
    on_cuda, samples = args.device.startswith("cuda"), []
    for _ in range(WARM_UP + args.steps):
        if on_cuda:
            torch.cuda.reset_peak_memory_stats()
        start_s, cpu_s = time.perf_counter(), time.process_time()
        loss = step()
        if on_cuda:
            torch.cuda.synchronize()
        samples.append((time.perf_counter() - start_s, time.process_time() - cpu_s))
    step_s, cpu_s = map(statistics.median, zip(*samples[WARM_UP:], strict=True))
    cost = f"{torch.cuda.max_memory_allocated() / 1e9:.1f} GB" if on_cuda else f"CPU {cpu_s:.3f} s"
    print(f"{name}: {step_s * 1e3:.0f} ms a step, {cost}, last loss {loss:.3f}", flush=True)
    figures.note(loop=name, step_s=step_s)
    if args.profile:
        print_profile(step, on_cuda)
    return step_s


def print_profile(step: Callable[[], float], on_cuda: bool) -> None:
    kinds = torch.profiler.ProfilerActivity
    with torch.profiler.profile(activities=[kinds.CUDA if on_cuda else kinds.CPU]) as profile:
        step()
    rows = [
        (each.self_device_time_total if on_cuda else each.self_cpu_time_total, each.count, each.key)
        for each in profile.key_averages()
    ]
    rows = sorted((row for row in rows if row[0]), reverse=True)
    total = (sum(row[0] for row in rows), sum(row[1] for row in rows), "all kernels")
    for time_us, count, name in (total, *rows[:16]):
        print(f"  {time_us / 1e3:7.1f} ms {count:6} x {name[:60]}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("--loops", nargs="*", choices=("torch", "bf16"), default=["torch"])
    add("--steps", type=int, default=6)
    add("--profile", action="store_true", help="print the most expensive kernels of a step")
    args = arguments(parser, width=512, micro_batches=4)
    seconds = {}
    for name in args.loops:
        dtype = torch.bfloat16 if name == "bf16" else torch.float32
        seconds[name] = measure(name, torch_loop(args, dtype), args)
        torch.compiler.reset()
        gc.collect()
    with atoll.join({"metrics_port": -1}) as session:
        island = atoll.ElasticIsland(session, **task_arguments(args))
        step_s = measure("elastic", island.train_step, args)
        island.close()
    for name, each in seconds.items():
        print(f"one worker has {100 * each / step_s:.1f} % of the tokens a second of {name}")


if __name__ == "__main__":
    main()
