"""The training loop that all compared libraries share: the same model, data and records.

A worker is started as `WORKER RECORDS_FILE`. It finishes its imports, prints "imported", joins when
it reads a line from standard input, and trains until it is killed. After SIGUSR1 it stops itself
(SIGSTOP) at the point where the others wait for its part of the next collective.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch
from records import Records

WIDTH = 256

Step = Callable[[torch.Tensor], int]
"""Runs a step on a batch [8, WIDTH]. Returns the number of contributors, or 0 if it failed."""

Join = Callable[[torch.nn.Module, torch.optim.Optimizer, Callable[[], None]], Step]


def serve(join: Join) -> None:
    """Trains until killed.

    `join` makes this process a replica of the job. It must arrange for its third argument to be
    called just before the replica sends its part of a collective.
    """
    records = Records(Path(sys.argv[1]))
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(WIDTH, WIDTH), torch.nn.Tanh(), torch.nn.Linear(WIDTH, WIDTH)
    )
    stop_requested = False

    def request_stop(number: int, frame: object) -> None:
        nonlocal stop_requested
        stop_requested = True

    def about_to_send() -> None:
        if stop_requested:
            records.stop(time.monotonic())
            os.kill(os.getpid(), signal.SIGSTOP)

    signal.signal(signal.SIGUSR1, request_stop)
    # The tiny rate keeps the gradients from becoming denormal, which would slow the CPU.
    inner = torch.optim.SGD(model.parameters(), lr=1e-6, momentum=0.9)
    batch = torch.randn(8, WIDTH)
    print("imported", flush=True)
    if not sys.stdin.readline():
        return
    records.begin(time.monotonic())
    step = join(model, inner, about_to_send)
    while True:
        if replicas := step(batch):
            records.add(time.monotonic(), replicas)
