"""Prometheus metrics of the checkpoints that one island writes. docs/metrics.md lists them."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

_BUCKETS_S = (0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300, 1000, 3000)


class CheckpointMetrics:
    """Counts writes, failures and bytes. Thread-safe."""

    def __init__(self, registry: CollectorRegistry) -> None:
        from prometheus_client import Counter, Gauge, Histogram

        self.written = Counter(
            "atoll_checkpoints_written", "Complete and durable.", registry=registry
        )
        self.failed = Counter(
            "atoll_checkpoints_failed", "Given up for an error.", registry=registry
        )
        self.skipped = Counter(
            "atoll_checkpoints_skipped",
            "Due while the one before was still being written.",
            registry=registry,
        )
        self.damaged = Counter(
            "atoll_checkpoints_damaged", "Passed over while restoring.", registry=registry
        )
        self.seconds = Histogram(
            "atoll_checkpoint_seconds", "Time of one write.", buckets=_BUCKETS_S, registry=registry
        )
        self.bytes = Counter("atoll_checkpoint_bytes", "Bytes written.", registry=registry)
        self.last_success = Gauge(
            "atoll_checkpoint_last_success_timestamp_seconds",
            "Unix time of the last one that this island completed.",
            registry=registry,
        )
        self.last_round = Gauge(
            "atoll_checkpoint_last_round", "Round of the last checkpoint.", registry=registry
        )
