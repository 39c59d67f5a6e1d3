"""Opens the outgoing connections of clients and nodes: name lookup, TCP, a proxy's tunnel, TLS and HTTP/2."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import aiohappyeyeballs

from raftkv.common.host_port import split_host_port
from raftkv.rpc.connection import Connection
from raftkv.rpc.limits import NODE_TO_NODE_LIMITS, Limits
from raftkv.rpc.resolving import resolve_host
from raftkv.rpc.tls import tls_error_text

NEXT_ADDRESS_DELAY_S: Final = 0.25
"""If an IP address has not responded within this time, also try the next address (Happy Eyeballs, RFC 8305)."""
SLOW_STEP_MAX_S: Final = 30.0
"""The longest time for which a step of a connection attempt continues if `connect` was given `on_slow`.

This equals `opening.SETUP_TIMEOUT_S`, the time that a node allows for a handshake.
"""
PROXY_RESPONSE_BYTES_MAX: Final = 16_384
_ABANDONED: Final = "the connection attempt was abandoned"


@dataclass(frozen=True, slots=True)
class ClientTls:
    """The TLS settings of a client."""

    context: ssl.SSLContext
    server_name: str | None = None
    """The name that the server's certificate must contain. Defaults to the dialed host."""
    renewed_context: Callable[[], ssl.SSLContext | None] = lambda: None
    """Called for each new connection. Returns a newer SSL context to use instead of `context`, or None."""


@dataclass(frozen=True, slots=True)
class HttpProxy:
    """An HTTP proxy that tunnels connections with CONNECT."""

    address: str
    authorization: str = field(default="", repr=False)


async def connect(
    address: str,
    timeout_s: float,
    limits: Limits,
    tls: ClientTls | None = None,
    proxy: HttpProxy | None = None,
    *,
    on_slow: Callable[[TimeoutError], None] | None = None,
) -> Connection:
    """Connect to a gRPC server, and wait for its HTTP/2 SETTINGS frame.

    A TCP connection alone proves nothing, because the kernel accepts connections even for a frozen process.

    Args:
        address: `host:port`.
        timeout_s: the timeout for each step: name lookup, TCP, TLS and HTTP/2. Each step has its own timeout, so that a
            slow link is not mistaken for a dead link.
        limits: what this client accepts from the server, such as the largest message size.
        tls: the TLS settings, or None for a connection without TLS.
        on_slow: if given, it is called with a `TimeoutError` when a step exceeds `timeout_s`. The step then continues,
            for up to `SLOW_STEP_MAX_S` in all.
    Raises:
        OSError: the server cannot be reached, or TLS failed. The error message gives the reason.
    """
    async with _Attempt(timeout_s, is_per_step=True, on_slow=on_slow) as next_step:
        connection = await _open(address, max(timeout_s, SLOW_STEP_MAX_S), limits, tls, proxy, next_step=next_step)
        try:
            next_step()
            await connection.wait_for_settings()
        except BaseException:
            connection.abort(_ABANDONED)
            raise
        return connection


Dial = Callable[[str, float], Awaitable[Connection]]
"""A function like `dial`, which takes a `host:port` and a timeout in seconds and returns a connection."""


async def dial(
    address: str, timeout_s: float, limits: Limits = NODE_TO_NODE_LIMITS, tls: ssl.SSLContext | None = None
) -> Connection:
    """Connect to another node. Unlike in `connect`, `timeout_s` covers all steps together.

    This function saves a round trip by not waiting for the peer's SETTINGS frame. That frame would prove that the peer
    is not frozen, but between nodes, pings soon detect a frozen process anyway.
    """
    async with _Attempt(timeout_s, is_per_step=False) as next_step:
        return await _open(address, timeout_s, limits, ClientTls(tls) if tls else None, None, next_step=next_step)


class _Attempt:
    """A context manager that applies a timeout to a connection attempt, either to each step or to all together.

    Entering it returns a function that the block must call after each step. The first step must be the name lookup.
    """

    def __init__(
        self, timeout_s: float, *, is_per_step: bool, on_slow: Callable[[TimeoutError], None] | None = None
    ) -> None:
        self._timeout_s = timeout_s
        self._is_per_step = is_per_step
        self._on_slow = on_slow
        self._limit_s = timeout_s if on_slow is None else SLOW_STEP_MAX_S
        self._loop = asyncio.get_running_loop()
        self._reason = "the host name was not resolved"

    async def __aenter__(self) -> Callable[[], None]:
        self._slow_timer = self._loop.call_later(self._timeout_s, self._report_slow)
        self._timeout = await asyncio.timeout(self._limit_s).__aenter__()
        return self._next_step

    async def __aexit__(self, *details: Any) -> None:
        self._slow_timer.cancel()
        try:
            await self._timeout.__aexit__(*details)
        except TimeoutError:
            raise TimeoutError(f"{self._reason} within {self._limit_s:g} s") from None

    def _report_slow(self) -> None:
        if self._on_slow is not None:
            self._on_slow(TimeoutError(f"{self._reason} within {self._timeout_s:g} s"))

    def _next_step(self) -> None:
        self._reason = "no answer"
        if self._is_per_step and not self._timeout.expired():
            self._timeout.reschedule(self._loop.time() + self._limit_s)
            self._slow_timer.cancel()
            self._slow_timer = self._loop.call_later(self._timeout_s, self._report_slow)


async def _open(
    address: str,
    timeout_s: float,
    limits: Limits,
    tls: ClientTls | None,
    proxy: HttpProxy | None,
    *,
    next_step: Callable[[], None],
) -> Connection:
    host, _ = split_host_port(address)
    first_host, port = split_host_port(address if proxy is None else proxy.address)
    ips = await resolve_host(first_host)
    next_step()
    sock = await _connect_first(ips, int(port))
    try:
        next_step()
        if proxy is not None:
            await _open_tunnel(sock, address, proxy)
            next_step()
    except BaseException:
        sock.close()
        raise
    connection = await _create_connection(sock, host, timeout_s, limits, tls)
    connection.authority = address if tls is None or tls.server_name is None else tls.server_name
    if tls is not None:
        connection.scheme = "https"
    return connection


def connect_error_text(error: OSError | ValueError, *, uses_tls: bool) -> str:
    """Describe why `connect` has failed. In the result, "it" means the server."""
    if isinstance(error, ssl.SSLError):
        return tls_error_text(error)
    was_closed = isinstance(error, ConnectionResetError | BrokenPipeError) or str(error).endswith(
        ("the connection was closed", "Connection reset by peer", "Broken pipe")
    )
    if was_closed:
        return "it closed the connection; " + (
            "it may not speak TLS, or may require a client certificate" if uses_tls else "it may require TLS"
        )
    if isinstance(error, ConnectionRefusedError) and error.errno:
        # Use a fixed text, because asyncio's message names only the address and not the cause.
        return "Connection refused"
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


async def _open_tunnel(sock: socket.socket, address: str, proxy: HttpProxy) -> None:
    loop = asyncio.get_running_loop()
    authorization = proxy.authorization and f"Proxy-Authorization: {proxy.authorization}\r\n"
    await loop.sock_sendall(sock, f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{authorization}\r\n".encode())
    response = b""
    while not response.endswith(b"\r\n\r\n"):
        # Read one byte at a time, because the bytes after the proxy's headers come from the server.
        byte = await loop.sock_recv(sock, 1)
        if not byte or len(response) > PROXY_RESPONSE_BYTES_MAX:
            raise OSError("the proxy did not answer in HTTP")
        response += byte
    status = response.partition(b"\r\n")[0].partition(b" ")[2].decode("latin-1")
    if not status.startswith("2"):
        raise OSError(f"the proxy answered {status[:80]!r}")


async def _connect_first(ips: Sequence[str], port: int) -> socket.socket:
    """Return a socket that is connected to whichever address responds first."""
    address_infos: list[Any] = []
    for ip in ips:
        for *kind, target in socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST):
            # Keep the original text of the IP address, because uvloop reads an IPv6 zone only from that text.
            address_infos.append((*kind, (ip, *target[1:])))
    task = asyncio.current_task()
    assert task is not None
    cancellations = task.cancelling()
    sock = await aiohappyeyeballs.start_connection(
        address_infos, happy_eyeballs_delay=NEXT_ADDRESS_DELAY_S, interleave=1
    )
    # aiohappyeyeballs swallows a cancellation that arrives while it is stopping the attempts to the other addresses.
    # Raise such a cancellation again.
    if task.cancelling() > cancellations:
        sock.close()
        raise asyncio.CancelledError
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


async def _create_connection(
    sock: socket.socket, host: str, timeout_s: float, limits: Limits, tls: ClientTls | None
) -> Connection:
    """Create a `Connection` on the connected `sock`, and perform the TLS handshake if `tls` is given.

    This function takes ownership of `sock`. The caller must not close the socket, even after an error.
    """
    loop = asyncio.get_running_loop()
    try:
        connection = Connection(limits)
        tls_arguments: dict[str, Any] = {}
        if tls is not None:
            tls_arguments = {"ssl": tls.renewed_context() or tls.context, "server_hostname": tls.server_name or host}
            # Make asyncio's handshake timeout longer than `timeout_s`. Its default of 60 s could expire first.
            tls_arguments["ssl_handshake_timeout"] = timeout_s + 1
        await loop.create_connection(lambda: connection, sock=sock, **tls_arguments)
    except asyncio.CancelledError:
        # Abort the connection instead of closing `sock`, which a transport already owns. If we closed the socket, the
        # event loop would still be watching its descriptor when another socket reuses the number.
        # Do not wait for the server to confirm the TLS shutdown.
        connection.abort(_ABANDONED)
        raise
    except Exception:
        # Closing the socket is safe, because either no transport was created or the transport has released the socket.
        sock.close()
        raise
    finally:
        if type(loop).__module__.startswith("uvloop"):
            # A uvloop transport that ends early closes the file descriptor without updating `sock`. Detach `sock`, or
            # its finalizer would close the descriptor a second time.
            sock.detach()
    return connection
