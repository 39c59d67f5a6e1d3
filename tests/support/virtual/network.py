"""Connections between simulated processes. As over TCP, data arrives in order, and is lost only if they break.

The event loops' own methods make a `Pipe`, which carries the bytes of the real transport. `Network.dial` and
`Network.open` make a `Call`, which carries whole messages: that is faster, and lets a test limit the unread ones.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
import socket
from collections import deque
from collections.abc import Callable, Collection
from math import inf
from types import SimpleNamespace
from typing import Any

from grpc import StatusCode

from raftkv.rpc.buffers import ConnectionRoom
from raftkv.rpc.call import OK, CallStatus
from raftkv.rpc.server import Server
from tests.support.virtual.loop import Loop, Scheduler, running

RETRANSMIT_S = 0.204  # Linux's least timeout
SEGMENT_BYTES = 4096
LOST = CallStatus(StatusCode.UNAVAILABLE, "connection lost")
served_call: contextvars.ContextVar[Call | None] = contextvars.ContextVar("served_call", default=None)


class Network:
    """The links between all simulated processes, which are identified by their names. Its fields inject faults."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        # This is the longest ordinary delay of a message.
        self.delay_s = 0.001
        # With spikes, one message in a hundred takes 30 times as long, which can depose a leader.
        self.has_spikes = True
        # For each host, this has the name of the process that listens there.
        self.names: dict[str, str] = {}
        self.ends: dict[End, None] = {}  # those that are open
        # These addresses refuse new connections, while open ones go on.
        self.firewalled: set[str] = set()
        # These links lose every packet. A link is a pair (source, target).
        self.dropped: set[tuple[str, str]] = set()
        # These links lose the packets that are larger than their limit.
        self.packet_bytes_max: dict[tuple[str, str], int] = {}
        # These links lose a share of their packets.
        self.loss: dict[tuple[str, str], float] = {}
        # These links are slow. The rate applies to each connection.
        self.bytes_per_s: dict[tuple[str, str], float] = {}
        # For each balancer's address, this has the function that chooses where a new connection goes.
        self.balancers: dict[str, Callable[[], str]] = {}
        # The peer addresses under which the processes know the connections that `forget` has lost.
        self.forgotten_peers: set[str] = set()
        self._servers: dict[str, tuple[Loop, Server]] = {}  # by address
        self._connecting: dict[socket.socket, str] = {}
        self._cut_until: dict[tuple[str, str], float] = {}

    def is_cut(self, source: str, target: str) -> bool:
        return self._cut_until.get((source, target), 0) > self.scheduler.now or (source, target) in self.dropped

    def drop(self, these: Collection[str], those: Collection[str]) -> None:
        """Lose all packets between two groups of processes. Unlike `cut`, this breaks no connection by itself."""
        self.dropped |= {link for one in these for other in those for link in ((one, other), (other, one))}

    def forget(self, name: str) -> None:
        """Lose all packets of a process's open connections, like a NAT that has forgotten them. New ones work."""
        for end in self.ends:
            end.is_lost_for_good |= name in (end.loop.name, end.other.loop.name)
            if end.is_lost_for_good and isinstance(end, Pipe):
                self.forgotten_peers.add("{}:{}".format(*end.getpeername()))

    def cut(self, source: str, target: str, seconds: float) -> None:
        """Hold back what `source` sends to `target`. The connections between them may time out meanwhile."""
        random, now = self.scheduler.random, self.scheduler.now
        self._cut_until[source, target] = max(self._cut_until.get((source, target), 0), now + seconds)
        for end in self.ends:
            if (end.loop.name, end.other.loop.name) == (source, target) and random.random() < 0.6:
                self.scheduler.at(now + random.uniform(0, seconds), end.sever)

    def heal(self) -> None:
        """End all cuts. What they have held back is lost with its connections."""
        for source, target in self._cut_until:
            self.reset(source, target)
        self._cut_until.clear()

    def arrival(self, source: str, target: str) -> float:
        """Return the time at which a packet that is sent now arrives."""
        share = self.scheduler.random.random()
        delay_s = self.delay_s * (share * 30 if share > 0.99 and self.has_spikes else share)
        return max(self.scheduler.now, self._cut_until.get((source, target), 0)) + delay_s

    def reset(self, one: str, other: str) -> None:
        """Break the open connections between two processes."""
        for end in [end for end in self.ends if (end.loop.name, end.other.loop.name) == (one, other)]:
            end.sever()

    def sever_all(self, loop: Loop) -> None:
        """Break all connections of one process."""
        for end in [end for end in self.ends if end.loop is loop]:
            end.sever()

    def listen(self, address: str, server: Server | Listener) -> None:
        """Like `bind` and `start` of the server."""
        self._servers[address] = (running(), server)
        server._acceptors.append(SimpleNamespace(close=lambda: self._servers.pop(address, None)))

    def _server_at(self, address: str) -> tuple[Loop, Server] | None:
        found = self._servers.get(address)
        return None if found is None or found[0].is_dead else found

    async def _reach(self, address: str) -> None:
        """Wait until the host answers, and raise unless a server listens there."""
        source, target = running().name, self.names.get(address.rpartition(":")[0], "")
        while self.is_cut(source, target) or self.is_cut(target, source):  # noqa: ASYNC110 - as TCP tries again
            await asyncio.sleep(1)
        await asyncio.sleep(self.scheduler.random.random() * self.delay_s)
        if self._server_at(address) is None or address in self.firewalled:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    def _connect(self, near: End, far: End, address: str, accept: Callable[[Server], object]) -> None:
        near.other, far.other = far, near
        found = self._server_at(address)
        if found is None:
            near.sever()
        else:
            far.loop = found[0]
            near.transmit(lambda: accept(found[1]) if self._server_at(address) == found else near.sever())

    async def dial(self, address: str, timeout_s: float) -> Any:
        async with asyncio.timeout(timeout_s):
            await self._reach(address)
        return Connection(self, address)

    def open(self, address: str, path: str, headers: Any, window: float = float("inf"), request: Any = None) -> Call:
        """Start a call. The server's end is blocked while more than `window` of its messages are unread."""
        near, far = Call(self), Call(self)
        far.headers, far.window, far.request = {**dict(headers), ":path": path}, window, request
        context = contextvars.Context()
        context.run(served_call.set, far)
        self._connect(near, far, address, lambda server: context.run(server.serve, far))
        return near

    # The methods of an event loop. A real socket only stands for its address, and never connects.

    async def sock_connect(self, sock: socket.socket, address: tuple[str, int]) -> None:
        target = f"{address[0]}:{address[1]}"
        await self._reach(target := self.balancers[target]() if target in self.balancers else target)
        self._connecting[sock] = target

    async def create_connection(
        self, factory: Callable[[], Any], host: str = "", port: int = 0, *, sock: Any = None, **tls: Any
    ) -> tuple[Pipe, Any]:
        assert not tls.get("ssl"), "there is no TLS in virtual time"
        if sock is None:
            await self._reach(address := f"{host}:{port}")
        else:
            address = self._connecting.pop(sock)
            sock.close()
        near, far = Pipe(self), Pipe(self)
        self._connect(near, far, address, lambda server: server._on_accepted(far))
        return await self.connect_accepted_socket(factory, near)

    async def create_server(self, factory: Callable[[], Any], host: str, port: int, **_: Any) -> Listener:
        listener = Listener(self, factory)
        self.listen(f"{host}:{port}", listener)
        return listener

    async def connect_accepted_socket(self, factory: Callable[[], Any], pipe: Pipe) -> tuple[Pipe, Any]:
        pipe.set_protocol(protocol := factory())
        protocol.connection_made(pipe)
        pipe.resume_reading()
        return pipe, protocol


class Listener:
    """An asyncio server. To the network it looks like a `Server`."""

    sockets = ()

    def __init__(self, network: Network, factory: Callable[[], Any]) -> None:
        self._network, self._factory = network, factory
        self._acceptors: list[Any] = []

    def _on_accepted(self, pipe: Pipe) -> None:
        running().spawn(self._network.connect_accepted_socket(self._factory, pipe))

    async def start_serving(self) -> None:
        pass

    def close(self) -> None:
        self._acceptors[0].close()


class Connection:
    """What a node gets when it dials a peer."""

    def __init__(self, network: Network, address: str) -> None:
        self._network, self._address = network, address

    def open(self, path: str, metadata: Any) -> Call:
        self._call = self._network.open(self._address, path, metadata)
        return self._call

    def check_alive(self) -> None:
        """These connections have no pings; the network itself breaks them."""

    def abort(self, reason: str) -> None:
        self._call.cancel()


class End:
    """One end of a connection."""

    other: Any
    is_lost_for_good = False
    final_status: CallStatus | None = None

    def __init__(self, network: Network) -> None:
        self.loop = running()
        self._network = network
        self._arrives_at = 0.0
        self._unsent: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        network.ends[self] = None

    def transmit(self, on_arrival: Callable[..., object], *args: Any) -> None:
        """Send a packet, whose arrival calls `on_arrival(*args)` in the process of the other end."""
        if self.final_status is None and not self.loop.is_dead:
            self._unsent.append((on_arrival, args))
            if len(self._unsent) == 1:
                self._send(RETRANSMIT_S)

    def _send(self, timeout_s: float) -> None:
        """Send the queued packets.

        As in TCP, a lost packet holds up the later ones, and is resent after growing pauses.
        """
        network, other, scheduler = self._network, self.other, self._network.scheduler
        link = (self.loop.name, other.loop.name)
        is_lost = link in network.loss and scheduler.random.random() < network.loss[link]
        size_matters = network.packet_bytes_max or network.bytes_per_s
        while self._unsent and not self.is_lost_for_good:
            size = sum(len(each) for each in self._unsent[0][1] if isinstance(each, bytes)) if size_matters else 0
            if is_lost or link in network.dropped or size > network.packet_bytes_max.get(link, size):
                scheduler.at(scheduler.now + timeout_s, self._send, min(120, 2 * timeout_s))
                return
            self._arrives_at = max(self._arrives_at, network.arrival(*link)) + size / network.bytes_per_s.get(link, inf)
            scheduler.at(self._arrives_at, other.loop.post, other._arrive, *self._unsent.popleft())

    def _arrive(self, on_arrival: Callable[..., object], args: tuple[Any, ...]) -> None:
        if self.final_status is None:
            on_arrival(*args)

    def sever(self) -> None:
        """Break the connection. Each end notices in its own time, and gets nothing more after that."""
        scheduler = self._network.scheduler
        for end in (self, self.other):
            scheduler.at(scheduler.now + scheduler.random.random() ** 4 * 0.2, end.loop.post, end._end, LOST)
            self._network.ends.pop(end, None)

    def _end(self, status: CallStatus) -> None:
        raise NotImplementedError


class Pipe(End):
    """An asyncio transport, and the accepted socket before that."""

    KERNEL_BYTES = 1 << 17

    def __init__(self, network: Network) -> None:
        super().__init__(network)
        self._peer = ("127.0.0.1", next(network.scheduler.serials))
        self._protocol: Any = None
        self._inbox: deque[bytes | CallStatus] = deque()  # b"" is the end of the stream
        self._is_reading = self._is_writer_paused = False
        self._unread_bytes, self._high_water = 0, 1 << 16

    def write(self, data: bytes) -> None:
        if data and self.final_status is None:
            self._unread_bytes += len(data)
            step = SEGMENT_BYTES if self._network.bytes_per_s else len(data)
            for start in range(0, len(data), step):
                self.transmit(self.other._receive, bytes(data[start : start + step]))
            if not self._is_writer_paused and self.get_write_buffer_size() > self._high_water:
                self._is_writer_paused = True
                self._protocol.pause_writing()

    def _on_read(self, size: int) -> None:
        self._unread_bytes -= size
        if self._is_writer_paused and not self.get_write_buffer_size() and self.final_status is None:
            self._is_writer_paused = False
            self._protocol.resume_writing()

    def _receive(self, *items: bytes | CallStatus) -> None:
        self._inbox += items
        while self._inbox and self._is_reading and self.final_status is None:
            item = self._inbox.popleft()
            if isinstance(item, CallStatus):
                self._end(item)
            elif item:
                self.other.loop.post(self.other._on_read, len(item))
                self._protocol.data_received(item)
            elif not self._protocol.eof_received():
                self.close()

    def _end(self, status: CallStatus) -> None:
        if self._protocol is None and status is not OK:
            self._inbox.append(status)
        elif self.final_status is None:
            self.final_status = status
            self._network.ends.pop(self, None)
            if self._protocol is not None:
                error = None if status is OK else ConnectionResetError(errno.ECONNRESET, "Connection reset by peer")
                self.loop.call_soon(self._protocol.connection_lost, error)

    def write_eof(self) -> None:
        self.transmit(self.other._receive, b"")

    def close(self) -> None:
        self.transmit(self.other._receive, b"", LOST)
        self._end(OK)

    abort = close

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self.loop.call_soon(self._receive)

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def set_write_buffer_limits(self, high: int) -> None:
        self._high_water = high

    def get_write_buffer_size(self) -> int:
        return max(0, self._unread_bytes - self.KERNEL_BYTES)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._peer if name == "peername" else default

    def getpeername(self) -> tuple[str, int]:
        return self._peer

    def is_closing(self) -> bool:
        return self.final_status is not None

    def can_write_eof(self) -> bool:
        return True

    def setsockopt(self, *_: object) -> None:
        pass


class Call(End):
    """One end of a call, with the methods of `raftkv.rpc.call.Call` that the services use."""

    request: Any = None
    window = float("inf")
    peer_host = peer_address = "127.0.0.1:1"
    common_name = ""
    response_cost = 1
    received_data_bytes = unsent = 0
    on_end: Callable[[], object] | None = None

    def __init__(self, network: Network) -> None:
        super().__init__(network)
        self.headers: dict[str, str] = {}
        self._inbox: deque[Any] = deque()
        self._on_message: Callable[[Any], None] | None = None
        self._changed = asyncio.Event()
        self._unread = 0
        self._has_headers = self._has_sent_headers = False

    def _end(self, status: CallStatus) -> None:
        if self.final_status is None:
            self.final_status = status
            self._network.ends.pop(self, None)
            self._changed.set()
            if self.on_end is not None:
                self.on_end()

    def close(self, status: CallStatus) -> None:
        self.transmit(self.other._end, status)
        self.on_end = None
        self._end(status)

    def cancel(self) -> None:
        status = CallStatus(StatusCode.CANCELLED)
        self.transmit(self.other._end, status)
        self._end(status)

    def send(self, *messages: Any) -> None:
        self._unread += len(messages)
        self.transmit(self.other._receive, messages)

    def respond(self, message: Any) -> None:
        self.send(message)
        self.close(OK)

    def send_response_headers(self) -> None:
        if not self._has_sent_headers:
            self._has_sent_headers = True
            self.transmit(self.other._receive, ())

    def set_message_handler(self, handler: Callable[[Any], None]) -> None:
        self._on_message = handler

    def _receive(self, messages: tuple[Any, ...]) -> None:
        self._has_headers = True
        if self._on_message is None:
            self._inbox += messages
            self._changed.set()
        else:
            for message in messages:
                self._on_message(message)

    def _on_read(self) -> None:
        self._unread -= 1
        self._changed.set()

    async def _wait(self, condition: Callable[[], object]) -> None:
        while self.final_status is None and not condition():
            self._changed.clear()
            await self._changed.wait()

    async def read(self) -> Any:
        await self._wait(lambda: self._inbox)
        if self._inbox:
            if self.other.window != Call.window:
                self.transmit(self.other._on_read)
            return self._inbox.popleft()
        if self.final_status is OK:
            return None
        raise CallStatus(self.final_status.code, self.final_status.reason, self.final_status.trailers)

    read_only_request = read

    async def read_until_declined(self, try_handle: Callable[[bytes], bool]) -> Any:
        while (message := await self.read()) is not None and try_handle(message):
            pass
        return message

    async def wait_for_response_headers(self) -> None:
        await self._wait(lambda: self._has_headers)

    async def wait_end(self) -> CallStatus | None:
        await self._wait(lambda: False)
        return self.final_status

    async def drain(self) -> None:
        await self._wait(lambda: not self.blocked)

    @property
    def blocked(self) -> bool:
        return self._unread > self.window

    @property
    def room(self) -> ConnectionRoom:
        return ConnectionRoom()

    def flush(self) -> None:
        pass

    count_unsent = half_close = flush
