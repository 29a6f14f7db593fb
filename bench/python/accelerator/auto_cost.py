"""Measures what `Auto` adds to the time and the device memory of a plain training loop.

    python bench/python/accelerator/auto_cost.py [--size 1b] [--link 1gbit] [--seconds 90]

One island trains the Llama of examples/pretrain.py: without atoll, then with `Auto` and its default
settings, and then without again. The other island stands for a site with its own accelerator, and
stays off this one. It sleeps through each step, and sends zeros of the real size over the real link
without computing them, so this measures a time and no training. The learning rate is 0 until `Auto`
begins. Otherwise the islands' weights would differ, and one would first fetch the other's.

The time is that of whole rounds after the first third of the run, with everything in it: waits,
copies, and steps that an exchange has slowed. The memory is the growth of torch's peak.

What `Auto` adds to a step has four parts. *Link* is the wait for results while the accelerator has
nothing to do. *Kernels* is how much longer any kernel runs, and *bus* how much longer only a copy
does, both in a profile of further rounds. The *interpreter* has the rest, in which nothing runs.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import figures
from groups import GroupError, atoll_group

EXAMPLES = Path(__file__).resolve().parents[3] / "examples"
TIMEOUT_S = 300
PLANNED = 12
"""`Auto` plans for a run this many times as long as the real one. It waits on purpose in the first
2 % of a run, and they then end before the timing begins."""
PARTNER_PACE = 0.95
"""The other island is a little faster, so that nobody waits for its steps."""
PROFILED_ROUNDS = 2


def skip_arithmetic() -> None:
    """Makes this process exchange zeros and leave its state as it is, in no time."""
    from atoll.model.flat import fused
    from atoll.training.rounds import device_mean, engine, integrity
    from atoll.training.rounds.chunks.op import ChunkedOp
    from atoll.training.rounds.timing import merge

    def measure(op: Any, mean: Any, *_: object) -> fused.DeltaInfo:
        op._mean = mean
        mean.open(op._device)
        mean.end_puts(0)
        return fused.DeltaInfo()

    def step(op: Any, out: Any, **_: object) -> fused.StepInfo:
        digests = {kind: op._current.published(kind) for kind in out.home}
        return fused.StepInfo(finite=True, digests=digests)

    def nothing(*_: object, **__: object) -> None:
        pass

    for owner, replaced in {
        ChunkedOp: {"measure": measure, "step": step, "theta_digests": nothing},
        device_mean.AcceleratorMean: {
            "_sum": lambda _, piece, __: piece.room.zero_(),
            "end_puts": lambda mean, _: setattr(mean, "_has_ended_puts", True),
        },
        engine.Rounds: {"_with_model": lambda _, staged: staged},
        integrity.Parity: {"_is_due": nothing},
        merge.Merge: {"apply": nothing},
        merge.KeepWork: dict.fromkeys(("on_stage", "before_absorb"), nothing),
    }.items():
        mock.patch.multiple(owner, **replaced).start()  # It refuses names that do not exist.


def time_waits() -> Callable[[], float]:
    """Returns a function for the seconds that the loop has waited for results so far."""
    from atoll.training.rounds.exchange_thread import _Task

    waits_s, result = [0.0], _Task.result

    def timed(task: Any) -> Any:
        began_s, value = time.perf_counter(), result(task)
        if threading.current_thread() is threading.main_thread():
            waits_s.append(time.perf_counter() - began_s)
        return value

    _Task.result = timed  # type: ignore[method-assign, assignment]
    return lambda: sum(waits_s)


def covered_s(spans: Iterable[tuple[float, float]]) -> float:
    """Returns the time in which any of these spans of microseconds lasts."""
    total = last = 0.0
    for begin, end in sorted(spans):
        total, last = total + max(0.0, end - max(begin, last)), max(last, end)
    return total / 1e6


class Island:
    """Each public method answers one request."""

    def build(self, words: list[str], is_measured: bool) -> dict[str, Any]:
        import torch

        sys.path.insert(0, str(EXAMPLES))
        import pretrain

        torch.set_num_threads(max(1, len(os.sched_getaffinity(0)) // 2))
        args, self._device = pretrain.arguments(words), pretrain.join_processes()
        torch.manual_seed(0)
        self._model = pretrain.make_model(args, self._device)
        if not is_measured:  # It has drawn the same weights there.
            self._model.to(device := torch.device("cpu"))
            self._device = device
            torch.cuda.empty_cache()
            skip_arithmetic()
        self._inner = pretrain.make_optimizer(self._model, "adamw", 0.0)
        shape = args.accumulate, args.batch_size, args.length
        self._passes = torch.randint(args.vocabulary, shape, device=self._device)
        self._is_measured, self._pace_s = is_measured, 0.0
        self._step()
        self._step()
        return {"parameters": sum(parameter.numel() for parameter in self._model.parameters())}

    def plain(self, steps: int, pace_s: float) -> dict[str, Any]:
        self._pace_s = pace_s
        began_s = self._now_s()
        for _ in range(steps):
            self._step()
        return {"step_s": (self._now_s() - began_s) / steps, "peak": self._peak()}

    def profile(self) -> dict[str, Any]:
        return self._profiled(lambda: len([self._step() for _ in range(3)]))

    def auto(self, steps: int, link: str, fragments: int | None) -> dict[str, Any]:
        import atoll

        for group in self._inner.param_groups:
            group["lr"] = 1e-4
        with atoll.join({"metrics_port": -1, "max_rate": link, "outlier_ratio": 0}) as session:
            options = {"steps": PLANNED * steps, "fragments": fragments}
            outer = atoll.Auto(session, self._model, self._inner, **options)
            self._say("Auto has the job's state")
            marks: list[tuple[int, float, float]] = []
            taken, waited_s = 0, time_waits()
            while outer.progress.steps < steps or len(marks) < 2:  # equal on both islands
                outer.step(self._step())
                taken += 1
                if outer.just_synced and 3 * outer.progress.steps >= steps:
                    marks.append((taken, self._now_s(), waited_s()))
                if outer.just_synced:
                    self._say(f"round {outer.round} has ended after step {taken} of {steps}")
            answer = {"marks": marks, "choice": outer.choice, "peak": self._peak()}
            answer["memory"] = outer.rounds.controller.progress_state.memory

            def train_on() -> int:
                first, end = outer.steps_taken, outer.round + PROFILED_ROUNDS
                while outer.round < end:
                    outer.step(self._step())
                return int(outer.steps_taken - first)

            answer |= self._profiled(train_on)
            outer.finish()
            return answer

    def _profiled(self, train: Callable[[], int]) -> dict[str, Any]:
        """Returns a step's seconds with kernels, with only copies, and with each kernel."""
        import torch
        from torch.profiler import ProfilerActivity, profile

        if self._device.type != "cuda":
            train()
            return {"kernels_s": 0.0, "bus_s": 0.0, "by_kernel": {}}
        self._now_s()
        with profile(activities=[ProfilerActivity.CUDA]) as profiler:
            steps, _ = train(), self._now_s()
        spans: dict[bool, list[tuple[float, float]]] = {False: [], True: []}
        by_kernel: Counter[str] = Counter()
        for event in profiler.events():
            if event.device_type == torch.autograd.DeviceType.CUDA:
                begin, end = event.time_range.start, event.time_range.end
                spans["HtoD" in event.name or "DtoH" in event.name].append((begin, end))
                by_kernel[event.name[:120]] += (end - begin) / 1e6 / steps
        kernels_s, busy_s = covered_s(spans[False]), covered_s(spans[False] + spans[True])
        return {
            "kernels_s": kernels_s / steps,
            "bus_s": (busy_s - kernels_s) / steps,
            "by_kernel": by_kernel,
        }

    def _say(self, text: str) -> None:
        if self._is_measured:
            print(f"# {text}", flush=True)

    def _step(self) -> Any:
        import torch

        if not self._is_measured:
            began_s = time.perf_counter()  # A real step would not have run while the loop waited.
            smallest = min(self._model.parameters(), key=torch.numel)
            smallest.grad = torch.randn_like(smallest)
            self._inner.step()
            self._inner.zero_grad()
            time.sleep(max(0.0, began_s + self._pace_s - time.perf_counter()))
            return None
        for tokens in self._passes:
            loss = self._model(tokens, tokens.roll(-1, 1))
            (loss / len(self._passes)).backward()
        torch.nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        self._inner.step()
        self._inner.zero_grad()
        return loss.detach()

    def _now_s(self) -> float:
        import torch

        if self._device.type == "cuda":
            torch.cuda.current_stream().synchronize()  # not the streams of exchanges
        return time.perf_counter()

    def _peak(self) -> int:
        import torch

        return torch.cuda.max_memory_allocated() if self._device.type == "cuda" else 0


async def measure(args: argparse.Namespace) -> dict[str, Any]:
    names = ("size", "vocabulary", "length", "batch_size", "accumulate")
    words = [f"--{name.replace('_', '-')}={getattr(args, name)}" for name in names]
    async with atoll_group("tcp", 2, Path(__file__)) as group:

        async def ask(what: str, **request: object) -> list[Any]:
            answers = await group.ask({"what": what, **request}, TIMEOUT_S, what)
            if step_s := answers[0].get("step_s"):
                print(f"a plain step takes {step_s:.4f} s", flush=True)
            return answers

        built, _ = await ask("build", words=words)
        guess, _ = await ask("plain", steps=3, pace_s=0.0)
        guess, _ = await ask("plain", steps=3, pace_s=guess["step_s"])
        steps = max(12, round(args.seconds / guess["step_s"]))
        paced = {"steps": max(3, steps // 6), "pace_s": PARTNER_PACE * guess["step_s"]}
        before, _ = await ask("plain", **paced)
        plain, _ = await ask("profile")
        auto, _ = await ask("auto", steps=steps, link=args.link, fragments=args.fragments)
        after, _ = await ask("plain", **paced)
    (first, first_s, waited_s), (last, last_s, all_waited_s) = auto["marks"][0], auto["marks"][-1]
    added = Counter(auto["by_kernel"]) - Counter(plain["by_kernel"])
    return {
        **built,
        "tokens": args.accumulate * args.batch_size * args.length,
        "link": args.link,
        "choice": auto["choice"],
        "steps_s": {name: median(recent) for name, recent in auto["memory"]["steps"].items()},
        "own_s": median(auto["memory"]["own"]),
        "steps": last - first,
        "plain_s": [before["step_s"], after["step_s"]],
        "auto_s": (last_s - first_s) / (last - first),
        "parts_s": {
            "link": (all_waited_s - waited_s) / (last - first),
            **{name: auto[f"{name}_s"] - plain[f"{name}_s"] for name in ("bus", "kernels")},
        },
        "by_kernel": dict(added.most_common(16)),
        "added_bytes": auto["peak"] - before["peak"] if auto["peak"] else None,
    }


def serve() -> None:
    island = Island()
    print(json.dumps({"ready": True}), flush=True)
    for request in map(json.loads, sys.stdin):
        if (what := request.pop("what")) == "build":
            request["is_measured"] = os.environ["ATOLL_ISLAND"] == "island-0"
        print(json.dumps(getattr(island, what)(**request)), flush=True)


def main() -> None:
    if sys.argv[1:] == ["atoll"]:  # started as a member by groups.py
        return serve()
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--size", default="1b", help="as in examples/pretrain.py (1b)")
    add("--vocabulary", type=int, default=32_000, help="(32000)")
    add("--length", type=int, default=2048, help="tokens in a sequence (2048)")
    add("--batch-size", type=int, default=4, help="sequences in a pass (4)")
    add("--accumulate", type=int, default=2, help="passes in a step (2)")
    add("--link", default="1gbit", help="what each island may send (1gbit)")
    add("--fragments", type=int, help="(Auto's choice)")
    add("--seconds", type=float, default=90, help="of training with Auto, at least (90)")
    try:
        found = asyncio.run(measure(parser.parse_args()))
    except GroupError as error:
        raise SystemExit(f"error: {error}") from None
    figures.note(**found)
    before_s, after_s = found["plain_s"]
    print(f"{found['parameters'] / 1e6:,.1f} M parameters, {found['tokens']} tokens a step")
    print(f"plain loop: {before_s:.4f} s a step before, {after_s:.4f} s after")
    share = 2 * found["auto_s"] / (before_s + after_s) - 1
    print(f"Auto: {found['auto_s']:.4f} s a step over {found['steps']} steps, {share:+.1%}")
    print(f"  {found['choice']}")
    for name, seconds in found["steps_s"].items():
        print(f"  {name} has reported steps of {seconds:.4f} s")
    print(f"  Auto counts {found['own_s']:.4f} s of its own for a round")
    parts_s, plain_s = found["parts_s"], (before_s + after_s) / 2
    parts_s["interpreter"] = found["auto_s"] - plain_s - sum(parts_s.values())
    for name, seconds in parts_s.items():
        print(f"  {name:12} {1000 * seconds:7.2f} ms a step, {seconds / plain_s:+.1%}")
    for name, seconds in found["by_kernel"].items():
        print(f"    {1000 * seconds:7.2f} ms  {name}")
    if found["added_bytes"] is not None:
        print(f"  {found['added_bytes'] / found['parameters']:.2f} bytes a parameter on the device")


if __name__ == "__main__":
    main()
