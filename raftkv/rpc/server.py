"""A gRPC server, which manages the listening sockets and connections and runs a task for each call.

The number of connections is limited, because each uses a file descriptor. A connection beyond `connections_max` is an
*excess* connection. It may only call the methods in `served_when_full`, and is closed within `EXCESS_LIFETIME_S`.
Once there are `EXCESS_MAX` excess connections, further connections are closed immediately.

A *budget* limits how many calls start per event-loop iteration. All connections share it. Each new call costs one unit.
A call costs `CHECKED_CALL_UNITS` more if it passes its path's `OverloadCheck`, or `UNCHECKED_CALL_UNITS` more if its
path has no such check. `overdraw` charges units even if too few are left, and later iterations repay the debt.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

import grpc
from hyperframe.frame import DataFrame

from raftkv.common.host_port import split_host_port
from raftkv.rpc.accepting import SocketAcceptor
from raftkv.rpc.buffers import Buffers
from raftkv.rpc.call import OK, Call, CallStatus, internal_error
from raftkv.rpc.connection import LOG, Connection, Traffic, address_text
from raftkv.rpc.dropped import DroppedConnectionLog
from raftkv.rpc.held_calls import CHECKED_CALL_UNITS, UNCHECKED_CALL_UNITS, CallBudgets
from raftkv.rpc.limits import NODE_TO_NODE_LIMITS, Limits
from raftkv.rpc.opening import CertificateExpired, OpeningFailed, ServerTls, open_accepted
from raftkv.rpc.peer_certificates import PeerCertificates
from raftkv.rpc.plain_call import PlainCall
from raftkv.rpc.trailers import ERROR_TRAILER, EXECUTED_TRAILER

Handler = Callable[[Call], Awaitable[None]]
"""A coroutine function that serves one call. It returns on success, or raises `CallStatus` to fail the call."""
OverloadCheck = Callable[[Call, int], CallStatus | None]
"""Returns the status with which to reject a new call, or None if the call's handler should run. The second argument is
the number of earlier calls with the same path that have passed the check but not reached their handler yet."""

BACKLOG: Final = 1024
"""The listen backlog. It is large because all clients of a failed node reconnect to the other nodes at once."""
EXCESS_MAX: Final = 16
"""How many connections beyond `connections_max` may exist at a time."""
EXCESS_LIFETIME_S: Final = 2.0
"""How long a connection beyond `connections_max` may stay open."""
LOG_REFUSED_EVERY_S: Final = 60.0
KERNEL_UNSENT_BYTES_MAX: Final = 1 << 17
"""The limit on unsent bytes in a socket's kernel buffer. The kernel's default of several megabytes would delay new
responses on a slow network."""
FREE_PORT_ATTEMPTS: Final = 10
"""The number of attempts to find a port that is free on all IP addresses of a host."""
_ADDRESS_UNAVAILABLE_ERRNOS: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The errors of `bind` for an IP address that this machine does not have."""

# h2 calls `repr` on every received frame, even when logging is disabled. For a DATA frame, that converts the whole
# payload to hexadecimal. This patch avoids the conversion.
#
# Only servers need the patch, because a client's incoming DATA frames bypass h2. Keep it in this module: importing the
# SDK must not modify a library in the user's process.
DataFrame._body_repr = lambda self: f"data={self.body_len} bytes"  # type: ignore[method-assign]


class ServedConnection(Protocol):
    """The interface that the server needs from an HTTP/2 or HTTP/1.1 connection."""

    peer_address: str
    before_read: Callable[[], None] | None
    failure_reason: str
    """The reason why the connection failed or was dropped. It is empty after a clean shutdown."""

    def go_away(self) -> None: ...
    def abort(self, reason: str) -> None: ...


class _PendingConnection:
    """A placeholder for a connection that is still being set up. It counts toward the limit and can be aborted."""

    def __init__(self, accepted: socket.socket) -> None:
        self.peer_address = ""
        self.failure_reason = ""
        self.before_read: Callable[[], None] | None = None
        # The accepted socket, or None once `task` has taken ownership of it.
        self.accepted: socket.socket | None = accepted
        self.task: asyncio.Task[None]
        # The connection that replaces this placeholder, or None until that connection exists.
        self.successor: ServedConnection | None = None

    def go_away(self) -> None:
        self.abort("this node is shutting down")

    def abort(self, reason: str) -> None:
        if self.successor is not None:
            self.successor.abort(reason)
            return
        self.task.cancel()
        if self.accepted is not None:
            self.accepted.close()


class Server:
    """Listens at one address and serves calls by their path."""

    def __init__(self, handlers: Mapping[str, Handler], limits: Limits = NODE_TO_NODE_LIMITS) -> None:
        self._handlers = dict(handlers)
        self._limits = limits
        self._call_budgets = CallBudgets()
        # There is one task for each call, and one for each connection that is being set up.
        self._tasks: set[asyncio.Task[None]] = set()
        # For each gRPC method's path, the number of calls whose task has not started to run yet.
        self._unstarted_counts: Counter[str] = Counter()
        self._connections: dict[ServedConnection, None] = {}
        # This event is set when the last connection is closed.
        self._all_closed = asyncio.Event()
        # The sockets that are bound to this server's addresses.
        self._sockets: list[socket.socket] = []
        # The listening sockets that do not use TLS even if `tls` is set.
        self._plaintext_sockets: set[socket.socket] = set()
        # The listening sockets that serve only HTTP and no gRPC. If there are any, all other sockets serve only gRPC.
        self._http_sockets: set[socket.socket] = set()
        self._acceptors: list[SocketAcceptor] = []
        self._is_closed = False
        self.tls: ServerTls | None = None
        self.certificates = PeerCertificates()
        self.http1_factory: Callable[[Callable[[ServedConnection], None], str], ServedConnection] | None = None
        """`http1_factory(on_lost, rejection)` creates the asyncio protocol for an HTTP/1.1 client.

        `on_lost` is called when the connection closes. `rejection` is an error message if the connection is beyond
        `connections_max`, and is otherwise empty.
        """
        self.plain_handler: Callable[[PlainCall, str], Coroutine[None, None, None]] | None = None
        """`plain_handler(call, rejection)` serves an HTTP/2 request that is not gRPC.

        `rejection` is an error message if the connection is beyond `connections_max`, and is otherwise empty.
        """
        self.before_read: Callable[[], None] | None = None
        """Runs before a connection handles received data. Urgent work can run here, ahead of client requests."""
        self.overload_checks: dict[str, OverloadCheck] = {}
        """The overload check for each gRPC method's path. The server runs it before it creates a task for a call."""
        self.traffic = Traffic()
        """The byte counters for all HTTP/2 connections combined."""
        self.buffers: Buffers | None = None
        """Limits the memory that the server holds for slow clients. Set this attribute before the server starts."""
        self.unknown_path_hint = ""
        """Text to append to the error message for a path without a handler."""
        self.connections_max = 1 << 30
        """How many connections may stay open. Any further connection is an excess connection."""
        self.served_when_full: frozenset[str] = frozenset()
        """Paths that are served even on a connection beyond the limit, such as the health check."""
        self.refused_connection_count = 0
        """The total number of connections that arrived while the server had `connections_max` connections or more.

        This includes the excess connections that the server kept open briefly.
        """
        self._refusals_logged_at = -LOG_REFUSED_EVERY_S
        # The rate-limited log of the connections that ended with a failure.
        self._dropped_log = DroppedConnectionLog(time.monotonic)

    def add(self, path: str, handler: Handler) -> None:
        """Serve calls of `path` with `handler`."""
        self._handlers[path] = handler

    async def bind(self, address: str, *, is_plaintext: bool = False, is_http_only: bool = False) -> int:
        """Bind `host:port`. If the host resolves to several IP addresses, bind all that belong to this machine.

        If the port is 0, bind a free port, which is the same on all addresses. With `is_plaintext`, this address
        does not use TLS even if the server's other addresses do. With `is_http_only`, it serves no gRPC, and the
        addresses without this option serve nothing else.

        Returns:
            The port.
        Raises:
            OSError: the address cannot be bound.
        """
        host, port = split_host_port(address)
        loop = asyncio.get_running_loop()
        address_infos = await loop.getaddrinfo(host, int(port), type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        # Remove duplicates, because /etc/hosts may list an address twice.
        addresses = list(dict.fromkeys((family, socket_address) for family, *_, socket_address in address_infos))
        attempts_left = 1 if int(port) else FREE_PORT_ATTEMPTS
        while True:
            attempts_left -= 1
            try:
                sockets = _bind_all(addresses)
            except OSError as error:
                if error.errno != errno.EADDRINUSE or not attempts_left:
                    raise
            else:
                self._sockets += sockets
                self._plaintext_sockets.update(sockets if is_plaintext else ())
                self._http_sockets.update(sockets if is_http_only else ())
                bound_port: int = sockets[0].getsockname()[1]
                return bound_port

    async def start(self) -> None:
        """Listen, and serve calls."""
        assert self._sockets, "bind() must be called before start()"
        for sock in self._sockets:
            on_accepted = partial(
                self._on_accepted, is_plaintext=sock in self._plaintext_sockets, is_http_only=sock in self._http_sockets
            )
            has_tls = self.tls is not None and sock not in self._plaintext_sockets
            self._acceptors.append(SocketAcceptor(sock, BACKLOG, on_accepted, has_tls=has_tls))

    def close(self) -> None:
        """Stop listening and drop all connections, which ends their calls."""
        self._is_closed = True
        for acceptor in self._acceptors:
            acceptor.close()
        if not self._acceptors:
            self._unbind()
        for connection in list(self._connections):
            connection.abort("this node is shutting down")

    async def stop(self, grace_s: float) -> None:
        """Stop listening, and give calls in flight `grace_s` seconds to finish. Then cancel and await their tasks."""
        for acceptor in self._acceptors:
            acceptor.close()
        for connection in list(self._connections):
            connection.go_away()
        if self._connections and grace_s:
            self._all_closed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace_s):
                    await self._all_closed.wait()
        self.close()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _unbind(self) -> None:
        for sock in self._sockets:
            sock.close()
        self._sockets.clear()

    def _on_accepted(self, accepted: socket.socket, *, is_plaintext: bool = False, is_http_only: bool = False) -> None:
        """Serve a new connection."""
        count = len(self._connections)
        if count >= self.connections_max:
            self._count_refused(accepted)
            if count >= self.connections_max + EXCESS_MAX:
                # Send no GOAWAY, so that a gRPC client sees a failed attempt and backs off.
                accepted.close()
                return
        is_excess = count >= self.connections_max
        pending = _PendingConnection(accepted)
        self._connections[pending] = None
        tls = None if is_plaintext else self.tls
        pending.task = self._spawn(self._open(accepted, pending, is_excess, tls, is_http_only))
        pending.task.add_done_callback(lambda _: self._on_connection_lost(pending))
        if is_excess:
            asyncio.get_running_loop().call_later(EXCESS_LIFETIME_S, pending.abort, self._excess_reason)

    async def _open(
        self,
        accepted: socket.socket,
        pending: _PendingConnection,
        is_excess: bool,
        tls: ServerTls | None,
        is_http_only: bool,
    ) -> None:
        """Set up the connection for an accepted socket. The new connection replaces the placeholder `pending`."""
        serves_http = is_http_only or not self._http_sockets

        def create_protocol(is_http2: bool = True, ssl_object: ssl.SSLObject | None = None) -> Any:
            connection: ServedConnection
            if is_http2 or self.http1_factory is None or not serves_http:
                connection = self._create_http2_connection(
                    is_excess, serves_grpc=not is_http_only, serves_http=serves_http
                )
            else:
                connection = self.http1_factory(self._on_connection_lost, self._excess_reason if is_excess else "")
            connection.before_read = self.before_read
            pending.successor = connection
            self._connections.pop(pending, None)
            self._connections[connection] = None
            if ssl_object is not None and (certificate := ssl_object.getpeercert()):
                self.certificates.add(connection, certificate, is_resumed=bool(ssl_object.session_reused))
            return connection

        pending.accepted = None
        try:
            pending.peer_address = address_text(accepted.getpeername())
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Not every operating system has the option TCP_NOTSENT_LOWAT.
            with contextlib.suppress(OSError, AttributeError):
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES_MAX)
            if tls is None and self.http1_factory is None:
                await asyncio.get_running_loop().connect_accepted_socket(create_protocol, accepted)
            else:
                # `open_accepted` first detects which protocol the client speaks.
                await open_accepted(accepted, tls, create_protocol)
        except OpeningFailed as error:
            pending.failure_reason = str(error)
            if isinstance(error, CertificateExpired):
                self.certificates.add_expired(split_host_port(pending.peer_address)[0])
        except OSError:
            # The client has closed the connection already.
            accepted.close()
            if pending.successor is not None:
                self._on_connection_lost(pending.successor)
        else:
            if self._is_closed:
                pending.abort("this node is shutting down")

    def _create_http2_connection(
        self, is_excess: bool, *, serves_grpc: bool = True, serves_http: bool = True
    ) -> Connection:
        # A new call waits in this list until the connection has handled the whole chunk of received data. A small
        # request is usually complete by then. `_serve_unless_overloaded` can only reject a complete request.
        new_calls: list[Call] = []

        def on_call(call: Call) -> None:
            if call.headers.get(":path") not in self.overload_checks:
                self._call_budgets.shared.overdraw(UNCHECKED_CALL_UNITS)
            if not serves_grpc:
                call.close(CallStatus(grpc.StatusCode.UNIMPLEMENTED, "raftkv: this port serves HTTP, but not gRPC"))
            elif is_excess:
                self._serve_excess(connection, call)
            elif call.headers.get("grpc-encoding", "identity") != "identity":
                # Compression is not supported. Call `serve` at once, so that it rejects the call before a compressed
                # message arrives.
                self.serve(call)
            else:
                new_calls.append(call)

        def serve_new_calls() -> None:
            for call in new_calls:
                self._serve_unless_overloaded(connection, call)
            new_calls.clear()

        connection = Connection(self._limits, on_call=on_call, on_lost=self._on_connection_lost)
        connection.after_read = serve_new_calls
        if self.plain_handler is not None and serves_http:
            connection.on_plain_call = partial(self._serve_plain, rejection=self._excess_reason if is_excess else "")
        connection.traffic = self.traffic
        connection.buffers = self.buffers
        connection.limit_new_calls(self._call_budgets)
        return connection

    @property
    def connection_count(self) -> int:
        """How many connections are open."""
        return len(self._connections)

    @property
    def _excess_reason(self) -> str:
        return f"raftkv: {self.connections_max} clients are connected, the most this node's open-file limit allows"

    def _count_refused(self, accepted: socket.socket) -> None:
        self.refused_connection_count += 1
        now = asyncio.get_running_loop().time()
        if now - self._refusals_logged_at >= LOG_REFUSED_EVERY_S:
            self._refusals_logged_at = now
            address = "a disconnected client"
            with contextlib.suppress(OSError):
                address = address_text(accepted.getpeername())
            LOG.warning(
                "raftkv: refusing connections (%d so far, most recently from %s): the limit of %d has been reached",
                self.refused_connection_count,
                address,
                self.connections_max,
            )

    def _serve_plain(self, call: PlainCall, rejection: str) -> None:
        assert self.plain_handler is not None
        self._call_budgets.shared.overdraw(UNCHECKED_CALL_UNITS)
        self._spawn(self.plain_handler(call, rejection))

    def _serve_excess(self, connection: Connection, call: Call) -> None:
        """Serve a call on an excess connection if its path is exempt from the limit. Otherwise reject the call."""
        if call.headers.get(":path") in self.served_when_full:
            self.serve(call)
        else:
            call.close(CallStatus(grpc.StatusCode.UNAVAILABLE, self._excess_reason, _EXCESS_TRAILERS))
            connection.go_away()

    def _serve_unless_overloaded(self, connection: Connection, call: Call) -> None:
        """Serve a call unless its overload check rejects it. Rejecting here is much cheaper than in the handler."""
        path = call.headers.get(":path", "")
        if check := self.overload_checks.get(path):
            # Reject a call here only if its request is complete, because a grpcio client that is still sending would
            # lose the status.
            if (
                call.remote_closed
                and call.final_status is None
                and (status := check(call, self._unstarted_counts[path]))
            ):
                connection.send_rejection(call, status)
                self._call_budgets.count_rejection(status.trailers)
                return
            self._call_budgets.shared.overdraw(CHECKED_CALL_UNITS)
        self.serve(call)

    def _on_connection_lost(self, connection: ServedConnection) -> None:
        self._connections.pop(connection, None)
        self.certificates.remove(connection)
        if connection.failure_reason:
            self._dropped_log.add(connection.peer_address, connection.failure_reason)
        if not self._connections:
            self._all_closed.set()

    def serve(self, call: Call) -> None:
        """Run the handler of a call in a task."""
        path = call.headers.get(":path", "")
        handler = self._handlers.get(path)
        if handler is None:
            call.close(CallStatus(grpc.StatusCode.UNIMPLEMENTED, f"there is no {path} here{self.unknown_path_hint}"))
            return
        self._unstarted_counts[path] += 1
        self._spawn(self._run(handler, call, path))

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _run(self, handler: Handler, call: Call, path: str) -> None:
        self._unstarted_counts[path] -= 1
        try:
            await handler(call)
            call.close(OK)
        except CallStatus as status:
            # The call stores its status, and the status's traceback refers to the call. Break this cycle. Otherwise the
            # garbage collector must free thousands of failed calls, and its pause could cause a Raft election.
            status.__traceback__ = status.__context__ = status.__cause__ = None
            call.close(status)
            if status.code is grpc.StatusCode.RESOURCE_EXHAUSTED:
                # Send the status now. Under overload, the next event-loop iteration may be tens of milliseconds away.
                call.flush()
                # Frequent rejections use up the budget for new calls, so that the server holds new calls back for
                # longer.
                self._call_budgets.count_rejection(status.trailers)
        except Exception as error:  # noqa: BLE001
            # An unexpected error ends only this call, and not the process.
            LOG.exception("raftkv: %s failed", path)
            call.close(internal_error(error))
        finally:
            # `cancel` does nothing if the call has already ended.
            call.cancel()


# These trailers tell the client why its request was rejected, and that it had no effect.
_EXCESS_TRAILERS: Final = ((ERROR_TRAILER, "TOO_MANY_CONNECTIONS"), (EXECUTED_TRAILER, "no"))


def _bind_all(addresses: Sequence[tuple[int, tuple[Any, ...]]]) -> list[socket.socket]:
    """Bind a socket to each address that this machine has. If the port is 0, use the same free port for all.

    Args:
        addresses: (address family, socket address) pairs.
    Raises:
        OSError: an address cannot be bound, or the machine has none of them.
    """
    sockets: list[socket.socket] = []
    # The error for an address that this machine does not have.
    unavailable_error: OSError | None = None
    for family, (ip, port, *ipv6_fields) in addresses:
        if sockets:
            port = port or sockets[0].getsockname()[1]
        try:
            sockets.append(_bind(family, (ip, port, *ipv6_fields)))
        except OSError as error:
            if error.errno not in _ADDRESS_UNAVAILABLE_ERRNOS:
                for sock in sockets:
                    sock.close()
                raise
            unavailable_error = error
    if not sockets:
        raise unavailable_error or OSError(errno.EADDRNOTAVAIL, "no such address")
    return sockets


def _bind(family: int, ip_address: tuple[object, ...]) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        # Allow binding while connections of a previous process on this port are still in TIME_WAIT.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            # The address "::" includes IPv4, as it does with every other gRPC server.
            is_ipv6_only = str(ip_address[0]) != "::"
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(is_ipv6_only))
        sock.bind(ip_address)
        sock.setblocking(False)
    except OSError:
        sock.close()
        raise
    return sock
