"""Fetches the authority's certificate for a joiner that has only a token.

The coordinator sends the authority's certificate to any caller. The joiner trusts it only if it
matches the fingerprint in the token.
"""

from __future__ import annotations

import contextlib
import ssl

from atoll.control.trust.tokens import Token
from atoll.errors import CannotJoin
from atoll.system import proxy
from atoll.system.config import parse_address, parse_addresses

ALPN_AUTHORITY, ALPN_WHY = "atoll-ca", "atoll-why"
TIME_REQUEST = b"HEAD /time HTTP/1.0\r\n\r\n"
"""Asks for the coordinator's time without TLS, which a wrong clock may prevent."""
MAX_BYTES = 64 * 1024


def fetch_authority(token: Token, *, timeout_s: float) -> tuple[str, bytes]:
    """Returns the address that answered and the authority's certificate as PEM.

    Raises CannotJoin when no address answers in time, or one answers with another authority.
    """
    problems, is_silent, has_answered = [], False, False
    for address in parse_addresses(token.enroll):
        try:
            pem = _download(address, timeout_s)
        except OSError as error:
            # A forwarded port with nobody behind it hangs up; any other TLS error is an answer.
            is_tls = isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError)
            is_silent, has_answered = is_silent or not is_tls, has_answered or is_tls
            what = "the TLS handshake failed: " if is_tls else ""
            problems.append(f"{address}: {what}{error.strerror or error}")
            problems += filter(None, [proxy.trouble(parse_address(address))])
            continue
        has_answered = True
        if not pem:
            problems.append(f"{address}: it signs no certificates; start it with --authority")
            continue
        trusted = find_by_fingerprint(pem, token.authority)
        if trusted is None:
            raise CannotJoin(
                f"{address} is not the coordinator of the token: it has a different authority; "
                "ask the operator for a token of this job, and check the address"
            )
        return address, trusted
    if has_answered:
        raise CannotJoin(
            f"cannot get a certificate for job '{token.job}': {'; '.join(problems)}; check that "
            "the token's address is the coordinator's, and that it has --tls and --authority",
            retry=is_silent,
        )
    raise CannotJoin(
        f"no coordinator of job '{token.job}' answers: {'; '.join(problems)}; "
        "check that it runs there and that the address is reachable from here",
        retry=is_silent,
    )


def _download(address: str, timeout_s: float) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the reply is checked against the token instead
    context.set_alpn_protocols([ALPN_AUTHORITY])
    data = b""
    with (
        proxy.connect(parse_address(address), timeout_s) as plain,
        context.wrap_socket(plain) as wrapped,
        contextlib.suppress(ssl.SSLError, ConnectionResetError),  # It closes without close_notify.
    ):
        while len(data) <= MAX_BYTES and (piece := wrapped.recv(MAX_BYTES)):
            data += piece
    return data


def find_by_fingerprint(pem: bytes, wanted: str) -> bytes | None:
    """Returns the certificate in `pem` that has this fingerprint, if there is one."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    from atoll.control.trust.authority import fingerprint

    try:
        certificates = x509.load_pem_x509_certificates(pem)
    except ValueError:
        return None
    for certificate in certificates:
        if fingerprint(certificate) == wanted:
            return certificate.public_bytes(Encoding.PEM)
    return None
