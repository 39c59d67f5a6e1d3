"""What nodes and clients share of TLS: reading PEM files, presenting a certificate, and words for a failure."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import tempfile
from pathlib import Path
from typing import Final

from raftkv.user_text import as_utf8

CERTIFICATE: Final = b"-----BEGIN CERTIFICATE-----"
PRIVATE_KEY: Final = b"PRIVATE KEY-----"
HANDSHAKE_BYTE: Final = b"\x16"
"""The first byte that a client of TLS sends."""
NOT_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
"""OpenSSL's reasons when the other side answers in plain text."""
_DESCRIPTORS: Final = Path("/proc/self/fd")


def read_pem(source: str | os.PathLike[str] | bytes, wanted: bytes) -> bytes:
    """The content of a PEM file, given by its path or as bytes.

    Args:
        wanted: `CERTIFICATE` or `PRIVATE_KEY`.
    Raises:
        ValueError: the file cannot be read, or holds something else. The text names the file.
    """
    if isinstance(source, bytes):
        shown, pem = "the bytes", source
    elif "-----BEGIN" in os.fspath(source):
        raise ValueError("this is the content of a PEM file, not its path")  # a key must not get into the text
    else:
        shown = repr(os.fspath(source))
        try:
            pem = Path(source).read_bytes()
        except OSError as error:
            raise ValueError(f"cannot read {shown}: {error.strerror or error}") from None
        except ValueError as error:
            raise ValueError(f"{shown} is no path: {error}") from None
        # PowerShell may have saved it as UTF-16. If it is not text at all, the check below reports that.
        with contextlib.suppress(ValueError):
            pem = as_utf8(pem)
    if wanted not in pem:
        kind = "private key" if wanted is PRIVATE_KEY else "certificate"
        raise ValueError(f"{shown}: no {kind} in PEM form in it")
    if wanted is PRIVATE_KEY and b"ENCRYPTED" in pem:
        raise ValueError(f"{shown}: the key is encrypted; gRPC needs it in the clear")
    return pem


def load_certificate(context: ssl.SSLContext, certificate: bytes, key: bytes) -> None:
    """Present a certificate. OpenSSL's binding reads only files, so on Linux the key goes through a file in memory.

    Raises:
        ssl.SSLError: they are malformed, or do not belong together.
    """
    with contextlib.ExitStack() as stack:
        if hasattr(os, "memfd_create") and _DESCRIPTORS.is_dir():
            descriptor = os.memfd_create("certificate")
            stack.callback(os.close, descriptor)
            path = _DESCRIPTORS / str(descriptor)
        else:  # only its owner may enter this directory
            path = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-"))) / "certificate"
        path.write_bytes(certificate + b"\n" + key)
        context.load_cert_chain(path)


def common_name_of(transport: asyncio.BaseTransport) -> str:
    """The common name in the other side's certificate; empty unless it has presented one that was verified."""
    subject = (transport.get_extra_info("peercert") or {}).get("subject", ())
    return str(dict(pair for part in subject for pair in part).get("commonName", ""))


def failure_text(fault: ssl.SSLError) -> str:
    """Why TLS failed, without OpenSSL's codes and line numbers."""
    if isinstance(fault, ssl.SSLCertVerificationError):
        return f"its certificate is refused: {fault.verify_message}"
    reason = getattr(fault, "reason", None) or str(fault)
    if reason in NOT_TLS:
        return "it does not speak TLS"
    reason = reason.replace("_", " ").lower()
    _, is_alert, alert = reason.partition(" alert ")
    return f"it refuses this side's TLS: {alert}" if is_alert else f"TLS failed: {reason}"
