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

from raftkv.common import time_limits
from raftkv.common.host_port import split_host_port
from raftkv.rpc.connection import Connection
from raftkv.rpc.limits import NODE_TO_NODE_LIMITS, Limits
from raftkv.rpc.resolving import resolve_host
from raftkv.rpc.tls import tls_error_text

NEXT_ADDRESS_DELAY_S: Final = 0.25
"""If an IP address has not responded within this time, also try the next address (Happy Eyeballs, RFC 8305)."""
SLOW_STEP_MAX_S: Final = 30.0  # a node gives a handshake as long
PROXY_RESPONSE_BYTES_MAX: Final = 16_384
_ABANDONED: Final = "the connection attempt was abandoned"


@dataclass(frozen=True, slots=True)
class ClientTls:
    """The TLS settings of a client."""

    context: ssl.SSLContext
    server_name: str | None = None
    """The name that the server's certificate must contain. Defaults to the dialed host."""
    renewed_context: Callable[[], ssl.SSLContext | None] = lambda: None
    """Returns the context that has superseded `context`, if any. Called for each new connection."""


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
        timeout_s: for each step, so that a slow link is not taken for a dead one: name lookup, TCP, TLS and HTTP/2.
        limits: what this client accepts from the server, such as the largest message size.
        tls: the TLS settings, or None for a connection without TLS.
        on_slow: gets the error when a step times out. The step then goes on, for up to `SLOW_STEP_MAX_S`.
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
    """Like `connect`, but for one node calling another: `timeout_s` covers all steps together.

    It saves a round trip by not waiting for the SETTINGS frame. Between nodes, pings soon detect a frozen process.
    """
    async with _Attempt(timeout_s, is_per_step=False) as next_step:
        return await _open(address, timeout_s, limits, ClientTls(tls) if tls else None, None, next_step=next_step)


class _Attempt:
    """Limits the time of an attempt. The block gets a function to call after each step; the name lookup is first."""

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
        self._timeout = await time_limits.timeout(self._limit_s).__aenter__()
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
        return "Connection refused"  # asyncio's own text names only the address
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


async def _open_tunnel(sock: socket.socket, address: str, proxy: HttpProxy) -> None:
    loop = asyncio.get_running_loop()
    authorization = proxy.authorization and f"Proxy-Authorization: {proxy.authorization}\r\n"
    await loop.sock_sendall(sock, f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n{authorization}\r\n".encode())
    response = b""
    while not response.endswith(b"\r\n\r\n"):
        byte = await loop.sock_recv(sock, 1)  # what follows the headers is the server's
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
            address_infos.append((*kind, (ip, *target[1:])))  # uvloop reads an IPv6 zone only from the text
    task = asyncio.current_task()
    assert task is not None
    cancellations = task.cancelling()
    sock = await aiohappyeyeballs.start_connection(
        address_infos, happy_eyeballs_delay=NEXT_ADDRESS_DELAY_S, interleave=1
    )
    if task.cancelling() > cancellations:  # aiohappyeyeballs swallows one that arrives while it stops the losers
        sock.close()
        raise asyncio.CancelledError
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


async def _create_connection(
    sock: socket.socket, host: str, timeout_s: float, limits: Limits, tls: ClientTls | None
) -> Connection:
    """Hand `sock` over to a transport. The caller must not close it, whatever the outcome."""
    loop = asyncio.get_running_loop()
    try:
        connection = Connection(limits)
        tls_arguments: dict[str, Any] = {}
        if tls is not None:
            tls_arguments = {"ssl": tls.renewed_context() or tls.context, "server_hostname": tls.server_name or host}
            tls_arguments["ssl_handshake_timeout"] = timeout_s + 1  # the default of 60 s could expire before ours
        await loop.create_connection(lambda: connection, sock=sock, **tls_arguments)
    except asyncio.CancelledError:
        # A transport owns the socket. If we closed it, the loop would still watch the descriptor when it is reused.
        with contextlib.suppress(AttributeError):  # from a TLS transport of Python 3.11.2 that was closed twice
            connection.abort(_ABANDONED)  # do not wait for the server to confirm the TLS shutdown
        raise
    except Exception:
        sock.close()  # either no transport was created, or it has released the socket
        raise
    finally:
        if type(loop).__module__.startswith("uvloop"):
            # A transport that ends early closes the descriptor without telling `sock`, whose finalizer would repeat it.
            sock.detach()
    return connection
