"""Opens a client connection: resolves the host, connects over TCP or TLS, and waits for the HTTP/2 handshake."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import aiohappyeyeballs

from raftkv.rpc.connection import Connection
from raftkv.rpc.limits import Limits
from raftkv.rpc.resolving import resolve_host

NEXT_ADDRESS_DELAY_S: Final = 0.25
"""If an IP address has not responded within this time, also try the next address (Happy Eyeballs, RFC 8305)."""


@dataclass(frozen=True, slots=True)
class ClientTls:
    """The TLS settings of a client."""

    context: ssl.SSLContext
    server_name: str | None = None
    """The name that the server's certificate must contain. Defaults to the dialed host."""


async def connect(address: str, timeout_s: float, limits: Limits, tls: ClientTls | None = None) -> Connection:
    """Connect to a gRPC server, and wait for its HTTP/2 SETTINGS frame.

    A TCP connection alone proves nothing, because the kernel accepts connections even for a frozen process.

    Args:
        address: `host:port`.
        limits: what this client accepts from the server, such as the largest message size.
        tls: the TLS settings, or None for a connection without TLS.
    Raises:
        OSError: the server cannot be reached, or TLS failed. The error message gives the reason.
    """
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    timeout_reason = "the host name was not resolved"  # what to report if the current step times out
    connection: Connection | None = None
    try:
        async with asyncio.timeout(timeout_s):
            ips = await resolve_host(host)
            timeout_reason = "no answer"
            sock = await _connect_first(ips, int(port))
            try:
                connection = await _create_connection(sock, host, limits, tls)
            except BaseException:
                sock.close()
                raise
            connection.authority = address if tls is None or tls.server_name is None else tls.server_name
            if tls is not None:
                connection.scheme = "https"
            await connection.wait_for_settings()
            return connection
    except TimeoutError as error:
        if connection is not None:
            connection.abort(timeout_reason)
        if error.errno:  # the kernel's timeout has an errno; that of `asyncio.timeout` has none
            raise
        raise TimeoutError(f"{timeout_reason} within {timeout_s:g} s") from None
    except BaseException:
        if connection is not None:
            connection.abort("the connection attempt was abandoned")
        raise


async def _connect_first(ips: Sequence[str], port: int) -> socket.socket:
    """Return a socket that is connected to whichever address responds first."""
    address_infos: list[Any] = []
    for ip in ips:
        address_infos += socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    sock = await aiohappyeyeballs.start_connection(
        address_infos, happy_eyeballs_delay=NEXT_ADDRESS_DELAY_S, interleave=1
    )
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


async def _create_connection(sock: socket.socket, host: str, limits: Limits, tls: ClientTls | None) -> Connection:
    loop = asyncio.get_running_loop()
    tls_arguments: dict[str, Any] = {}
    if tls is not None:
        tls_arguments = {"ssl": tls.context, "server_hostname": tls.server_name or host}
    _, connection = await loop.create_connection(lambda: Connection(limits), sock=sock, **tls_arguments)
    return connection
