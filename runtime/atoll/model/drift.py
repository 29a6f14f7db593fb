"""Warns if an exchange whose rounding has no zero moves weights that the script leaves unchanged.

Thread: the user's.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

import torch

from atoll.model.tensors import sample_of

logger = logging.getLogger(__name__)

_WRITES = 8
_LEAST = 2
"""One of a tensor's samples may be unchanged by chance."""


class DriftCheck:
    """Samples the fp32 parameters around the first writes that follow training."""

    def __init__(self, parameters: Mapping[str, torch.Tensor], owner: str) -> None:
        """`owner` names the method, for messages."""
        self._parameters = {
            name: x
            for name, x in parameters.items()
            if x.requires_grad and x.dtype == torch.float32
        }
        self._owner, self._writes_left = owner, _WRITES
        self._written: dict[str, torch.Tensor] = {}
        self._trained: dict[str, torch.Tensor] = {}

    def before_write(self) -> None:
        self._trained = self._samples() if self._written else {}

    def after_write(self) -> None:
        before, trained = self._written, self._trained
        self._written, self._trained = self._samples(), {}
        if all(values.equal(before[name]) for name, values in trained.items()):
            return
        self._writes_left -= 1
        for name, now in self._written.items():
            if ((trained[name] == before[name]) & (now != before[name])).sum() >= _LEAST:
                self._writes_left, self._written = 0, {}
                logger.warning(
                    "an exchange has moved numbers of %s that this island had left unchanged. "
                    "With these settings %s rounds such numbers even if no island changes them. "
                    "If they must stay, as in a mask, a padding row or a frozen layer, pass "
                    "project= with a function that puts them back",
                    *(name, self._owner),
                )
                return

    def _samples(self) -> dict[str, torch.Tensor]:
        watched = self._parameters if self._writes_left else {}
        return {name: sample_of(x).to("cpu", copy=True) for name, x in watched.items()}
