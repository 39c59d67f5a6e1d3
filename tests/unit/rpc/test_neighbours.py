"""What other gRPC stacks send: each error ends as little as possible, and calls do not wait for each other.

`client_of` starts a real server on loopback, by default with the limits `SMALL`: windows of 64 KiB and frames of 16
KiB. It connects a plain h2 client, whose `send` can add any frame. `client.until` reads until a condition holds, and
fails after 10 s or when the connection closes. `client.of` returns the events of one kind. The method ECHO sends each
message back, and IDLE sends only its response headers. `message(n)` is a gRPC message of n zero bytes.

`scripted` reverses the roles, and tests raftkv's client connection. A client's calls have the stream ids 1, 3, 5 and so
on. The trailer (EXECUTED_TRAILER, "no") tells the caller that a failed call is safe to retry.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import grpc
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    RequestReceived,
    ResponseReceived,
    StreamReset,
    TrailersReceived,
)
from h2.settings import SettingCodes
from hyperframe.frame import DataFrame, GoAwayFrame, HeadersFrame, RstStreamFrame, WindowUpdateFrame

from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import dial
from raftkv.rpc.limits import NODE_TO_NODE_LIMITS, Limits
from raftkv.rpc.server import Server
from raftkv.rpc.trailers import EXECUTED_TRAILER
from tests.support.waiting import eventually
from tests.unit.rpc.raw_client import ECHO, IDLE, SMALL, Client, client_of, head, message


async def echoes(client: Client) -> None:
    """Check that the connection still serves calls."""
    number = client.h2.get_next_available_stream_id()
    client.h2.send_headers(number, head(ECHO))
    client.h2.send_data(number, message(3), end_stream=True)
    await client.send()
    await client.until(lambda: number in {each.stream_id for each in client.of(TrailersReceived)})  # type: ignore[attr-defined]


# --- GOAWAY -----------------------------------------------------------------------------------------------------------


async def test_a_client_that_says_goaway_keeps_its_calls() -> None:
    """A call is still answered after the client's GOAWAY. Node.js sends one when it closes, and awaits its calls."""
    async with client_of() as client:
        number = client.h2.get_next_available_stream_id()
        client.h2.send_headers(number, head(ECHO))
        await client.send(GoAwayFrame(0, last_stream_id=0, error_code=0).serialize())
        client.h2.send_data(number, message(7), end_stream=True)
        await client.send()
        await client.until(lambda: client.of(TrailersReceived))
        assert b"".join(event.data for event in client.of(DataReceived)) == message(7)  # type: ignore[attr-defined]


class ScriptedServer:
    """A plain h2 server, which sends only what the test tells it to."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.h2 = H2Connection(H2Configuration(client_side=False, header_encoding="utf-8"))
        self.h2.initiate_connection()
        self.reader = reader
        self.writer = writer

    async def begun(self, count: int) -> None:
        """Read until this many calls have begun."""
        while count:
            events = self.h2.receive_data(await self.reader.read(1 << 16))
            count -= sum(isinstance(event, RequestReceived) for event in events)

    def send(self, frame: bytes = b"") -> None:
        self.writer.write(self.h2.data_to_send() + frame)

    def answer(self, number: int, *headers: tuple[str, str], end_stream: bool = True) -> None:
        self.h2.send_headers(number, headers, end_stream=end_stream)
        self.send()


@asynccontextmanager
async def scripted() -> AsyncIterator[tuple[Connection, ScriptedServer]]:
    """Yield raftkv's client connection, and the scripted server to which it is connected."""
    accepted: asyncio.Queue[ScriptedServer] = asyncio.Queue()
    server = await asyncio.start_server(lambda *streams: accepted.put_nowait(ScriptedServer(*streams)), "127.0.0.1", 0)
    connection = await dial(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", 5.0)
    peer = await accepted.get()
    peer.send()
    try:
        async with asyncio.timeout(20):
            yield connection, peer
    finally:
        connection.abort("the test has ended")
        peer.writer.close()
        server.close()


OK_HEADERS = ((":status", "200"), ("content-type", "application/grpc"), ("grpc-status", "0"))


async def test_after_a_goaway_of_the_server_only_calls_that_it_has_not_begun_end() -> None:
    """The GOAWAY names stream 1 as the last. That call finishes, but stream 3 and new calls fail as not executed."""
    async with scripted() as (connection, server):
        first = connection.open("/a", ())
        second = connection.open("/b", ())
        await server.begun(2)
        server.send(GoAwayFrame(0, last_stream_id=1, error_code=0, additional_data=b"bye").serialize())
        ended = await second.wait_end()
        assert ended.code == grpc.StatusCode.UNAVAILABLE
        assert ended.reason == "the peer is closing the connection: bye"
        assert (EXECUTED_TRAILER, "no") in ended.trailers
        assert connection.closed_to_new_calls.is_set()
        late = connection.open("/c", ())
        assert late.final_status is ended
        assert first.final_status is None
        server.answer(1, *OK_HEADERS)
        assert (await first.wait_end()).code is grpc.StatusCode.OK
        # The client closes the connection after its last call, which ends this loop.
        while await server.reader.read(1 << 16):
            pass


async def test_a_refused_stream_does_not_prove_that_the_call_was_not_executed() -> None:
    """HAProxy refuses a stream when it loses the server, even if it has passed the request on."""
    async with scripted() as (connection, server):
        call = connection.open("/a", ())
        await server.begun(1)
        server.h2.reset_stream(1, ErrorCodes.REFUSED_STREAM)
        server.send()
        ended = await call.wait_end()
        assert ended.code == grpc.StatusCode.UNAVAILABLE
        assert not ended.trailers


async def test_more_calls_than_the_server_accepts_are_not_begun() -> None:
    """The server allows one call at a time, so a second fails in the client as not executed."""
    async with scripted() as (connection, server):
        server.h2.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 1})
        server.send()
        first = connection.open("/a", ())
        await eventually(lambda: not connection.has_free_stream)
        ended = await connection.open("/b", ()).wait_end()
        assert ended.code == grpc.StatusCode.UNAVAILABLE
        assert ended.trailers == ((EXECUTED_TRAILER, "no"),)
        await server.begun(1)
        server.answer(1, *OK_HEADERS)
        assert (await first.wait_end()).code is grpc.StatusCode.OK
        assert connection.has_free_stream


@pytest.mark.slow
@pytest.mark.parametrize(
    ("headers", "code"),
    [
        (((":status", "503"),), grpc.StatusCode.UNAVAILABLE),
        (((":status", "404"), ("content-type", "text/html")), grpc.StatusCode.UNIMPLEMENTED),
        (((":status", "200"), ("content-type", "text/html")), grpc.StatusCode.UNKNOWN),
        # This response is gRPC, but ends without a status.
        (((":status", "200"), ("content-type", "application/grpc")), grpc.StatusCode.INTERNAL),
        # These headers exceed the limit of 64 KiB.
        (((":status", "200"), ("x", "y" * 70_000)), grpc.StatusCode.RESOURCE_EXHAUSTED),
    ],
)
async def test_an_answer_without_a_status_ends_its_call(headers: Any, code: grpc.StatusCode) -> None:
    """A response without grpc-status, such as a proxy's, fails its call with a fitting code, and no other call."""
    async with scripted() as (connection, server):
        calls = connection.open("/a", ()), connection.open("/b", ())
        await server.begun(2)
        server.answer(1, *headers)
        assert (await calls[0].wait_end()).code is code
        server.answer(3, *OK_HEADERS)
        assert (await calls[1].wait_end()).code is grpc.StatusCode.OK


# --- errors in one call -----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extra", "status"), [((b"who", b"\xff\xfe"), "0"), ((b"long", b"x" * 70_000), "8"), ((b"x" * 70_000, b""), "8")]
)
async def test_headers_that_cannot_be_used_end_only_their_call(extra: tuple[bytes, bytes], status: str) -> None:
    """A value that is not UTF-8 is tolerated (status 0), and headers above 64 KiB get RESOURCE_EXHAUSTED (status 8).

    In both cases, the other calls on the connection go on.
    """
    async with client_of(replace(SMALL, frame_bytes=1 << 17)) as client:
        other = client.h2.get_next_available_stream_id()
        client.h2.send_headers(other, head(ECHO))
        number = client.h2.get_next_available_stream_id()
        raw = [(name.encode(), value.encode()) for name, value in head(ECHO, ("seen", "before"))]
        client.h2.send_headers(number, [*raw, extra, (b"after", b"it")])
        client.h2.send_data(number, message(1), end_stream=True)
        await client.send()

        def answer() -> dict[str, str]:
            events = [*client.of(ResponseReceived), *client.of(TrailersReceived)]
            return {k: v for each in events if each.stream_id == number for k, v in each.headers}  # type: ignore[attr-defined]

        await client.until(lambda: "grpc-status" in answer())
        assert answer()["grpc-status"] == status
        # This block refers to entries that the odd block has added to the HPACK table, so the server must have decoded
        # it all.
        again = head(ECHO, ("seen", "before"), ("after", "it"))
        client.h2.send_headers(client.h2.get_next_available_stream_id(), again)
        client.h2.send_data(other, message(2), end_stream=True)
        await client.send()
        await client.until(lambda: other in {each.stream_id for each in client.of(TrailersReceived)})  # type: ignore[attr-defined]
        assert not client.of(StreamReset)


@pytest.mark.parametrize("is_last", [True, False])
async def test_trailers_of_a_request_end_it_or_are_an_error_of_this_call(is_last: bool) -> None:
    """The server ignores the content of a request's trailers. Without END_STREAM, they reset only their own call."""
    async with client_of() as client:
        number = client.h2.get_next_available_stream_id()
        client.h2.send_headers(number, head(ECHO))
        client.h2.send_data(number, message(5))
        block = client.h2.encoder.encode([("grpc-status", "3"), ("x", "y")])
        flags = ["END_HEADERS", "END_STREAM"] if is_last else ["END_HEADERS"]
        await client.send(HeadersFrame(number, block, flags=flags).serialize())
        if is_last:
            await client.until(lambda: client.of(TrailersReceived))
            (trailers,) = client.of(TrailersReceived)
            assert dict(trailers.headers)["grpc-status"] == "0"  # type: ignore[attr-defined]
        else:
            await client.until(lambda: client.of(StreamReset))
            (reset,) = client.of(StreamReset)
            assert reset.error_code is ErrorCodes.PROTOCOL_ERROR  # type: ignore[attr-defined]
        await echoes(client)


async def test_more_calls_than_allowed_are_refused_one_by_one() -> None:
    """With a limit of two calls, only the third, on stream 5, is refused."""
    async with client_of(replace(SMALL, calls_max=2)) as client:
        # The client sends all three before it has read the limit.
        for _ in range(3):
            client.h2.send_headers(client.h2.get_next_available_stream_id(), head(IDLE))
        await client.send()
        await client.until(lambda: client.of(StreamReset) and len(client.of(ResponseReceived)) == 2)
        (reset,) = client.of(StreamReset)
        assert (reset.stream_id, reset.error_code) == (5, ErrorCodes.REFUSED_STREAM)  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("frame", "code"),
    [
        # Stream 99 was never opened.
        (RstStreamFrame(99, error_code=8), ErrorCodes.PROTOCOL_ERROR),
        (DataFrame(99, b"x"), ErrorCodes.PROTOCOL_ERROR),
        # The window would exceed 2^31 - 1.
        (WindowUpdateFrame(0, window_increment=(1 << 31) - 1), ErrorCodes.FLOW_CONTROL_ERROR),
        # The header block is not valid HPACK.
        (HeadersFrame(99, b"\xff\xff\xff\xff\xff", flags=["END_HEADERS"]), ErrorCodes.COMPRESSION_ERROR),
        # The frame is twice as long as allowed.
        (DataFrame(1, bytes(1 << 15)), ErrorCodes.FRAME_SIZE_ERROR),
    ],
)
async def test_an_error_of_the_connection_is_told_before_it_is_closed(frame: Any, code: ErrorCodes) -> None:
    """The server sends a GOAWAY with the error code and the last accepted stream, and then closes the socket."""
    async with client_of() as client:
        client.h2.send_headers(client.h2.get_next_available_stream_id(), head(IDLE))
        await client.send()
        await client.until(lambda: client.of(ResponseReceived))
        await client.send(frame.serialize())
        await client.until(lambda: client.of(ConnectionTerminated))
        (goaway,) = client.of(ConnectionTerminated)
        assert goaway.error_code is code  # type: ignore[attr-defined]
        assert goaway.last_stream_id == 1  # type: ignore[attr-defined]
        assert not await client.reader.read(1 << 16)


# --- many and large calls ---------------------------------------------------------------------------------------------


async def _work(open_calls: int) -> int:
    """Return the number of profiler events (function calls and returns) during one call beside `open_calls` others."""
    async with client_of(replace(SMALL, calls_max=10_000)) as client:
        client.h2.remote_settings.acknowledge()
        for _ in range(open_calls):
            client.h2.send_headers(client.h2.get_next_available_stream_id(), head(IDLE))
            # Keep the test's own h2 client from counting its open streams for each new call, which the profiler would
            # see.
            client.h2._open_streams = lambda remainder: 0  # type: ignore[method-assign]
        await client.send()
        await client.until(lambda: len(client.of(ResponseReceived)) == open_calls)
        for _ in range(3):
            await echoes(client)
        client.h2.increment_flow_control_window(1000)
        count = 0

        def note(*_: object) -> None:
            nonlocal count
            count += 1

        client.seen.clear()
        sys.setprofile(note)
        try:
            await echoes(client)
        finally:
            sys.setprofile(None)
        return count


async def test_a_call_costs_the_same_however_many_others_are_open() -> None:
    assert await _work(1000) < 1.5 * await _work(1)


async def test_a_small_answer_does_not_wait_for_a_large_one() -> None:
    """A small answer overtakes a 40 MiB answer that has filled the socket: under a quarter of that arrives first."""
    large = 40 << 20

    async def answer(call: Call) -> None:
        call.send_response_headers()
        while (request := await call.read()) is not None:
            call.send(bytes(large) if request == b"large" else request)

    limits = Limits(calls_max=10, batches_writes=True, stops_reading_when_blocked=True)
    server = Server({ECHO: answer}, limits)
    port = await server.bind("127.0.0.1:0")
    await server.start()
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
    sock.setblocking(False)
    await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", port))
    client = Client(*await asyncio.open_connection(sock=sock, limit=1 << 14))
    # With huge windows, only the socket holds the large answer back.
    client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1 << 30})
    client.h2.increment_flow_control_window(1 << 30)
    try:
        for _ in range(2):
            client.h2.send_headers(client.h2.get_next_available_stream_id(), head(ECHO))
        client.h2.send_data(1, (5).to_bytes(5, "big") + b"large")
        await client.send()
        await eventually(lambda: any(each.is_paused for each in server._connections))
        client.h2.send_data(3, message(1))
        await client.send()
        await client.until(lambda: 3 in {each.stream_id for each in client.of(DataReceived)})  # type: ignore[attr-defined]
        before = sum(len(each.data) for each in client.of(DataReceived))  # type: ignore[attr-defined]
        assert before < large // 4
    finally:
        client.writer.close()
        await server.stop(0)


async def test_a_status_follows_the_messages_before_it() -> None:
    """A handler fails while its messages still wait for flow control. The client gets them all, and then the status."""
    size = 3 * NODE_TO_NODE_LIMITS.call_window_bytes // 2
    done = asyncio.Event()

    async def fail(call: Call) -> None:
        call.send_response_headers()
        call.send(bytes(size), b"last")
        done.set()
        raise CallStatus(grpc.StatusCode.ABORTED, "enough")

    server = Server({ECHO: fail})
    port = await server.bind("127.0.0.1:0")
    await server.start()
    connection = await dial(f"127.0.0.1:{port}", 5.0)
    try:
        call = connection.open(ECHO, ())
        await done.wait()
        assert await call.read() == bytes(size)
        assert await call.read() == b"last"
        ended = await call.wait_end()
        assert ended.code == grpc.StatusCode.ABORTED
        assert ended.reason == "enough"
    finally:
        connection.abort("the test has ended")
        await server.stop(0)
