"""TLS helpers for both nodes and clients: reading PEM files, loading certificates, and describing errors."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from raftkv.common.user_text import as_utf8, read_limited

# The markers by which `read_pem` recognizes the two kinds of PEM data.
CERTIFICATE: Final = b"-----BEGIN CERTIFICATE-----"
PRIVATE_KEY: Final = b"PRIVATE KEY-----"
PEM_BYTES_MAX: Final = 64 << 20
"""The largest file of certificates, keys or revocations. A larger one is the wrong file, such as a backup."""
TLS_HANDSHAKE_BYTE: Final = b"\x16"
"""The first byte of a TLS handshake."""
NOT_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
"""The error reasons that OpenSSL reports when the peer responds in plaintext."""
_FD_DIRECTORY: Final = Path("/proc/self/fd")


def read_pem(source: str | os.PathLike[str] | bytes, marker: bytes) -> bytes:
    """Return validated PEM data. `source` is either a file path or the data itself.

    Args:
        marker: the marker that the data must contain, either `CERTIFICATE` or `PRIVATE_KEY`.
    Raises:
        ValueError: the file cannot be read, or has the wrong content. The message names the file.
    """
    if isinstance(source, bytes):
        source_name = "the bytes"
        pem = source
    elif "-----BEGIN" in os.fspath(source):
        # The message omits `source`, because a private key must never be echoed.
        raise ValueError("this is the content of a PEM file, not its path")
    else:
        source_name = repr(os.fspath(source))
        try:
            pem = read_limited(Path(source), PEM_BYTES_MAX)
        except OSError as error:
            raise ValueError(f"cannot read {source_name}: {error.strerror or error}") from None
        except ValueError as error:
            raise ValueError(f"{source_name} is not a valid path: {error}") from None
        # A failed conversion can be ignored, because the check of the marker below then judges the file.
        with contextlib.suppress(ValueError):
            pem = as_utf8(pem)
    if marker not in pem:
        kind = "private key" if marker is PRIVATE_KEY else "certificate"
        raise ValueError(f"{source_name}: no {kind} in PEM format was found")
    if marker is PRIVATE_KEY and b"ENCRYPTED" in pem:
        raise ValueError(f"{source_name}: the key is encrypted; gRPC requires an unencrypted key")
    return pem


def load_certificate(context: ssl.SSLContext, certificate: bytes, key: bytes) -> None:
    """Load a certificate and its private key into `context`.

    The ssl module can only load them from a file. On Linux we use an in-memory file, to keep the key off the disk.

    Raises:
        ssl.SSLError: the certificate or key is malformed, or they do not match.
    """
    with contextlib.ExitStack() as stack:
        if hasattr(os, "memfd_create") and _FD_DIRECTORY.is_dir():
            descriptor = os.memfd_create("certificate")
            stack.callback(os.close, descriptor)
            path = _FD_DIRECTORY / str(descriptor)
        else:
            # The temporary directory is accessible only to the current user.
            # Importing `tempfile` at the top of the module would make every CLI command 2 % slower.
            import tempfile

            path = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-"))) / "certificate"
        path.write_bytes(certificate + b"\n" + key)
        context.load_cert_chain(path)


def common_name_of(transport: asyncio.BaseTransport) -> str:
    """Return the common name in the peer's verified certificate, or "" if there is no such certificate."""
    return common_name_in(transport.get_extra_info("peercert") or {})


def common_name_in(certificate: Mapping[str, Any]) -> str:
    """Return the common name in a result of `SSLObject.getpeercert`, or ""."""
    subject = certificate.get("subject", ())
    return str(dict(pair for part in subject for pair in part).get("commonName", ""))


def tls_error_text(error: ssl.SSLError) -> str:
    """Describe a TLS error, without OpenSSL's codes and line numbers. In the result, "it" means the peer."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate was rejected: {error.verify_message}"
    reason = getattr(error, "reason", None) or str(error)
    if reason in NOT_TLS:
        return "it does not speak TLS"
    reason = reason.replace("_", " ").lower()
    _, is_alert, alert = reason.partition(" alert ")
    return f"it rejected our TLS connection: {alert}" if is_alert else f"TLS failed: {reason}"
