"""Computes how much one lost worker slows a step, on a simulated clock.

    .venv/bin/python bench/python/elastic_pipeline.py

Layouts, schedules and micro-batch shares are those of a real island. A layer's two passes take 1 in
total (twice as long backward), and everything else takes no time. The results therefore include
pipeline stalls, which the slowest stage's time leaves out.
"""

from __future__ import annotations

from atoll.elastic import forecast
from atoll.elastic.identity import RunSpec
from atoll.elastic.layout import Layout
from atoll.elastic.planner import step_seconds
from atoll.elastic.schedule import Schedule
from atoll.elastic.transition import cuts_of, even_costs, first_layout, improve, repair


def step_time(layout: Layout, spec: RunSpec, schedule: Schedule) -> float:
    return forecast.step_s(layout, spec, even_costs(spec), schedule)


SCHEDULES: tuple[tuple[str, Schedule, int], ...] = (
    ("gpipe", "gpipe", 1),
    ("1f1b", "1f1b", 1),
    ("interleaved", "1f1b", 2),
)
"""Name, schedule, and stages of each group of workers."""


def slowest_stage_time(layout: Layout, spec: RunSpec) -> float:
    return step_seconds(
        even_costs(spec),
        cuts_of(layout),
        workers=[len(stage.workers) for stage in layout.stages],
        micro_batches=spec.micro_batches,
    )


def main() -> None:
    for layers, groups, group_size, micro_batches in ((32, 4, 4, 48), (24, 2, 3, 12)):
        spec = RunSpec(
            seed=0, micro_batches=micro_batches, layer_sizes=(64,) * layers, vshards=group_size
        )
        names = [f"w{number:02}" for number in range(groups * group_size)]
        print(f"{layers} layers, {groups} stages of {group_size}, {micro_batches} micro-batches")
        healthy = {
            name: first_layout(spec, names, pipeline=groups, chunks=chunks)
            for name, _, chunks in SCHEDULES
        }
        seconds = {
            name: step_time(healthy[name], spec, schedule) for name, schedule, _ in SCHEDULES
        }
        summary = ", ".join(f"{name} {value:.1f}" for name, value in seconds.items())
        print(f"  a healthy step, in passes of a layer: {summary}")
        for dead in (names[0], names[-1]):
            stage = healthy["1f1b"].stage_index(dead) + 1
            for strategy in ("rerouted", "layers moved"):
                parts = []
                for name, schedule, _ in SCHEDULES:
                    after = repair(healthy[name], set(names) - {dead}, spec)
                    if strategy != "rerouted":
                        after = improve(after, spec, even_costs(spec), schedule=schedule)
                    if name == "gpipe":
                        ratio = slowest_stage_time(healthy[name], spec) / slowest_stage_time(
                            after, spec
                        )
                        parts.append(f"slowest stage {ratio:.3f}")
                    parts.append(f"{name} {seconds[name] / step_time(after, spec, schedule):.3f}")
                print(f"  lost in stage {stage}, {strategy}: {', '.join(parts)}")


if __name__ == "__main__":
    main()
