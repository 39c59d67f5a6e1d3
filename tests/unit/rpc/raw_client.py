"""Clients for the tests of `raftkv.rpc`, and the three methods that their servers offer.

`client_of` starts a real `Server` on a loopback port, and connects a `Client`, which speaks plain HTTP/2 through the h2
library and can send any frame. `connected` dials with raftkv's own `Connection` instead. The only fake is `Wire`, a
transport without a socket.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, Event

from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import dial
from raftkv.rpc.limits import NODE_TO_NODE_LIMITS, Limits
from raftkv.rpc.server import OverloadCheck, Server

SMALL = Limits(call_window_bytes=1 << 16, window_bytes=1 << 16, frame_bytes=1 << 14)
ECHO = "/test.Echo/Echo"
REFUSE = "/test.Echo/Refuse"
IDLE = "/test.Echo/Idle"


def head(path: str, *more: tuple[str, str]) -> list[tuple[str, str]]:
    """Return the request headers of a gRPC call to `path`, followed by `more`."""
    first = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "x")]
    return [*first, ("content-type", "application/grpc"), ("te", "trailers"), *more]


class Client:
    """An HTTP/2 client based on h2 that can also send arbitrary frames. `seen` collects all events from the server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.h2 = H2Connection(H2Configuration(header_encoding="utf-8"))
        self.h2.initiate_connection()
        self.reader = reader
        self.writer = writer
        self.seen: list[Event] = []

    async def send(self, raw: bytes = b"") -> None:
        """Send the frames that h2 has queued, followed by the bytes `raw`."""
        self.writer.write(self.h2.data_to_send() + raw)
        await self.writer.drain()

    async def until(self, done: Callable[[], object]) -> None:
        """Read and acknowledge data until `done` returns true. Fail if the connection closes or 10 s pass."""
        async with asyncio.timeout(10):
            while not done():
                data = await self.reader.read(1 << 16)
                assert data, "the connection was dropped"
                for event in self.h2.receive_data(data):
                    self.seen.append(event)
                    if isinstance(event, DataReceived):
                        self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                await self.send()

    def of(self, kind: type[Event]) -> list[Event]:
        """Return the events of this kind that have been read so far."""
        return [event for event in self.seen if isinstance(event, kind)]


async def echo(call: Call) -> None:
    """Send each message back, until the client ends its side of the call."""
    call.send_response_headers()
    while (message := await call.read()) is not None:
        call.send(message)
        await call.drain()


async def refuse(call: Call) -> None:
    """Fail the call without reading its messages."""
    call.send_response_headers()
    # The pause lets the client's data arrive, so that the call ends with unread data.
    await asyncio.sleep(0.01)
    raise CallStatus(grpc.StatusCode.PERMISSION_DENIED)


async def idle(call: Call) -> None:
    """Send the response headers, and then neither read nor answer until the call ends."""
    call.send_response_headers()
    await call.wait_end()


@asynccontextmanager
async def client_of(limits: Limits = SMALL, echo_check: OverloadCheck | None = None) -> AsyncIterator[Client]:
    """Start a server with the methods ECHO, REFUSE and IDLE, and yield a client that is connected to it.

    `echo_check` becomes the server's overload check for ECHO.
    """
    server = Server({ECHO: echo, REFUSE: refuse, IDLE: idle}, limits)
    if echo_check is not None:
        server.overload_checks[ECHO] = echo_check
    port = await server.bind("127.0.0.1:0")
    await server.start()
    client = Client(*await asyncio.open_connection("127.0.0.1", port))
    try:
        yield client
    finally:
        client.writer.close()
        await server.stop(0)


def message(size: int) -> bytes:
    """Return a gRPC message of `size` zero bytes, with its prefix of 5 bytes."""
    return size.to_bytes(5, "big") + bytes(size)


class Wire(asyncio.Transport):
    """A fake transport, which keeps in `written` what the connection writes, and is never full."""

    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()
        self.closed = False

    def write(self, data: Any) -> None:
        assert not self.closed, "written after the end"
        self.written += data

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def is_closing(self) -> bool:
        return self.closed

    def can_write_eof(self) -> bool:
        return True

    def close(self) -> None:
        self.closed = True

    abort = write_eof = close


@asynccontextmanager
async def connected(address: str, limits: Limits = NODE_TO_NODE_LIMITS) -> AsyncIterator[Connection]:
    """Yield raftkv's own client connection to `address`, and drop it afterwards."""
    connection = await dial(address, 5.0, limits)
    try:
        yield connection
    finally:
        connection.abort("the test has ended")
