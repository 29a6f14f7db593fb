"""The scenarios `gigabit` and `probe`: fast, long links."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator
from statistics import median

from wan_group import islands
from wan_lab import Lab
from wan_profile import load
from wan_rows import Row, Settings, limit_s, size_text, time_all_reduce

JUMBO = 9000
TRAINING = {
    "do": "train",
    "method": "streaming",
    "fragments": 4,
    "delay_steps": 5,
    "codec": "fp4",
    "blocks": 8,
    "step_s": 1.0,
    "sync_every": 40,
    "rounds": 2,
}


def probed_rates(settings: Settings) -> Iterator[Row]:
    """Compares the rate that the view carries with the line's, after the probe and after ops."""
    for mbit, rtt_ms in ((20, 200), (200, 80), (settings.mbit, 200)):
        profile = load("gigabit").with_everywhere(up_mbit=mbit, down_mbit=mbit, delay_ms=rtt_ms / 2)
        mtu = JUMBO if mbit == settings.mbit else 1500
        with (
            Lab.start(profile, mtu=mtu, congestion=settings.system) as lab,
            islands(lab, **settings.island_settings) as group,
        ):
            began_s = time.monotonic()
            group.wait_measured()
            seconds, probed = time.monotonic() - began_s, group.ask({"do": "state"})[0]["measured"]
            report = lab.report()
            two_seconds = int(mbit * 250_000)
            group.ask({"do": "all_reduce", "bytes": two_seconds, "iterations": 7, "warm_up": 1})
            later = group.ask({"do": "state"})[0]["measured"]
        yield Row(
            scenario="probe",
            congestion=settings.name,
            what=f"{mbit:g} Mbit/s, {rtt_ms} ms",
            seconds=seconds,
            goal="within 25 %",
            is_void=report.is_void,
            note=f"probed {probed * 8e-6:.0f} Mbit/s, {later * 8e-6:.0f} after eight all-reduces",
        )


def gigabit(settings: Settings) -> Iterator[Row]:
    """Measures all-reduces and Streaming DiLoCo in fp4 between two islands.

    Each has 1 Gbit/s (or --mbit) and jumbo frames. Round trips take 80 and 200 ms.
    """
    rate = settings.mbit * 1e6 / 8
    for rtt_ms in (80, 200):
        profile = load("gigabit").with_everywhere(
            up_mbit=settings.mbit, down_mbit=settings.mbit, delay_ms=rtt_ms / 2
        )
        name = f"{settings.mbit:g} Mbit/s, {rtt_ms} ms"
        with (
            Lab.start(profile, mtu=JUMBO, congestion=settings.system) as lab,
            islands(lab, **settings.island_settings) as group,
        ):
            group.wait_measured()
            for nbytes in (settings.large // 4, settings.large):
                fewer = dataclasses.replace(settings, iterations=2)
                seconds, report, _ = time_all_reduce(lab, group, nbytes, fewer)
                yield Row(
                    scenario="gigabit",
                    congestion=settings.name,
                    what=f"{name}: atoll {size_text(nbytes)}",
                    seconds=seconds,
                    limit_s=limit_s(nbytes, 2, rate),
                    goal="90 %",
                    is_void=report.is_void,
                    note=f"late {report.late_p99_us} us",
                )
            lab.mark()
            answers = group.ask({**TRAINING, "parameters": settings.large // 4}, timeout_s=600)
            report = lab.report()
        computing = median(one["compute_utilization"] for one in answers)
        yield Row(
            scenario="gigabit",
            congestion=settings.name,
            what=f"{name}: streaming DiLoCo fp4, {size_text(settings.large)}",
            seconds=median(one["round_s"] for one in answers),
            goal="98 %",
            is_void=report.is_void,
            note=f"{100 * computing:.1f} % computing; late {report.late_p99_us} us",
        )
