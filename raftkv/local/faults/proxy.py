"""A TCP proxy that simulates an unreliable network. It does not interpret the traffic, so it also works with TLS.

This example cuts a client off from the first node:

    async with Proxy.in_front_of(cluster.endpoints) as proxies:
        client = AsyncClient([proxy.address for proxy in proxies])
        proxies[0].link.set(Conditions(is_cut=True))
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any, Self

from raftkv.common.host_port import join_host_port, split_host_port
from raftkv.common.randomness import RANDOM
from raftkv.local import ports

RETRANSMIT_S = 0.2
"""The simulated TCP retransmission timeout. It doubles each time the same packet is lost."""
# The interval for checking whether the target is listening again.
_POLL_S = 0.02
# This is the MTU of the loopback interface.
_PACKET_BYTES = 1 << 16
# The maximum number of packets in flight per connection and direction. Beyond this, the sender blocks.
_PACKETS_MAX = 1024


@dataclasses.dataclass(frozen=True, slots=True)
class Conditions:
    """Simulated network conditions, which apply to both directions of a connection."""

    is_cut: bool = False
    """If true, all traffic, including EOF, is held back and delivered once the link is restored."""
    delay_s: float = 0.0
    drop: float = 0.0
    """The probability that a packet is lost. Later packets wait until it has been retransmitted."""
    reset: float = 0.0
    """The probability that the connection breaks instead of delivering a packet."""


class ProxiedLink:
    """A simulated network path shared by several connections. Its conditions can change at any time."""

    def __init__(self) -> None:
        self.conditions = Conditions()
        self.connections = 0
        """How many connections have reached the target and are still open."""
        # Each change of the conditions sets this event and replaces it with a new one.
        self._changed = asyncio.Event()

    def set(self, conditions: Conditions) -> None:
        """Change the conditions. The change also affects packets that are already in flight."""
        if conditions != self.conditions:
            self.conditions = conditions
            previous_event, self._changed = self._changed, asyncio.Event()
            previous_event.set()

    async def wait_until_restored(self) -> None:
        """Wait until the link is not cut."""
        while self.conditions.is_cut:
            await self._changed.wait()

    async def wait_for_arrival(self, sent_at: float) -> None:
        """Wait until a packet sent at event-loop time `sent_at` should be delivered.

        Raise ConnectionResetError if the packet triggers a simulated connection reset.
        """
        now = asyncio.get_running_loop().time
        retransmit_s = RETRANSMIT_S
        while RANDOM.random() < self.conditions.drop:
            # The packet is lost, so wait for its retransmission.
            if await self._wait_for_change(sent_at + retransmit_s):
                # The conditions have changed, so decide again whether the packet is lost.
                continue
            sent_at = sent_at + retransmit_s
            retransmit_s = 2 * retransmit_s
        while (arrival_time := sent_at + self.conditions.delay_s) > now() and await self._wait_for_change(arrival_time):
            pass
        await self.wait_until_restored()
        if RANDOM.random() < self.conditions.reset:
            raise ConnectionResetError

    async def _wait_for_change(self, deadline: float) -> bool:
        """Wait until the conditions change or `deadline` passes. Return False on timeout."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                return await self._changed.wait()
        return False


class Proxy:
    """Listens on `host:port` and forwards each connection to the address `target`.

    While the target refuses connections, the proxy refuses them too. This matters because nodes and clients conclude
    from "connection refused" that a process has died.

    A cut link is different. In a real partition, a refusal would never reach the client. So while the link is cut,
    the proxy accepts connections but sends nothing.
    """

    def __init__(self, target: str, port: int, host: str = "127.0.0.1") -> None:
        target_host, target_port = split_host_port(target)
        self._target = (target_host, int(target_port))
        self._host = host
        self.port = port
        self.address = join_host_port(host, port)
        self.link = ProxiedLink()
        """The link that new connections use."""
        # The server is None while the proxy refuses connections.
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @classmethod
    @contextlib.asynccontextmanager
    async def in_front_of(cls, targets: Sequence[str], host: str = "127.0.0.1") -> AsyncIterator[list[Self]]:
        """Run a proxy in front of each target, on free ports, and yield the proxies."""
        async with contextlib.AsyncExitStack() as stack:
            reservation = ports.reserve_free(len(targets), host)
            stack.callback(reservation.release)
            proxies = [cls(target, port, host) for target, port in zip(targets, reservation.ports, strict=True)]
            for proxy in proxies:
                await stack.enter_async_context(proxy)
            yield proxies

    async def __aenter__(self) -> Self:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        self.refuse()
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
        # Call `refuse` again, in case `_resume_listening` has reopened the port in the meantime.
        self.refuse()
        # `refuse` closes the port only in the next iteration of the event loop, so wait for that iteration.
        await asyncio.sleep(0)

    async def link_of(self, port: int) -> ProxiedLink:
        """Return the link for a new connection from source port `port`. Override this to use per-client links."""
        return self.link

    async def listen(self) -> None:
        """Accept new connections."""
        self._server = await asyncio.start_server(self._accept, self._host, self.port, start_serving=False)
        await self._server.start_serving()

    def refuse(self) -> None:
        """Refuse new connections. Existing connections stay open."""
        if self._server is not None:
            # Stop accepting now, but close the server only in the next iteration of the event loop. Otherwise asyncio
            # would leak a connection that it has just accepted.
            loop = asyncio.get_running_loop()
            for listening in self._server.sockets:
                loop.remove_reader(listening.fileno())
            loop.call_soon(self._server.close)
            self._server = None

    async def _resume_listening(self) -> None:
        """Wait until the target accepts connections or the link is cut, then start listening again."""
        while not self.link.conditions.is_cut:
            await asyncio.sleep(_POLL_S)
            with contextlib.suppress(OSError):
                _, writer = await asyncio.open_connection(*self._target)
                writer.close()
                break
        await self.listen()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:
            # The proxy has stopped listening. Drop the connection, because a task that started now could outlive the
            # proxy.
            writer.transport.abort()
        else:
            self._spawn(self._serve(reader, writer)).add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        client_address = writer.get_extra_info("peername")
        if client_address is None:
            # The client has already disconnected.
            return
        link = await self.link_of(client_address[1])
        requests = _PacketQueue(link)
        responses = _PacketQueue(link)
        try:
            async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
                read_task = tasks.create_task(requests.read(reader))
                if link.conditions.is_cut:
                    link_restored = tasks.create_task(link.wait_until_restored())
                    await asyncio.wait([read_task, link_restored], return_when=asyncio.FIRST_COMPLETED)
                    if read_task.done():
                        # The client gave up while the link was cut, so do not contact the target.
                        raise ConnectionAbortedError
                target_reader, target_writer = await asyncio.open_connection(*self._target)
                stack.callback(target_writer.transport.abort)
                link.connections += 1
                try:
                    tasks.create_task(responses.read(target_reader))
                    tasks.create_task(responses.deliver(writer))
                    await requests.deliver(target_writer)
                finally:
                    link.connections -= 1
        except* ConnectionRefusedError:
            if self._server is not None:
                self.refuse()
                self._spawn(self._resume_listening())
        except* OSError:
            # One side has closed the connection, or the simulated link has reset it.
            pass


class _PacketQueue:
    """The packets in flight in one direction of a connection."""

    def __init__(self, link: ProxiedLink) -> None:
        self._link = link
        # Items are (send time, data). Empty data marks EOF.
        self._queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_PACKETS_MAX)

    async def read(self, reader: asyncio.StreamReader) -> None:
        now = asyncio.get_running_loop().time
        with contextlib.suppress(OSError):
            while data := await reader.read(_PACKET_BYTES):
                await self._queue.put((now(), data))
        await self._queue.put((now(), b""))

    async def deliver(self, writer: asyncio.StreamWriter) -> None:
        """Forward queued packets to `writer`. Raise OSError once the connection is closed or reset."""
        while True:
            sent_at, data = await self._queue.get()
            await self._link.wait_for_arrival(sent_at)
            if not data:
                writer.close()
                await writer.wait_closed()
                # This exception also ends the forwarding in the opposite direction.
                raise ConnectionAbortedError
            # Ignore write errors. The receiver may have disconnected while packets that it sent are still queued in the
            # opposite direction. An error here would drop them. The connection closes when that queue reaches its EOF.
            if not writer.is_closing():
                writer.write(data)
                with contextlib.suppress(OSError):
                    await writer.drain()
