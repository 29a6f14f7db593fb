"""Signing definitions that can be imported without `cryptography`.

That import takes a twelfth of a coordinator's start-up time, and a job on loopback never needs it.
"""

from __future__ import annotations

from datetime import timedelta

CLOCK_SKEW = timedelta(minutes=10)
"""Certificates are backdated by this much, for machines whose clocks are behind."""


class RequestRefused(Exception):
    """A signing request is malformed or uses an unsupported key."""
