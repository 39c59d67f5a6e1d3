"""A server: its sockets, its connections, and a task for each call.

Each connection is an open file, and a process may have only a limited number of open files. So a connection beyond
`connections_max` is closed after at most `EXCESS_S` seconds, and only calls of `served_when_full` are served on it. At
most `EXCESS_MAX` such connections exist at a time; any further one is closed at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, Protocol

import grpc
from hyperframe.frame import DataFrame

from raftkv.rpc.accepting import Acceptor
from raftkv.rpc.call import Call, CallStatus, internal_error
from raftkv.rpc.connection import LOG, Connection, Traffic, address_text
from raftkv.rpc.dropped import DroppedLog
from raftkv.rpc.held_calls import CallBudgets
from raftkv.rpc.limits import BETWEEN_NODES, Limits
from raftkv.rpc.opening import OpeningFailed, ServerTls, open_accepted
from raftkv.rpc.trailers import ERROR_TRAILER, EXECUTED_TRAILER

Handler = Callable[[Call], Awaitable[None]]
"""Serves one call: reads, sends and returns, or raises `CallStatus` to end the call with that status."""

BACKLOG: Final = 1024
"""How many connections may wait in the kernel. When a node dies, all its clients connect to the other nodes at once."""
EXCESS_MAX: Final = 16
"""How many connections beyond `connections_max` may exist at a time."""
EXCESS_S: Final = 2.0
"""How long a connection beyond `connections_max` may stay."""
LOG_REFUSED_EVERY_S: Final = 60.0
KERNEL_BYTES: Final = 1 << 17
"""How many bytes may wait in the kernel for a slow line. The default is some megabytes, and all later answers would
have to wait for them."""
FREE_PORT_ATTEMPTS: Final = 10
"""How often to look for a port that is free on all IP addresses of a host."""
_MAY_BE_MISSING: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The errors of `bind` for an IP address that this machine does not have."""

# h2 formats each frame that it receives for a log that is switched off, and for a DATA frame hyperframe converts the
# whole content to hexadecimal. This line prevents the conversion. Only servers need it: many gRPC clients send a
# request in the last frame of its stream, which h2 handles, while the responses that clients receive bypass h2. So the
# SDK need not patch a library in its user's process.
DataFrame._body_repr = lambda self: f"data={self.body_len} bytes"  # type: ignore[method-assign]


class ServedConnection(Protocol):
    """What a server needs of a connection; see `Connection`."""

    peer_name: str
    fault: str

    def go_away(self) -> None: ...
    def abort(self, reason: str) -> None: ...


class _Opening:
    """Stands for a connection whose protocol is not known yet, so that it counts and can be dropped."""

    def __init__(self, accepted: socket.socket) -> None:
        self.peer_name = ""
        self.fault = ""
        self.accepted: socket.socket | None = accepted  # until the task has begun; then the task closes it
        self.task: asyncio.Task[None]
        self.successor: ServedConnection | None = None

    def go_away(self) -> None:
        self.abort("this node stops")

    def abort(self, reason: str) -> None:
        if self.successor is not None:
            self.successor.abort(reason)
            return
        self.task.cancel()
        if self.accepted is not None:
            self.accepted.close()


class Server:
    """Listens at one address and serves calls by their path."""

    def __init__(self, handlers: Mapping[str, Handler], limits: Limits = BETWEEN_NODES) -> None:
        self._handlers = dict(handlers)
        self._limits = limits
        self._new_calls = CallBudgets()
        self._tasks: set[asyncio.Task[None]] = set()  # one for each call, and for each connection that is being made
        self._connections: set[ServedConnection] = set()
        self._all_lost = asyncio.Event()  # set when the last connection is closed
        self._sockets: list[socket.socket] = []  # bound to this server's addresses
        self._listening: list[Acceptor] = []
        self._is_closed = False
        self.tls: ServerTls | None = None
        self.http1: Callable[[Callable[[ServedConnection], None], str], ServedConnection] | None = None
        """Makes the asyncio protocol for a client that does not speak HTTP/2. It gets the function to call when the
        connection is closed, and a reason if the connection is beyond the limit."""
        self.traffic = Traffic()
        """Of all HTTP/2 connections together."""
        self.unknown_path_hint = ""
        """The end of the error text for a path without a handler."""
        self.connections_max = 1 << 30
        """How many connections may stay open. For those beyond this limit, see the module's docstring."""
        self.served_when_full: frozenset[str] = frozenset()
        """Paths that are served even on a connection beyond the limit, such as the health check."""
        self.refused = 0
        """How many connections beyond the limit there have been."""
        self._refusals_logged_at = -LOG_REFUSED_EVERY_S
        self._dropped = DroppedLog(time.monotonic)

    def add(self, path: str, handler: Handler) -> None:
        """Serve calls of `path` with `handler`."""
        self._handlers[path] = handler

    async def bind(self, address: str) -> int:
        """Bind `host:port`, on every IP address of the host that this machine has.

        If the port is 0, bind a free port, which is the same on all addresses.

        Returns:
            The port.
        Raises:
            OSError: the address cannot be bound.
        """
        host, _, port = address.rpartition(":")
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        addresses = list(dict.fromkeys((each[0], each[4]) for each in found))  # /etc/hosts may have an address twice
        attempts = 1 if int(port) else FREE_PORT_ATTEMPTS
        while True:
            attempts -= 1
            try:
                bound = _bind_all(addresses)
            except OSError as fault:
                if fault.errno != errno.EADDRINUSE or not attempts:
                    raise
            else:
                self._sockets += bound
                bound_port: int = bound[0].getsockname()[1]
                return bound_port

    async def start(self) -> None:
        """Listen, and serve calls."""
        assert self._sockets, "not bound"
        for bound in self._sockets:
            self._listening.append(Acceptor(bound, BACKLOG, self._on_accepted))

    def close(self) -> None:
        """Stop listening and drop all connections, which ends their calls."""
        self._is_closed = True
        for listening in self._listening:
            listening.close()
        if not self._listening:
            self._unbind()
        for connection in list(self._connections):
            connection.abort("this node stops")

    async def stop(self, grace_s: float) -> None:
        """Stop listening, give calls under way `grace_s` seconds to end, then drop them and wait for their tasks."""
        for listening in self._listening:
            listening.close()
        for connection in list(self._connections):
            connection.go_away()
        if self._connections and grace_s:
            self._all_lost.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._all_lost.wait(), grace_s)
        self.close()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _unbind(self) -> None:
        for bound in self._sockets:
            bound.close()
        self._sockets.clear()

    def _on_accepted(self, accepted: socket.socket) -> None:
        """Serve a new connection."""
        count = len(self._connections)
        if count >= self.connections_max:
            self._count_refused(accepted)
            if count >= self.connections_max + EXCESS_MAX:
                accepted.close()  # without a GOAWAY, so that gRPC counts a failed attempt and waits before the next
                return
        is_excess = count >= self.connections_max
        opening = _Opening(accepted)
        self._connections.add(opening)
        opening.task = self._spawn(self._open(accepted, opening, is_excess))
        opening.task.add_done_callback(lambda _: self._lost(opening))
        if is_excess:
            asyncio.get_running_loop().call_later(EXCESS_S, opening.abort, self._excess_reason)

    async def _open(self, accepted: socket.socket, opening: _Opening, is_excess: bool) -> None:
        """Give an accepted socket to a connection, which takes the place of `opening`."""

        def protocol_for(is_http2: bool = True) -> Any:
            connection: ServedConnection
            if is_http2 or self.http1 is None:
                connection = self._http2(is_excess)
            else:
                connection = self.http1(self._lost, self._excess_reason if is_excess else "")
            opening.successor = connection
            self._connections.discard(opening)
            self._connections.add(connection)
            return connection

        opening.accepted = None
        try:
            opening.peer_name = address_text(accepted.getpeername())
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with contextlib.suppress(OSError, AttributeError):  # not every system has this option
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, KERNEL_BYTES)
            if self.tls is None and self.http1 is None:
                await asyncio.get_running_loop().connect_accepted_socket(protocol_for, accepted)
            else:
                await open_accepted(accepted, self.tls, protocol_for)
        except OpeningFailed as failed:
            opening.fault = str(failed)
        except OSError:  # the client has closed the connection already
            accepted.close()
            if opening.successor is not None:
                self._lost(opening.successor)
        else:
            if self._is_closed:
                opening.abort("this node stops")

    def _http2(self, is_excess: bool) -> Connection:
        def serve_excess(call: Call) -> None:
            self._serve_excess(connection, call)

        connection = Connection(self._limits, on_call=serve_excess if is_excess else self.serve, on_lost=self._lost)
        connection.traffic = self.traffic
        connection.limit_new_calls(self._new_calls)
        return connection

    @property
    def connection_count(self) -> int:
        """How many connections are open."""
        return len(self._connections)

    @property
    def _excess_reason(self) -> str:
        return f"raftkv: {self.connections_max} clients are connected, as many as this node may have open files for"

    def _count_refused(self, accepted: socket.socket) -> None:
        self.refused += 1
        now = asyncio.get_running_loop().time()
        if now - self._refusals_logged_at >= LOG_REFUSED_EVERY_S:
            self._refusals_logged_at = now
            address = "a client that has left"
            with contextlib.suppress(OSError):
                address = address_text(accepted.getpeername())
            LOG.warning(
                "raftkv: connections are refused (%d so far, the last from %s): there are %d",
                self.refused,
                address,
                self.connections_max,
            )

    def _serve_excess(self, connection: Connection, call: Call) -> None:
        """Serve a call on a connection beyond the limit."""
        if call.headers.get(":path") in self.served_when_full:
            self.serve(call)
        else:
            call.close(CallStatus(grpc.StatusCode.UNAVAILABLE, self._excess_reason, _NOT_DONE))
            connection.go_away()

    def _lost(self, connection: ServedConnection) -> None:
        self._connections.discard(connection)
        if connection.fault:
            self._dropped.add(connection.peer_name, connection.fault)
        if not self._connections:
            self._all_lost.set()

    def serve(self, call: Call) -> None:
        """Run the handler of a call in a task."""
        path = call.headers.get(":path", "")
        handler = self._handlers.get(path)
        if handler is None:
            call.close(CallStatus(grpc.StatusCode.UNIMPLEMENTED, f"there is no {path} here{self.unknown_path_hint}"))
            return
        self._spawn(self._run(handler, call))

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _run(self, handler: Handler, call: Call) -> None:
        try:
            await handler(call)
            call.close(_OK)
        except CallStatus as ended:
            call.close(ended)
        except Exception as fault:  # noqa: BLE001 - ends one call, not the process
            LOG.exception("raftkv: %s failed", call.headers.get(":path"))
            call.close(internal_error(fault))
        finally:
            call.cancel()


_OK: Final = CallStatus(grpc.StatusCode.OK)
_NOT_DONE: Final = ((ERROR_TRAILER, "TOO_MANY_CONNECTIONS"), (EXECUTED_TRAILER, "no"))


def _bind_all(addresses: Sequence[tuple[int, tuple[Any, ...]]]) -> list[socket.socket]:
    """Bind a socket to each address that this machine has. If the port is 0, all get the port that the first one gets.

    Args:
        addresses: the family and the socket address of each.
    Raises:
        OSError: an address cannot be bound, or the machine has none of them.
    """
    bound: list[socket.socket] = []
    missing: OSError | None = None  # the error for an address that this machine does not have
    for family, (ip, port, *more) in addresses:
        if bound:
            port = port or bound[0].getsockname()[1]
        try:
            bound.append(_bind(family, (ip, port, *more)))
        except OSError as fault:
            if fault.errno not in _MAY_BE_MISSING:
                for each in bound:
                    each.close()
                raise
            missing = fault
    if not bound:
        raise missing or OSError(errno.EADDRNOTAVAIL, "no such address")
    return bound


def _bind(family: int, ip_address: tuple[object, ...]) -> socket.socket:
    bound = socket.socket(family, socket.SOCK_STREAM)
    try:
        # Bind even while the kernel still remembers connections of an earlier process at this port.
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            is_ipv6_only = str(ip_address[0]) != "::"  # "::" includes IPv4, as with every other gRPC server
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(is_ipv6_only))
        bound.bind(ip_address)
        bound.setblocking(False)
    except OSError:
        bound.close()
        raise
    return bound
