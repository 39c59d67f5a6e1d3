"""The SDK's own gRPC `Channel`, mostly against a real server of grpc.aio: its states, its calls, and their errors.

`Channel` has the interface of grpc.aio's channel. It uses one HTTP/2 connection at a time, `_connection`, and redials
when that one ends. `eventually` polls a condition, and fails the test after a minute.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import grpc.aio
import pytest

from raftkv.rpc import dialing, redialing
from raftkv.rpc.channel import CONNECTING, READY, SHUTDOWN, TRANSIENT_FAILURE, Channel, ChannelState
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import dial
from raftkv.rpc.http2 import CLEANUP_THRESHOLD_MIN
from raftkv.rpc.limits import Limits
from tests.support.loopback import SECOND_FAMILY, SECOND_IP
from tests.support.ports import own_port
from tests.support.waiting import eventually

LIMITS = Limits(message_bytes_max=1 << 30)


class GrpcServer:
    """A server of grpc.aio on loopback, with three methods.

    Echo returns its request. It first waits for `release` if that is b"hold", and fails if it is b"fail". `running`
    counts its calls in progress, and `metadata` is that of its latest call. Count streams as many numbers as the
    request says. Chat echoes a stream of messages, and fails at b"fail".
    """

    def __init__(self) -> None:
        self.port = 0
        self.options: list[tuple[str, int]] = []
        self.release = asyncio.Event()
        self.running = 0
        self.most_running = 0
        self.metadata: dict[str, str] = {}
        self.server: grpc.aio.Server | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def start(self) -> None:
        self.server = grpc.aio.server(options=[("grpc.so_reuseport", 0), *self.options])
        handlers = {
            "Echo": grpc.unary_unary_rpc_method_handler(self._echo),
            "Count": grpc.unary_stream_rpc_method_handler(self._count),
            "Chat": grpc.stream_stream_rpc_method_handler(self._chat),
        }
        self.server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("T", handlers),))
        self.port = self.server.add_insecure_port(f"127.0.0.1:{self.port or own_port()}")
        await self.server.start()

    async def stop(self) -> None:
        if self.server is not None:
            await self.server.stop(None)
            self.server = None

    async def _echo(self, request: bytes, context: Any) -> bytes:
        self.metadata = dict(context.invocation_metadata())
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        try:
            if request == b"hold":
                await self.release.wait()
            if request == b"fail":
                await context.abort(grpc.StatusCode.NOT_FOUND, "no such thing: 100 % gone", (("why", "because"),))
            return request
        finally:
            self.running -= 1

    async def _count(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        for number in range(int(request)):
            yield b"%d" % number

    async def _chat(self, requests: Any, context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            if request == b"fail":
                await context.abort(grpc.StatusCode.ABORTED, "enough")
            yield request


@pytest.fixture
async def peer() -> AsyncIterator[GrpcServer]:
    found = GrpcServer()
    await found.start()
    yield found
    # grpcio 1.78 can crash if its server stops while a connection is closing.
    await asyncio.sleep(0.05)
    await found.stop()


@pytest.fixture
async def open_channel() -> AsyncIterator[Callable[[str], Channel]]:
    """A function that opens a channel to an address. The channels are closed after the test."""
    channels: list[Channel] = []

    def make(address: str) -> Channel:
        channels.append(Channel(address, LIMITS))
        return channels[-1]

    yield make
    for each in channels:
        await each.close()


def echo(channel: Channel) -> Callable[..., Awaitable[bytes]]:
    return channel.unary_unary("/T/Echo", bytes, bytes)


async def reach(channel: Channel, *states: ChannelState) -> None:
    """Make the channel connect, and wait until it is in one of `states`."""
    async with asyncio.timeout(20):
        while (state := channel.get_state(try_to_connect=True)) not in states:
            await channel.wait_for_state_change(state)


async def wait_for(call: Awaitable[bytes]) -> bytes:
    """Await a call. Wrapped in this coroutine, the call can run as a task."""
    return await call


async def test_calls_wait_for_the_connection_and_carry_metadata(peer: GrpcServer, open_channel: Any) -> None:
    channel = open_channel(peer.address)
    assert await echo(channel)(b"a", timeout=20, metadata=(("name", "value"),)) == b"a"
    assert channel.get_state() is READY
    assert peer.metadata["name"] == "value"
    # These messages span many frames, which the three calls interleave.
    big = bytes(3 << 20)
    assert await asyncio.gather(*(echo(channel)(big) for _ in range(3))) == [big] * 3


async def test_a_failed_call_tells_code_text_and_trailers(peer: GrpcServer, open_channel: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await echo(open_channel(peer.address))(b"fail")
    assert failed.value.code() is grpc.StatusCode.NOT_FOUND
    assert failed.value.details() == "no such thing: 100 % gone"
    assert ("why", "because") in tuple(failed.value.trailing_metadata())


async def test_a_deadline_ends_the_call_here_and_there(peer: GrpcServer, open_channel: Any) -> None:
    """A call that times out fails in the client, and its handler ends in the server."""
    channel = open_channel(peer.address)
    await echo(channel)(b"a")
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await echo(channel)(b"hold", timeout=0.2)
    assert failed.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    await eventually(lambda: not peer.running)


async def test_a_missing_or_undecodable_response_fails_only_its_call(peer: GrpcServer, open_channel: Any) -> None:
    channel = open_channel(peer.address)
    # Count sends no message for b"0".
    with pytest.raises(grpc.aio.AioRpcError, match="the server sent no response"):
        await channel.unary_unary("/T/Count", bytes, bytes)(b"0")
    # The deserializer `int` cannot parse the echoed b"a".
    with pytest.raises(grpc.aio.AioRpcError, match="cannot decode the response"):
        await channel.unary_unary("/T/Echo", bytes, int)(b"a")
    assert await echo(channel)(b"a") == b"a"


async def test_calls_that_expire_while_the_channel_connects_are_never_sent(peer: GrpcServer) -> None:
    may_dial = asyncio.Event()
    channel = Channel(peer.address, LIMITS, before_dial=may_dial.wait)
    try:
        stream = channel.unary_stream("/T/Echo", bytes, bytes)(b"hold", timeout=0.01)
        for call in (echo(channel)(b"hold", timeout=0.01), stream.read()):
            with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE_EXCEEDED"):
                await call
        may_dial.set()
        assert await echo(channel)(b"a") == b"a"
        # The successful call has the first stream id, so neither expired call has opened a stream.
        assert channel._connection._h2.highest_outbound_stream_id == 1
    finally:
        await channel.close()


async def test_a_cancelled_call_ends_at_the_server(peer: GrpcServer, open_channel: Any) -> None:
    """Cancelling either the call or the task that awaits it ends the server's handler."""
    channel = open_channel(peer.address)
    by_task = asyncio.ensure_future(wait_for(echo(channel)(b"hold")))
    by_call = channel.unary_unary("/T/Echo", bytes, bytes)(b"hold")
    await eventually(lambda: peer.running == 2)
    by_task.cancel()
    by_call.cancel()
    for each in (by_task, by_call):
        with pytest.raises(asyncio.CancelledError):
            await each
    await eventually(lambda: not peer.running)


async def test_streams(peer: GrpcServer, open_channel: Any) -> None:
    """Streaming calls deliver their messages in order, and end with EOF, an error or a cancellation."""
    channel = open_channel(peer.address)
    assert [m async for m in channel.unary_stream("/T/Count", bytes, bytes)(b"3")] == [b"0", b"1", b"2"]
    # A bidirectional stream ends normally after the client has finished writing.
    chat = channel.stream_stream("/T/Chat", bytes, bytes)()
    ended: list[Any] = []
    chat.add_done_callback(ended.append)
    await chat.write(b"a")
    assert await chat.read() == b"a"
    await chat.done_writing()
    assert await chat.read() is grpc.aio.EOF
    assert ended == [chat]
    # The server's error is raised by `read`, and later writes are refused.
    failing = channel.stream_stream("/T/Chat", bytes, bytes)()
    await failing.write(b"fail")
    with pytest.raises(grpc.aio.AioRpcError, match="enough"):
        await failing.read()
    with pytest.raises(asyncio.InvalidStateError):
        await failing.write(b"late")
    # Cancelling a stream interrupts a pending read.
    cancelled = channel.stream_stream("/T/Chat", bytes, bytes)()
    reading = asyncio.create_task(cancelled.read())
    await asyncio.sleep(0)
    cancelled.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading


async def test_the_channel_reconnects_and_says_why_it_cannot(peer: GrpcServer, open_channel: Any) -> None:
    channel = open_channel(peer.address)
    holding = asyncio.ensure_future(wait_for(echo(channel)(b"hold")))
    await eventually(lambda: peer.running == 1)
    await peer.stop()
    with pytest.raises(grpc.aio.AioRpcError) as broken:
        await holding
    assert broken.value.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
    await reach(channel, TRANSIENT_FAILURE)
    # The first attempt may have met the closing listener, and failed with another error.
    await eventually(lambda: "refused" in channel.connect_error)
    with pytest.raises(grpc.aio.AioRpcError, match="refused") as failed:
        await echo(channel)(b"a")
    assert failed.value.code() is grpc.StatusCode.UNAVAILABLE
    await peer.start()
    await reach(channel, READY)
    assert await echo(channel)(b"a") == b"a"


async def test_calls_beyond_the_servers_limit_wait_for_room(open_channel: Any) -> None:
    """The server allows three concurrent calls, and would refuse a fourth. The channel queues the rest of ten."""
    running: list[Any] = []

    def accept() -> Connection:
        return Connection(Limits(calls_max=3), on_call=running.append)

    async with await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0) as server:
        channel = open_channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        try:
            calls = asyncio.gather(*(echo(channel)(b"a", timeout=10) for _ in range(10)))
            for expected in (3, 3, 3, 3, 3, 3, 3, 3, 2, 1):
                await eventually(lambda count=expected: len(running) == count)
                running.pop(0).respond(b"done")
            assert await calls == [b"done"] * 10
        finally:
            await channel.close()


async def test_calls_that_wait_behind_a_refused_call_begin(open_channel: Any) -> None:
    """A server that allows one call at a time refuses the first stream. That call fails, and the others succeed.

    The server is raftkv's own `Connection`, which echoes each request.
    """
    refusals = [True]

    def accept() -> Connection:
        connection = Connection(Limits(calls_max=1), on_call=lambda call: call.set_message_handler(call.respond))
        # Without its fast path, the server asks `_refuses_calls` only once for each call.
        connection._reader.fast_path = None
        connection._refuses_calls = lambda: bool(refusals and refusals.pop())
        return connection

    async with await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0) as server:
        channel = open_channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        try:
            calls = (echo(channel)(b"a", timeout=10) for _ in range(3))
            refused, *others = await asyncio.gather(*calls, return_exceptions=True)
            assert refused.code() is grpc.StatusCode.UNAVAILABLE
            assert others == [b"a"] * 2
        finally:
            await channel.close()


async def test_waiting_calls_outlast_a_goaway_after_every_few_calls(open_channel: Any) -> None:
    """The server retires each connection after 20 calls, as nginx does with a low `keepalive_requests`."""

    def accept() -> Connection:
        numbers = itertools.count(1)

        def on_call(call: Any) -> None:
            call.set_message_handler(call.respond)
            if next(numbers) == 20:
                connection.go_away()

        connection = Connection(Limits(calls_max=1), on_call=on_call)
        return connection

    async with await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0) as server:
        channel = open_channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        try:
            assert await asyncio.gather(*(echo(channel)(b"a", timeout=60) for _ in range(200))) == [b"a"] * 200
        finally:
            await channel.close()


async def test_a_new_connection_takes_over_before_stream_ids_run_out(
    peer: GrpcServer, open_channel: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With stream ids for only about five calls, 20 calls use several connections. A call on the first one survives."""
    monkeypatch.setattr("raftkv.rpc.connection.STREAM_ID_MAX", 9)
    channel = open_channel(peer.address)
    held = asyncio.ensure_future(wait_for(echo(channel)(b"hold")))
    connections = set()
    for _ in range(20):
        assert await echo(channel)(b"a") == b"a"
        connections.add(channel._connection)
    assert len(connections) > 2
    peer.release.set()
    assert await held == b"hold"


async def test_a_frozen_server_is_not_ready(open_channel: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel accepts the TCP connection for a process that never answers. The channel does not count as ready."""
    monkeypatch.setattr(redialing, "CONNECT_TIMEOUT_S", 0.3)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        channel = open_channel(f"127.0.0.1:{mute.getsockname()[1]}")
        await reach(channel, READY, TRANSIENT_FAILURE)
        assert channel.get_state() is TRANSIENT_FAILURE
        assert channel.connect_error == "no answer within 0.3 s"


async def test_a_server_that_hangs_up_may_require_tls(open_channel: Any) -> None:
    """If a server closes a plaintext connection at once, the channel's error suggests TLS as the cause."""
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        channel = open_channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        await reach(channel, READY, TRANSIENT_FAILURE)
        assert channel.connect_error == "it closed the connection; it may require TLS"


async def test_an_address_that_is_silent_holds_up_no_other(
    peer: GrpcServer, open_channel: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host's first address never answers. The channel uses the second long before the first attempt times out."""
    # The kernel ignores connections to a socket whose backlog is full, as a firewall that drops packets does.
    silent = socket.socket(SECOND_FAMILY)
    silent.bind((SECOND_IP, peer.port))
    silent.listen(0)
    fillers = [socket.socket(SECOND_FAMILY) for _ in range(3)]
    for each in fillers:
        each.setblocking(False)
        each.connect_ex(silent.getsockname())

    async def resolve_host(host: str) -> list[str]:
        return [SECOND_IP, "127.0.0.1"]

    monkeypatch.setattr(dialing, "resolve_host", resolve_host)
    monkeypatch.setattr(redialing, "CONNECT_TIMEOUT_S", 30.0)
    channel = open_channel(f"cluster.test:{peer.port}")
    async with asyncio.timeout(15):
        assert await echo(channel)(b"a") == b"a"
    for each in (silent, *fillers):
        each.close()


async def test_a_closed_channel_ends_its_calls(peer: GrpcServer, open_channel: Any) -> None:
    channel = open_channel(peer.address)
    holding = asyncio.ensure_future(wait_for(echo(channel)(b"hold")))
    await eventually(lambda: peer.running == 1)
    await channel.close()
    with pytest.raises(grpc.aio.AioRpcError):
        await holding
    assert channel.get_state() is SHUTDOWN
    with pytest.raises(grpc.aio.AioRpcError, match="closed"):
        await echo(channel)(b"a")


async def test_a_closed_channel_closes_its_earlier_connections_too(peer: GrpcServer, open_channel: Any) -> None:
    """A replaced connection stays open for its unfinished call, but only until the channel is closed."""
    channel = open_channel(peer.address)
    holding = asyncio.ensure_future(wait_for(echo(channel)(b"hold")))
    await eventually(lambda: peer.running == 1)
    earlier = channel._connection
    earlier.closed_to_new_calls.set()
    await eventually(lambda: channel.get_state(try_to_connect=True) is READY and channel._connection is not earlier)
    await channel.close()
    assert earlier._transport is None
    with pytest.raises(grpc.aio.AioRpcError, match="closed"):
        await holding


async def test_calls_get_time_to_end_when_the_channel_is_closed(peer: GrpcServer, open_channel: Any) -> None:
    """`close(20)` gives calls in flight 20 s of grace, so a call that finishes meanwhile gets its response."""
    channel = open_channel(peer.address)
    holding = asyncio.ensure_future(wait_for(echo(channel)(b"hold")))
    await eventually(lambda: peer.running == 1)
    closing = asyncio.create_task(channel.close(20))
    await asyncio.sleep(0)
    peer.release.set()
    assert await holding == b"hold"
    await closing


@pytest.mark.parametrize("goes_away_first", [True, False])
async def test_a_servers_goaway_does_not_end_the_grace(
    peer: GrpcServer, open_channel: Any, goes_away_first: bool
) -> None:
    """`close(30)` keeps waiting for a call in flight, whether the server's GOAWAY comes before or during the wait.

    A server that stops gracefully sends a GOAWAY, and still answers the calls that it has accepted.
    """
    channel = open_channel(peer.address)
    holding = asyncio.ensure_future(wait_for(echo(channel)(b"hold")))
    await eventually(lambda: peer.running == 1)
    stopping = asyncio.create_task(peer.server.stop(30))
    if goes_away_first:
        await eventually(lambda: channel.get_state() is not READY)
    closing = asyncio.create_task(channel.close(30))
    await eventually(lambda: channel.get_state() is not READY)
    await asyncio.wait([closing], timeout=0.05)
    assert not closing.done()

    peer.release.set()
    assert await holding == b"hold"
    await closing
    await stopping


def test_an_event_loop_may_end_with_an_open_channel(recwarn: pytest.WarningsRecorder) -> None:
    """`asyncio.run` returns although the channel was never closed, and no warning mentions raftkv."""

    async def main() -> None:
        peer = GrpcServer()
        await peer.start()
        channel = Channel(peer.address, LIMITS)
        # A new channel does not connect until it is used.
        assert channel.get_state() is not CONNECTING
        assert await echo(channel)(b"a") == b"a"
        await peer.stop()

    asyncio.run(main())
    assert not [str(each.message) for each in recwarn if "raftkv" in str(each.message)]


async def test_a_connection_forgets_finished_calls_but_not_cancelled_ones(peer: GrpcServer) -> None:
    """After 300 finished calls, h2 keeps few streams, and remembers only the cancelled one as closed.

    A response may still arrive for a cancelled call, and must not break the connection.
    """
    connection = await dial(peer.address, 20, LIMITS)
    try:
        cancelled = connection.open("/T/Echo", ())
        cancelled.cancel()
        for _ in range(300):
            call = connection.open("/T/Count", ())
            call.send(b"0")
            call.half_close()
            assert (await call.wait_end()).code is grpc.StatusCode.OK
        # Closed streams are removed in batches, when there are more than `CLEANUP_THRESHOLD_MIN` (100).
        assert len(connection._h2.streams) <= CLEANUP_THRESHOLD_MIN + 2
        assert list(connection._h2._closed_streams) == [cancelled.stream_id]
    finally:
        connection.abort("the test is over")
