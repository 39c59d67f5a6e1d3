"""A TCP proxy that behaves like a bad network. It copies bytes without reading them, so TLS passes.

async with Proxy.before(cluster.endpoints) as proxies:
    client = AsyncClient([proxy.address for proxy in proxies])
    proxies[0].link.set(Conditions(is_cut=True))
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any, Self

from raftkv.local import ports
from raftkv.local.layout import address

RETRANSMIT_S = 0.2
"""TCP sends a lost packet again after this time, and after twice the time if it is lost again."""
_POLL_S = 0.02  # between two looks whether the target listens again
_PACKET_BYTES = 1 << 16  # as on loopback
_PACKETS_MAX = 1024  # under way in one direction of a connection; then the sender has to wait


@dataclasses.dataclass(frozen=True, slots=True)
class Conditions:
    """What a network does to the packets of a connection, in both directions."""

    is_cut: bool = False
    """Nothing passes, not even the end of a connection. What was sent arrives when the cut ends."""
    delay_s: float = 0.0
    drop: float = 0.0
    """The probability that a packet is lost. Later packets wait until it has been sent again."""
    reset: float = 0.0
    """The probability that the connection breaks instead of delivering a packet."""


class Link:
    """The way that some connections take. Its conditions may change while they are open."""

    def __init__(self) -> None:
        self.conditions = Conditions()
        self.connections = 0
        """How many connections have reached the target and are still open."""
        self._changed = asyncio.Event()

    def set(self, conditions: Conditions) -> None:
        """Change the conditions, also for the packets that are under way."""
        if conditions != self.conditions:
            self.conditions = conditions
            changed, self._changed = self._changed, asyncio.Event()
            changed.set()

    async def wait_open(self) -> None:
        """Return when the link is not cut."""
        while self.conditions.is_cut:
            await self._changed.wait()

    async def carry(self, sent_at: float) -> None:
        """Return when a packet arrives that was sent at this time of the event loop. Raises ConnectionResetError."""
        now = asyncio.get_running_loop().time
        retransmit_s = RETRANSMIT_S
        while random.random() < self.conditions.drop:
            if await self._changes_until(sent_at + retransmit_s):
                continue
            sent_at, retransmit_s = sent_at + retransmit_s, 2 * retransmit_s
        while (due := sent_at + self.conditions.delay_s) > now() and await self._changes_until(due):
            pass
        await self.wait_open()
        if random.random() < self.conditions.reset:
            raise ConnectionResetError

    async def _changes_until(self, deadline: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                return await self._changed.wait()
        return False


class Proxy:
    """Forwards the connections to `host:port` to the address `target`.

    While the target refuses connections, the proxy does too: nodes and the SDK take that as proof that a process is
    gone, and do not wait for a timeout. Through a cut, no such proof passes.
    """

    def __init__(self, target: str, port: int, host: str = "127.0.0.1") -> None:
        target_host, _, target_port = target.rpartition(":")
        self._target = (target_host.strip("[]"), int(target_port))
        self._host, self.port = host, port
        self.address = address(host, port)
        self.link = Link()
        """The link of new connections."""
        self._server: asyncio.Server | None = None  # None while connections are refused
        self._tasks: set[asyncio.Task[None]] = set()

    @classmethod
    @contextlib.asynccontextmanager
    async def before(cls, targets: Sequence[str], host: str = "127.0.0.1") -> AsyncIterator[list[Self]]:
        """Run one proxy for each target, on free ports."""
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
        await asyncio.sleep(0)  # the loop hands over the connections that it has accepted already
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
        self.refuse()

    async def link_of(self, port: int) -> Link:
        """The link of a new connection from this port. A subclass may tell callers apart."""
        return self.link

    async def listen(self) -> None:
        """Accept new connections."""
        self._server = await asyncio.start_server(self._accept, self._host, self.port, start_serving=False)
        await self._server.start_serving()

    def refuse(self) -> None:
        """Refuse new connections. Open ones go on."""
        if self._server is not None:
            self._server.close()
            self._server = None

    async def _listen_again(self) -> None:
        while not self.link.conditions.is_cut:
            await asyncio.sleep(_POLL_S)
            with contextlib.suppress(OSError):
                _, writer = await asyncio.open_connection(*self._target)
                writer.close()
                break
        await self.listen()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._spawn(self._serve(reader, writer)).add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        caller = writer.get_extra_info("peername")
        if caller is None:
            return  # it has gone already
        link = await self.link_of(caller[1])
        requests, answers = _Packets(link), _Packets(link)
        try:
            async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
                reading = tasks.create_task(requests.read(reader))
                if link.conditions.is_cut:
                    opening = tasks.create_task(link.wait_open())
                    await asyncio.wait([reading, opening], return_when=asyncio.FIRST_COMPLETED)
                    if reading.done():
                        raise ConnectionAbortedError  # the target never learns of an attempt that was given up
                target_reader, target_writer = await asyncio.open_connection(*self._target)
                stack.callback(target_writer.transport.abort)
                link.connections += 1
                try:
                    tasks.create_task(answers.read(target_reader))
                    tasks.create_task(answers.deliver(writer))
                    await requests.deliver(target_writer)
                finally:
                    link.connections -= 1
        except* ConnectionRefusedError:
            if self._server is not None:
                self.refuse()
                self._spawn(self._listen_again())
        except* OSError:
            pass  # one side, or the link, has ended the connection


class _Packets:
    """The bytes that are under way in one direction of a connection."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_PACKETS_MAX)  # b"" is the end

    async def read(self, reader: asyncio.StreamReader) -> None:
        now = asyncio.get_running_loop().time
        with contextlib.suppress(OSError):
            while data := await reader.read(_PACKET_BYTES):
                await self._queue.put((now(), data))
        await self._queue.put((now(), b""))

    async def deliver(self, writer: asyncio.StreamWriter) -> None:
        """Raises OSError when the connection has ended."""
        while True:
            sent_at, data = await self._queue.get()
            await self._link.carry(sent_at)
            if not data:
                writer.close()
                await writer.wait_closed()
                raise ConnectionAbortedError
            # If the receiver has gone, its last packets are still under way. Their end closes the connection.
            if not writer.is_closing():
                writer.write(data)
                with contextlib.suppress(OSError):
                    await writer.drain()
