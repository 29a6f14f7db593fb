"""Signing definitions that can be imported without `cryptography`.

That import takes a twelfth of a coordinator's start-up time, and a job on loopback never needs it.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography import x509

CLOCK_SKEW = timedelta(minutes=10)
"""Certificates are backdated by this much, for machines whose clocks are behind."""
LINE_PREFIX = "since "
"""A renewed certificate's subject has the qualifier "since UNIX_TIME"."""


class RequestRefused(Exception):
    """A signing request is malformed, uses an unsupported key, or may not be granted."""


def issued_s(certificate: x509.Certificate) -> float:
    """Returns the Unix time at which a certificate was issued."""
    begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return (begins + CLOCK_SKEW if begins + CLOCK_SKEW <= ends else begins).timestamp()


def first_issued_s(certificate: x509.Certificate) -> float:
    """Returns when the certificate was issued that this one renews, directly or not; or its own
    time if it renews none."""
    from cryptography.x509.oid import NameOID

    for attribute in certificate.subject.get_attributes_for_oid(NameOID.DN_QUALIFIER):
        text = str(attribute.value)
        if text.startswith(LINE_PREFIX) and (number := text.removeprefix(LINE_PREFIX)).isdecimal():
            return float(number)
    return issued_s(certificate)
