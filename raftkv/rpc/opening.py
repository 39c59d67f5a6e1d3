"""The beginning of an accepted connection: TLS if the port has it, then HTTP/2 or HTTP/1.1, by the first bytes."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from raftkv.rpc.tls import HANDSHAKE_BYTE, common_name_of, failure_text

OPENING_S: Final = 30.0
"""A client has this long for the TLS handshake and its first bytes."""
READS_AFTER_ALERT_MAX: Final = 4
"""A client that was refused may have sent this often before it has read why."""
_HTTP2: Final = b"PRI "  # how the preface of HTTP/2 begins
_USE_HTTPS: Final = b"HTTP/1.0 400 Bad Request\r\n\r\nThis port speaks TLS: use https://\n"


@dataclass(frozen=True, slots=True)
class ServerTls:
    """TLS at one port."""

    context: Callable[[], ssl.SSLContext]
    """Called for each connection, so that certificates can change."""
    allows_plaintext: bool = False
    allowed_names: frozenset[str] = frozenset()
    """If there are any, a client's certificate must have one of them as its common name."""


class OpeningFailed(Exception):
    """The connection is not served. The text is the reason for the log; it is empty if the client just left."""


_failures: ContextVar[list[ssl.SSLError]] = ContextVar("failures")  # of the handshake that this task waits for


class _AlertingSSLObject(ssl.SSLObject):
    """Lets a client learn why its handshake has failed.

    After an error, asyncio and uvloop drop the connection without the alert that OpenSSL has prepared. They do send it
    if the handshake seems to go on. The client then closes the connection.
    """

    _failed: list[ssl.SSLError] | None = None

    def do_handshake(self) -> None:
        if self._failed is None:
            self._failed = _failures.get([])
        if len(self._failed) > READS_AFTER_ALERT_MAX:
            raise self._failed[0]
        try:
            if self._failed:
                raise self._failed[0]
            super().do_handshake()
        except ssl.SSLWantReadError:
            raise
        except ssl.SSLError as fault:
            self._failed.append(fault)
            raise ssl.SSLWantReadError from None


async def open_accepted(
    accepted: socket.socket, tls: ServerTls | None, protocol_for: Callable[[bool], asyncio.Protocol]
) -> None:
    """Wait for a client's first bytes, and give the connection to a protocol. If that fails, close it.

    Args:
        protocol_for: makes the protocol. Its argument says whether the client speaks HTTP/2.
    Raises:
        OpeningFailed: the connection is closed.
    """
    first = _FirstBytes(protocol_for, tls.allowed_names if tls else frozenset())
    failures: list[ssl.SSLError] = []
    try:
        async with asyncio.timeout(OPENING_S):
            settings: dict[str, Any] = {}
            if tls is not None and await _begins_tls(accepted, tls):
                settings["ssl"] = context = tls.context()
                _failures.set(failures)
                context.sslobject_class = _AlertingSSLObject
            await asyncio.get_running_loop().connect_accepted_socket(lambda: first, accepted, **settings)
            await first.decided.wait()
    except TimeoutError:
        first.refusal = f"it sent no request within {OPENING_S:g} s"
    except OSError:
        first.refusal = ""  # the client has left, or the handshake has failed
    finally:
        if first.transport is None:
            accepted.close()
        elif not first.is_handed_over:
            first.transport.abort()
    if not first.is_handed_over:
        raise OpeningFailed(failure_text(failures[0]) if failures else first.refusal)


async def _begins_tls(accepted: socket.socket, tls: ServerTls) -> bool:
    """Whether the first byte begins a handshake. The byte stays in the socket."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(accepted.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(accepted.fileno())
    byte = accepted.recv(1, socket.MSG_PEEK)
    if not byte:
        raise OpeningFailed
    if byte != HANDSHAKE_BYTE and not tls.allows_plaintext:
        if not accepted.recv(1 << 16).startswith(_HTTP2):
            accepted.send(_USE_HTTPS)
        raise OpeningFailed("it does not speak TLS, and this port does")
    return byte == HANDSHAKE_BYTE


class _FirstBytes(asyncio.Protocol):
    """Has the connection until it is known which protocol the client speaks."""

    def __init__(self, protocol_for: Callable[[bool], asyncio.Protocol], allowed_names: frozenset[str]) -> None:
        self._protocol_for = protocol_for
        self._allowed_names = allowed_names
        self._data = b""
        self.is_handed_over = False
        self.transport: asyncio.Transport | None = None
        self.decided = asyncio.Event()  # set when the connection is handed over, refused or lost
        self.refusal = ""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        name = common_name_of(transport)
        if self._allowed_names and name not in self._allowed_names and transport.get_extra_info("ssl_object"):
            self._refuse(f"its certificate is refused: the common name {name!r} is not allowed here")

    def data_received(self, data: bytes) -> None:
        assert self.transport is not None, "the connection is made"
        if self.decided.is_set():
            return
        data = self._data = self._data + data
        if data.startswith(HANDSHAKE_BYTE):
            self._refuse("it speaks TLS, and this port does not")
        elif len(data) >= len(_HTTP2) or not _HTTP2.startswith(data):
            self.decided.set()
            self.is_handed_over = True
            successor = self._protocol_for(data.startswith(_HTTP2))
            self.transport.set_protocol(successor)
            successor.connection_made(self.transport)
            successor.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.decided.set()

    def _refuse(self, reason: str) -> None:
        self.refusal = reason
        self.decided.set()
