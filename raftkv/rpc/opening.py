"""Sets up an accepted connection: performs the TLS handshake if configured, then detects HTTP/2 or HTTP/1.1."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from raftkv.rpc.tls import TLS_HANDSHAKE_BYTE, tls_error_text

SETUP_TIMEOUT_S: Final = 30.0
"""The timeout for a client to complete the TLS handshake and send its first bytes."""
READS_AFTER_ALERT_MAX: Final = 4
"""After a failed handshake, the client may keep sending until it sees our TLS alert. Each read of such data causes
another `do_handshake` call. After this many of those calls, the server gives up and drops the connection."""
_CERT_HAS_EXPIRED: Final = 10  # OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED
# The first bytes of HTTP/2's connection preface.
_HTTP2_PREFIX: Final = b"PRI "
_USE_HTTPS_RESPONSE: Final = b"HTTP/1.0 400 Bad Request\r\n\r\nThis port speaks TLS: use https://\n"

ProtocolFactory = Callable[[bool, ssl.SSLObject | None], asyncio.Protocol]


@dataclass(frozen=True, slots=True)
class ServerTls:
    """The TLS settings of one listening port."""

    context: Callable[[], ssl.SSLContext]
    """Called for each connection, so that certificates can change."""
    allows_plaintext: bool = False
    objection: Callable[[ssl.SSLObject], str] = lambda _: ""
    """Called after the handshake. Returns the reason to reject the client's certificate, or "" to accept it."""


class OpeningFailed(Exception):
    """The connection could not be set up.

    The message gives the reason, and refers to the client as "it". The message is empty if the client simply
    disconnected.
    """


class CertificateExpired(OpeningFailed):
    """The client's certificate comes from a trusted CA, but it or its chain has expired."""


# Collects the errors of the current task's TLS handshake.
_handshake_errors: ContextVar[list[ssl.SSLError]] = ContextVar("failures")


class _AlertingSSLObject(ssl.SSLObject):
    """An SSL object that makes sure the client receives the TLS alert for a failed handshake.

    When a handshake fails, asyncio and uvloop drop the connection without sending the alert that OpenSSL has prepared.
    This class hides the failure by raising `SSLWantReadError`. The event loop then assumes that the handshake is still
    in progress, and sends OpenSSL's pending output, which is the alert. The client reads the alert and disconnects.
    """

    # This list has one entry for each failed call of `do_handshake`.
    _errors: list[ssl.SSLError] | None = None

    def do_handshake(self) -> None:
        if self._errors is None:
            self._errors = _handshake_errors.get([])
        if len(self._errors) > READS_AFTER_ALERT_MAX:
            raise self._errors[0]
        try:
            if self._errors:
                raise self._errors[0]
            super().do_handshake()
        except ssl.SSLWantReadError:
            raise
        except ssl.SSLError as error:
            self._errors.append(error)
            raise ssl.SSLWantReadError from None


async def open_accepted(accepted: socket.socket, tls: ServerTls | None, protocol_for: ProtocolFactory) -> None:
    """Wait for the client's first bytes, and hand the connection over to the matching asyncio protocol.

    Args:
        protocol_for: creates the protocol. Called as `protocol_for(is_http2, ssl_object)`.
    Raises:
        OpeningFailed: the setup failed, and the connection has been closed.
    """
    detector = _ProtocolDetector(protocol_for, tls)
    tls_errors: list[ssl.SSLError] = []
    try:
        async with asyncio.timeout(SETUP_TIMEOUT_S):
            tls_arguments: dict[str, Any] = {}
            if tls is not None and await _begins_tls(accepted, tls):
                tls_arguments["ssl"] = context = tls.context()
                _handshake_errors.set(tls_errors)
                context.sslobject_class = _AlertingSSLObject
            await asyncio.get_running_loop().connect_accepted_socket(lambda: detector, accepted, **tls_arguments)
            await detector.decided.wait()
    except TimeoutError:
        detector.refusal_reason = f"it sent no request within {SETUP_TIMEOUT_S:g} s"
    except OSError:
        # Either the client has disconnected, or the TLS handshake has failed and `tls_errors` says why.
        detector.refusal_reason = ""
    finally:
        if detector.transport is None:
            accepted.close()
        elif not detector.is_handed_over:
            detector.transport.abort()
    if not detector.is_handed_over:
        raise _handshake_failure(tls_errors[0]) if tls_errors else OpeningFailed(detector.refusal_reason)


def _handshake_failure(error: ssl.SSLError) -> OpeningFailed:
    has_expired = isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == _CERT_HAS_EXPIRED
    return (CertificateExpired if has_expired else OpeningFailed)(tls_error_text(error))


async def _begins_tls(accepted: socket.socket, tls: ServerTls) -> bool:
    """Peek at the first byte, and return whether it starts a TLS handshake."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(accepted.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(accepted.fileno())
    byte = accepted.recv(1, socket.MSG_PEEK)
    if not byte:
        raise OpeningFailed
    if byte != TLS_HANDSHAKE_BYTE and not tls.allows_plaintext:
        if not accepted.recv(1 << 16).startswith(_HTTP2_PREFIX):
            accepted.send(_USE_HTTPS_RESPONSE)
        raise OpeningFailed("it does not speak TLS, but this port requires TLS")
    return byte == TLS_HANDSHAKE_BYTE


class _ProtocolDetector(asyncio.Protocol):
    """A temporary protocol that owns the connection until the first bytes reveal the client's HTTP version."""

    def __init__(self, protocol_for: ProtocolFactory, tls: ServerTls | None) -> None:
        self._protocol_for = protocol_for
        self._tls = tls
        self._data = b""
        self.is_handed_over = False
        self.transport: asyncio.Transport | None = None
        # This event is set when the connection is handed over, refused or lost.
        self.decided = asyncio.Event()
        # The reason why the connection was refused, for the log.
        self.refusal_reason = ""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        ssl_object = transport.get_extra_info("ssl_object")
        if self._tls is not None and ssl_object is not None and (objection := self._tls.objection(ssl_object)):
            self._refuse(f"its certificate was rejected: {objection}")

    def data_received(self, data: bytes) -> None:
        assert self.transport is not None, "data arrived before connection_made"
        if self.decided.is_set():
            return
        data = self._data = self._data + data
        if data.startswith(TLS_HANDSHAKE_BYTE):
            self._refuse("it speaks TLS, but this port does not")
        elif len(data) >= len(_HTTP2_PREFIX) or not _HTTP2_PREFIX.startswith(data):
            # Enough bytes have arrived to tell HTTP/2 from HTTP/1.1.
            self.decided.set()
            self.is_handed_over = True
            protocol = self._protocol_for(data.startswith(_HTTP2_PREFIX), self.transport.get_extra_info("ssl_object"))
            self.transport.set_protocol(protocol)
            protocol.connection_made(self.transport)
            protocol.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.decided.set()

    def _refuse(self, reason: str) -> None:
        self.refusal_reason = reason
        self.decided.set()
